"""Interceptors wrap handlers and steps with shared logic: metrics, logging, authentication, tenants, transactions.

::

    class Timed(Interceptor):
        async def step(self, step: StepCall, proceed: Proceed) -> Any:
            began = perf_counter()
            try:
                return await proceed()
            finally:
                histogram.record(perf_counter() - began, {"step": step.name, "handler": step.call.handler})

    serve([orders], interceptors=[Timed()])

Pass them to `serve`, a service or a handler. The first one is the outermost, and a handler's run inside its service's.
What an interceptor returns or raises is treated as coming from the handler or step.

**Around a handler** an interceptor is part of the handler: it runs again with each attempt, and what it does through
the context is recorded. So its control flow, and its effect on the handler, must be deterministic. Effects local to the
process (logging, measuring, setting a `ContextVar`) need not be.

**Around a step** it is part of the step: it runs once for each execution of the step, never on replay. There it may do
whatever steps may do.
"""

from __future__ import annotations

from collections.abc import Awaitable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

from holdfast.context import Context

if TYPE_CHECKING:
    from holdfast._handler.attempt.invocation import Invocation


class Proceed(Protocol):
    """The function that an interceptor wraps: the next interceptor, or the handler or step itself."""

    def __call__(self) -> Awaitable[Any]:
        """Run the wrapped function. Awaiting the call returns its result or raises its error."""
        ...


@dataclass(frozen=True, slots=True)
class HandlerCall:
    """Describes one attempt of a handler to an interceptor."""

    service: str
    handler: str
    key: str
    """The key of the virtual object or workflow; empty for a `Service`."""
    id: str
    """The invocation id, which is the same in all attempts."""
    attempt: int
    headers: Mapping[str, str]
    args: Sequence[Any]
    """The handler's positional arguments, without the context."""
    kwargs: Mapping[str, Any]
    _invocation: Invocation = field(repr=False)

    @property
    def replaying(self) -> bool:
        """Whether the handler is being replayed, so that an earlier attempt has already logged and counted
        this point."""
        return self._invocation.replaying


@dataclass(frozen=True, slots=True)
class StepCall:
    """Describes one execution of a step to an interceptor."""

    call: HandlerCall
    """The attempt of the handler that the step belongs to."""
    name: str
    args: Sequence[Any]
    kwargs: Mapping[str, Any]


class Interceptor:
    """The base class of interceptors. Override either method, or both. One instance serves all invocations,
    concurrently.
    """

    async def handler(self, ctx: Context, call: HandlerCall, proceed: Proceed) -> Any:
        """Wrap a handler. The method may await ``proceed()`` and operations of ``ctx``.

        An attempt that suspends ends inside ``proceed()``: ``finally`` runs, ``except Exception`` does not.
        """
        return await proceed()

    async def step(self, step: StepCall, proceed: Proceed) -> Any:
        """Wrap a step. The method runs on the process's event loop; a plain ``def`` step still runs in its thread.
        Extra parameters may be resources, as in steps: ``db: Pool = needs(database)``.

        It runs once the step has its limit's permit, its shared resources and its thread. The step's timeout covers the
        interceptors too, and starts again when the function is called.
        """
        return await proceed()
