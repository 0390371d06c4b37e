"""Lets an adapter keep something in the process across the attempts of a handler, such as a connection."""

from __future__ import annotations

import contextvars
from collections.abc import Callable, Hashable
from functools import partial
from typing import Any

from holdfast._handler.attempt.core import Core
from holdfast._handler.diagnostics.failure import final_cause
from holdfast.context import Context
from holdfast.resources import Provider
from holdfast_proto.system.asyncio_internals import running_loop


class AdapterRun:
    """One run of a framework in one attempt of a handler. Create it in handler code. It records nothing."""

    def __init__(self, ctx: Context) -> None:
        context: Any = ctx
        core: Core = context._core
        core.adapter_runs += 1
        self._core = core
        self._invocation = invocation = core.invocation
        history = invocation.created_ms, invocation.random_seed, len(core.opening.resets)
        self.key: Hashable = invocation.id, history, core.adapter_runs
        """Identifies the run. It is the same in each replay, and changes with a checkpoint or a reset."""

    @property
    def has_open_steps(self) -> bool:
        """Whether this attempt is still running, and has a step that has not ended."""
        attempt = self._invocation.active_attempt
        return attempt is not None and attempt.has_open_steps

    @property
    def is_on_step_loop(self) -> bool:
        """Whether the calling code runs on the event loop of the process's steps and resources."""
        return running_loop() is self._core.environment.loop

    def is_final(self, error: BaseException) -> bool:
        """Return whether this error, if the handler does not catch it, ends the invocation instead of the attempt."""
        return final_cause(error, self._invocation.rules) is not None

    async def resource(self, provider: Provider) -> Any:
        """In a step: return the process's resource, as `needs` does."""
        return (await self._core.environment.steps.resources.of({"resource": provider}))["resource"]

    def prefer_this_process(self) -> Callable[[], None]:
        """In an async step: ask the nodes to send the invocation's later attempts here, while this process has room.

        Call the result once, on the same event loop, to withdraw that."""
        affinity = self._core.environment.affinity
        affinity.add(self._invocation.id)
        return partial(affinity.remove, self._invocation.id)

    def notify(self, provider: Provider, function: Callable[[Any], None]) -> None:
        """In the handler: pass a resource to a function on its own event loop.

        Nothing happens if no step has opened the resource, or if the attempt has ended and the handler is unwinding."""
        environment, attempt = self._core.environment, self._invocation.active_attempt
        if attempt is None or attempt.context is None:
            return
        if (resource := environment.steps.resources.if_open(provider)) is not None:
            environment.loop.call_soon_threadsafe(function, resource, context=contextvars.Context())

    def at_end(self, function: Callable[[], None]) -> None:
        """Call a function if this attempt ends the invocation. It must not use the context."""
        self._core.at_end += (function,)
