"""The engines and apps of this process, to which `task_sends` sends tasks.

Every app imports this module, so it loads neither the clients nor grpcio.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextvars import Context
from typing import TYPE_CHECKING

from holdfast._running import DESTINATION

if TYPE_CHECKING:
    from holdfast._client.loop_thread import ClientLoop
    from holdfast.client import Caller
    from holdfast.sync_client import SyncClient


class LazyClient:
    """A client for each process, created at its first use, because connections don't survive a fork.

    A change of HOLDFAST_ADDRESS, as between tests, gives a new one too.
    """

    def __init__(self, create: Callable[[], SyncClient]) -> None:
        self.create = create
        self._clients: dict[tuple[int, str], SyncClient] = {}

    def connect(self) -> tuple[Caller, ClientLoop]:
        """No lock is needed, because a client holds nothing before its first request. A fork could inherit one."""
        key = os.getpid(), os.environ.get("HOLDFAST_ADDRESS", "")
        client = self._clients.get(key) or self._clients.setdefault(key, self.create())
        return client._caller, client._loop  # pyright: ignore[reportPrivateUsage]

    def close(self) -> None:
        for key in list(self._clients):
            if key[0] == os.getpid():
                self._clients.pop(key).close()


class Destination:
    """An engine or an app that runs in this process. Create it on the event loop of its handlers."""

    def __init__(
        self, connect: Callable[[], tuple[Caller, ClientLoop]], handlers_context: Context, *, is_engine: bool
    ) -> None:
        self.connect = connect
        self.is_engine = is_engine
        self.handlers_loop = asyncio.get_running_loop()
        handlers_context.run(DESTINATION.set, self)

    def open(self) -> None:
        """Take the sends of code outside the steps too."""
        open_destinations()
        _OPEN[self] = None

    def close(self) -> None:
        _OPEN.pop(self, None)


_OPEN: dict[Destination, None] = {}  # It is a set, in the order of opening.


def open_destinations() -> list[Destination]:
    """Return the open destinations, latest first. One that was never closed ends with its event loop."""
    for each in list(_OPEN):
        if each.handlers_loop.is_closed():
            each.close()
    return list(_OPEN)[::-1]
