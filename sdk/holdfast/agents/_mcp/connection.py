"""One connection to an MCP server, on the event loop of the steps."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Any

logger = logging.getLogger("holdfast")

PING_SECONDS_MAX = 30.0
"""How long a server may be silent. One with a single thread may still be busy with a call that has timed out."""
CLOSE_SECONDS_MAX = 10.0
"""How long a server may delay the end of the process."""
ANSWERED, SILENT = "answered", "silent"
_METHOD_NOT_FOUND = -32601  # The newest protocol has no ping, so this is an answer too.
_REQUEST_TIMEOUTS = (-32001, 408)  # in version 2 and in version 1 of the package `mcp`


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class Server:
    """An adapter's description of an MCP server. A client is the framework's own object for one."""

    name: str
    """It is logged, so it must have no credentials."""
    connect: Callable[[], AbstractAsyncContextManager[Any]]
    """Provides a connected copy of the user's client."""
    sessions_of: Callable[[Any], Iterable[Any]]
    """Returns a client's ``ClientSession`` objects. It may raise if one of them is closed."""
    shared: Any = None
    """The user's client, if the application has connected it."""
    settings: object = None
    """What must stay equal for a connection to be used again."""


class Connection:
    """One task opens and closes the connection, as the MCP client requires."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.client: Any = None  # once it is open
        self._error: Exception = ConnectionError("the connection to the MCP server was closed while it was opened")
        self._is_settled, self._is_closing = asyncio.Event(), asyncio.Event()
        self.task = asyncio.create_task(self._hold(), name="MCP connection")
        self.task.add_done_callback(lambda _: self._is_settled.set())

    async def opened(self) -> None:
        """Wait until `client` can be used. Raises the error of connecting."""
        await self._is_settled.wait()
        if self.client is None:
            raise self._error

    async def ping(self) -> object:
        """Return ANSWERED, SILENT, or a value that is equal for errors of the same kind."""
        try:
            async with asyncio.timeout(PING_SECONDS_MAX):
                while (reply := await self._ping_once()) == SILENT:
                    pass  # The client's own timeout is shorter.
                return reply
        except TimeoutError:
            return SILENT

    def close(self) -> None:
        """Begin to close the connection. It is closed when `task` ends."""
        self._is_closing.set()
        timer = self.task.get_loop().call_later(0 if self.client is None else CLOSE_SECONDS_MAX, self.task.cancel)
        self.task.add_done_callback(lambda _: timer.cancel())

    async def _ping_once(self) -> object:
        try:
            for session in self.server.sessions_of(self.client):
                await _ping(session)
        except Exception as error:  # noqa: BLE001 - each transport has errors of its own, and the caller compares them
            return SILENT if _code_of(error) in _REQUEST_TIMEOUTS else (type(error), _code_of(error))
        return ANSWERED

    async def _hold(self) -> None:
        try:
            async with self.server.connect() as self.client:
                self._is_settled.set()
                await self._is_closing.wait()
        except Exception as error:  # noqa: BLE001 - `opened` raises it, or it is logged
            if self.client is None:
                self._error = error
            else:  # The error's text may have a URL with credentials.
                logger.warning("closing the MCP server %s failed with %s", self.server.name, type(error).__name__)


async def _ping(session: Any) -> None:
    try:
        await session.send_ping()
    except Exception as error:
        if _code_of(error) != _METHOD_NOT_FOUND:
            raise


def _code_of(error: Exception) -> object:
    return getattr(getattr(error, "error", None), "code", None)
