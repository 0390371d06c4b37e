"""The MCP sessions of one process or `Engine`. All of this runs on the event loop of the steps.

The journal says nothing about sessions. Instead a handler numbers the tool calls of each session, also in a replay, and
the process remembers which of them it has executed. A finished call that it does not know has reached another session.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Hashable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from time import monotonic
from typing import Any

from holdfast.agents._mcp.connection import ANSWERED, SILENT, Connection, Server
from holdfast.agents._shared_data.activity import unfollowed_context

IDLE_SECONDS_MAX = 15 * 60
"""How long a session stays open while its invocation has no step here. It covers a prompt approval."""
IDLE_SESSIONS_MAX = 100
"""Most idle sessions that stay open. Each may be a process."""
CLOSED_SESSIONS_MAX = 10_000
"""Most closed sessions that are remembered. A run that returns to a forgotten one seems to come from elsewhere."""
SWEEP_SECONDS = 1.0

MOVED = "its earlier calls ran in another process, or before a reset"
IDLED = "it was idle for too long"
EVICTED = "too many sessions were idle"
DIED = "the server has stopped, or has ended the session"
CHANGED = "the server's settings have changed"
DISCONNECTED = "the application has disconnected the server"


@dataclass(slots=True)
class Link:
    """A session's state for one server. Only a dynamic toolset can have several."""

    loss: str
    """Why the server has forgotten earlier calls. It is empty again once that is reported."""
    connection: Connection | None = None
    preparing: asyncio.Task[None] | None = None
    users: int = 0
    has_calls: bool = False
    ignores_pings: bool = False

    def drop(self, cause: str) -> None:
        if self.connection is not None:
            self.connection.close()
        if self.has_calls:
            self.loss = cause
        self.connection, self.has_calls = None, False


class Session:
    """What one run has with one server object or toolset."""

    def __init__(self, connect: Callable[[Server], Connection]) -> None:
        self.is_attended: Callable[[], bool] = bool
        """Tells whether the run has a step in this process, such as a request to its model."""
        self.used_at = monotonic()
        self.losses: dict[int, str] = {}
        """By the number of a call, the loss that it has met. Each retry of its step shows that again."""
        self.end_affinity: Callable[[], None] | None = None
        """It is set from the first tool call until the session closes. Nodes send the run here meanwhile."""
        self._connect = connect
        self._links: dict[Hashable, Link] = {}
        self._calls: set[int] = set()
        self._has_moved = False

    @property
    def is_busy(self) -> bool:
        return any(link.users for link in self._links.values()) or self.is_attended()

    @property
    def is_open(self) -> bool:
        return any(link.connection or link.preparing for link in self._links.values())

    def follow(self, finished: set[int], running: int | None) -> None:
        """Compare the calls that the run has finished with those that this process has executed."""
        if not finished <= self._calls:
            self._has_moved = True
            self._calls |= finished
            for link in self._links.values():
                link.drop(MOVED)
                link.loss = MOVED
        if running is not None:
            self._calls.add(running)

    @asynccontextmanager
    async def use(self, server: Server, part: Hashable) -> AsyncGenerator[tuple[Link, Any]]:
        """Provide a connected client. Raises the error of connecting."""
        link = self._links.setdefault(part, Link(MOVED if self._has_moved else ""))
        if server.shared is not None and link.connection is None:
            yield link, server.shared
            return
        if link.preparing is None and not (link.users and link.connection):
            # A task of its own goes on if this step times out, and serves the parallel steps too.
            link.preparing = asyncio.create_task(self._prepare(link, server), context=unfollowed_context())
            link.preparing.add_done_callback(lambda task: _prepared(link, task))
        link.users += 1
        try:
            if (preparing := link.preparing) is not None:
                await asyncio.wait([preparing])
                if not preparing.cancelled():
                    preparing.result()
            if link.connection is None:
                raise ConnectionError("the MCP session was closed while it was opened")
            yield link, link.connection.client
        finally:
            link.users -= 1
            self.used_at = monotonic()

    def close(self, cause: str) -> None:
        if self.end_affinity is not None:
            self.end_affinity()
            self.end_affinity = None
        for link in self._links.values():
            if link.preparing is not None:
                link.preparing.cancel()
            if link.connection is not None:
                link.drop(cause)

    async def _prepare(self, link: Link, server: Server) -> None:
        """Give the link a connection that works. Asking first means that no tool call has to be sent twice.

        Servers and proxies refuse an unknown session with all kinds of errors, which an outage causes too. So a
        connection is given up only when a new one gets a different reply.
        """
        if link.connection is not None and link.connection.server.settings != server.settings:
            link.drop(CHANGED)
        old = link.connection
        if old is not None and (link.ignores_pings or await old.ping() == ANSWERED):
            return
        new = self._connect(server)
        try:
            await new.opened()
            if old is not None:
                old_reply, new_reply = await asyncio.gather(old.ping(), new.ping())
                if old_reply in (ANSWERED, new_reply):
                    link.ignores_pings = old_reply == SILENT
                    return
            link.drop(DISCONNECTED if old is None else DIED)
            link.connection = new
        finally:
            if link.connection is not new:
                new.close()


def _prepared(link: Link, task: asyncio.Task[None]) -> None:
    link.preparing = None
    if not task.cancelled():
        task.exception()  # The waiting steps raise it. If they have timed out, their retries connect again.


class Sessions:
    """A resource of the process, so it is closed when that stops."""

    def __init__(self) -> None:
        self._active: dict[Hashable, Session] = {}
        self._closed: dict[Hashable, Session] = {}  # oldest first
        self._connections: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Sessions:
        self._sweep()
        return self

    async def __aexit__(self, *_error: object) -> None:
        self._timer.cancel()
        for key in list(self._active):
            self.end(key)
        if self._connections:
            await asyncio.wait(self._connections)

    def get(self, key: Hashable) -> Session:
        if key not in self._active:
            self._active[key] = self._closed.pop(key) if key in self._closed else Session(self._connect)
        return self._active[key]

    def attend(self, key: Hashable, is_attended: Callable[[], bool]) -> None:
        """Tell a session about the current attempt of its run."""
        if (session := self._active.get(key)) is not None:
            session.is_attended = is_attended

    def end(self, key: Hashable) -> None:
        self._closed.pop(key, None)
        if (session := self._active.pop(key, None)) is not None:
            session.close("")

    def _connect(self, server: Server) -> Connection:
        connection = Connection(server)
        self._connections.add(connection.task)
        connection.task.add_done_callback(self._connections.discard)
        return connection

    def _sweep(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(SWEEP_SECONDS, self._sweep)
        now = monotonic()
        idle: list[Hashable] = []
        for key, session in list(self._active.items()):
            if session.is_busy:
                session.used_at = now
            elif not session.is_open or now - session.used_at >= IDLE_SECONDS_MAX:
                self._retire(key, IDLED)
            else:
                idle.append(key)
        idle.sort(key=lambda key: self._active[key].used_at, reverse=True)
        for key in idle[IDLE_SESSIONS_MAX:]:
            self._retire(key, EVICTED)

    def _retire(self, key: Hashable, cause: str) -> None:
        session = self._closed[key] = self._active.pop(key)
        session.close(cause)
        if len(self._closed) > CLOSED_SESSIONS_MAX:
            del self._closed[next(iter(self._closed))]
