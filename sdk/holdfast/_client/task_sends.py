"""Finds the client with which a task is sent, and lets any thread and any event loop use it.

The first of these applies:

1. a test engine;
2. the ``client`` of the task's service;
3. the nodes of an app that this process runs, as with `serve` or `Embedded`;
4. the nodes that the environment names.

Engines and apps are *destinations* while they run. A step uses its own, and other code the one that has started last.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Coroutine, Mapping
from contextvars import Context
from dataclasses import dataclass
from typing import Any, TypeVar

from holdfast._client.loop_thread import ClientLoop
from holdfast._client.other_loop import on_other_loop
from holdfast._running import DESTINATION, running_invocation_id
from holdfast.client import DEFAULT_TIMEOUT, Caller, Client, InvocationHandle, SendOptions, default_address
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


@dataclass(frozen=True, slots=True)
class Route:
    """A client, and the event loop to which it belongs."""

    caller: Caller
    loop: ClientLoop

    @staticmethod
    def of(client: SyncClient | Client) -> Route:
        return Route(client, _SendersLoop()) if isinstance(client, Client) else Route(client._caller, client._loop)

    def send(
        self, task: Handler[..., R], args: tuple[Any, ...], kwargs: Mapping[str, Any], options: SendOptions
    ) -> SyncInvocationHandle[R]:
        return _TaskHandle(self.loop, self.loop.run(self._send(task, args, kwargs, options)))

    async def asend(
        self, task: Handler[..., R], args: tuple[Any, ...], kwargs: Mapping[str, Any], options: SendOptions
    ) -> InvocationHandle[R]:
        sent = await self.loop.run_async(self._send(task, args, kwargs, options))
        caller = Caller(on_other_loop(self.caller._connection, self.loop), self.caller._options)
        return InvocationHandle(caller, sent.id, sent._output, sent.previously_accepted, sent.execution_time_ms)

    async def _send(
        self, task: Handler[..., R], args: tuple[Any, ...], kwargs: Mapping[str, Any], options: SendOptions
    ) -> InvocationHandle[R]:
        try:
            return await self.caller._send_to(task, args, kwargs, {**self.caller._options, **options})
        except IngressError as error:
            if error.code == FORBIDDEN and running_invocation_id() is not None:
                error.message += (
                    f". To send {task.definition.path} from a worker, give its service a client whose token may call "
                    "it; see docs/handlers/tasks.md#addresses-tokens-and-codecs"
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
        if any(each.handlers_loop is running_loop() for each in _open_destinations()):
            raise UsageError(BLOCKS_THE_TASK)
        return super().result(timeout=timeout)


class LazyClient:
    """A client for each process, created at its first use, because connections don't survive a fork.

    A change of HOLDFAST_ADDRESS, as between tests, gives a new one too.
    """

    def __init__(self, create: Callable[[], SyncClient]) -> None:
        self.create = create
        self._clients: dict[tuple[int, str], SyncClient] = {}

    def route(self) -> Route:
        """No lock is needed, because a client holds nothing before its first request. A fork could inherit one."""
        key = os.getpid(), default_address()
        return Route.of(self._clients.get(key) or self._clients.setdefault(key, self.create()))

    def close(self) -> None:
        for key in list(self._clients):
            if key[0] == os.getpid():
                self._clients.pop(key).close()


class Destination:
    """An engine or an app that runs in this process. Create it on the event loop of its handlers."""

    def __init__(self, route: Callable[[], Route], handlers_context: Context, *, is_engine: bool) -> None:
        self.route = route
        self.is_engine = is_engine
        self.handlers_loop = asyncio.get_running_loop()
        handlers_context.run(DESTINATION.set, self)

    def open(self) -> None:
        """Take the sends of code outside the steps too."""
        _open_destinations()
        _OPEN[self] = None

    def close(self) -> None:
        _OPEN.pop(self, None)


_OPEN: dict[Destination, None] = {}  # It is a set, in the order of opening.
FROM_ENVIRONMENT = LazyClient(SyncClient)


def _open_destinations() -> list[Destination]:
    """Return the open destinations, latest first. One that was never closed ends with its event loop."""
    for each in list(_OPEN):
        if each.handlers_loop.is_closed():
            each.close()
    return list(_OPEN)[::-1]


def find_route(client: SyncClient | Client | None) -> Route:
    """Return the route of a task whose service has this client."""
    own: Destination | None = DESTINATION.get()
    destinations = _open_destinations() if own is None else [own]
    if engines := [each for each in destinations if each.is_engine]:
        return engines[0].route()
    if client is not None:
        return Route.of(client)
    return destinations[0].route() if destinations else FROM_ENVIRONMENT.route()
