"""Finds the client with which a task is sent, and lets any thread and any event loop use it.

The first of these applies:

1. a test engine or an `eager` block;
2. the ``client`` of the task's service;
3. the nodes of an app that this process runs, as with `serve` or `Embedded`;
4. the nodes that the environment names.

Engines and apps are *destinations* while they run. A step uses its own, and other code the one that has started last.
"""

from __future__ import annotations

from collections.abc import Coroutine, Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

from holdfast._client.destinations import Destination, LazyClient, open_destinations
from holdfast._client.loop_thread import ClientLoop
from holdfast._client.other_loop import on_other_loop
from holdfast._running import DESTINATION, running_invocation_id
from holdfast.client import DEFAULT_TIMEOUT, Caller, CallerOptions, Client, InvocationHandle
from holdfast.errors import UsageError
from holdfast.handler import Handler
from holdfast.ingress_errors import IngressError
from holdfast.retry_policy import Duration
from holdfast.sync_client import SyncClient, SyncInvocationHandle
from holdfast_proto.asyncio_internals import running_loop

# This module belongs to the clients, and joins their parts in a way that users have no need for.
# pyright: reportPrivateUsage=false

R = TypeVar("R")

FORBIDDEN = 403
BLOCKS_THE_TASK = "this would block the event loop that must run the task: use `await task.asend(...)` and its handle"


class Sends(Protocol):
    """Every way to send a task. A `Route` has them, and so must an `eager` block."""

    def send(
        self, task: Handler[..., R], args: tuple[Any, ...], kwargs: Mapping[str, Any], options: CallerOptions
    ) -> SyncInvocationHandle[R]: ...

    async def asend(
        self, task: Handler[..., R], args: tuple[Any, ...], kwargs: Mapping[str, Any], options: CallerOptions
    ) -> InvocationHandle[R]: ...


@dataclass(frozen=True, slots=True)
class Route:
    """A client, and the event loop to which it belongs."""

    caller: Caller
    loop: ClientLoop

    @staticmethod
    def of(client: SyncClient | Client) -> Route:
        return Route(client, _SendersLoop()) if isinstance(client, Client) else Route(client._caller, client._loop)

    def send(
        self, task: Handler[..., R], args: tuple[Any, ...], kwargs: Mapping[str, Any], options: CallerOptions
    ) -> SyncInvocationHandle[R]:
        return _TaskHandle(self.loop, self.loop.run(self._send(task, args, kwargs, options)))

    async def asend(
        self, task: Handler[..., R], args: tuple[Any, ...], kwargs: Mapping[str, Any], options: CallerOptions
    ) -> InvocationHandle[R]:
        sent = await self.loop.run_async(self._send(task, args, kwargs, options))
        caller = Caller(on_other_loop(self.caller._connection, self.loop), self.caller._options)
        return InvocationHandle(caller, sent.id, sent._output, sent.previously_accepted, sent.execution_time_ms)

    async def _send(
        self, task: Handler[..., R], args: tuple[Any, ...], kwargs: Mapping[str, Any], options: CallerOptions
    ) -> InvocationHandle[R]:
        try:
            return await self.caller._send_to(task, args, kwargs, {**self.caller._options, **options})
        except IngressError as error:
            if error.code == FORBIDDEN and running_invocation_id() is not None:
                error.message += (
                    f". To send {task.definition.path}, a worker needs a token that names {task.definition.service}, "
                    "and nodes of 0.9.0 or newer. Otherwise, give its service a client whose token may send to it; "
                    "see docs/handlers/tasks.md#addresses-tokens-and-codecs"
                )
                error.args = (error.message,)
            raise


class _SendersLoop:
    """A `Client` runs on the loop of the code that uses it."""

    def run(self, coroutine: Coroutine[Any, Any, R]) -> R:
        coroutine.close()
        raise UsageError("the task's service has an async Client: await asend, or give the service a SyncClient")

    async def run_async(self, coroutine: Coroutine[Any, Any, R]) -> R:
        return await coroutine


class _TaskHandle(SyncInvocationHandle[R]):
    def result(self, *, timeout: Duration | None = DEFAULT_TIMEOUT) -> R:
        if any(each.handlers_loop is running_loop() for each in open_destinations()):
            raise UsageError(BLOCKS_THE_TASK)
        return super().result(timeout=timeout)


FROM_ENVIRONMENT = LazyClient(SyncClient)
_DIVERSIONS: list[tuple[Sends, list[Destination]]] = []
"""Each has the destinations that were open before it. A context variable would miss the threads of a test's server."""


@contextmanager
def diverting_sends(sends: Sends) -> Generator[None]:
    """Give all sends of this process to ``sends``, except while an engine that has started later takes them."""
    _DIVERSIONS.append(diversion := (sends, open_destinations()))
    try:
        yield
    finally:
        _DIVERSIONS.remove(diversion)


def find_route(client: SyncClient | Client | None) -> Sends:
    """Return the route of a task whose service has this client."""
    own: Destination | None = DESTINATION.get()
    destinations = open_destinations() if own is None else [own]
    engines = [each for each in destinations if each.is_engine]
    for sends, earlier in _DIVERSIONS[-1:]:
        if not engines or engines[0] in earlier:
            return sends
    if engines:
        return Route(*engines[0].connect())
    if client is not None:
        return Route.of(client)
    return Route(*(destinations[0] if destinations else FROM_ENVIRONMENT).connect())
