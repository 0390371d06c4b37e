"""An HTTP/1.1 listener in the node's own event loop: httptools parses, a callback handles, no task per request.

What it promises: requests of one connection are answered in their order; answers of one turn of the event loop leave
with one write per connection; whatever a client does (goes away, never reads, sends byte by byte, sends garbage) costs
that client its connection and nobody else anything. `HttpLimits` has every number.

What a handler must do: call `Responder.respond` exactly once, now or later, on the event loop; set
`Responder.on_disconnect` if it wants to know that nobody waits any more.

HTTP/2 is spoken with clients that begin with it (`http2_connection`); an offer to upgrade to it is ignored. For many
calls over one connection there is the gRPC ingress.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from email.utils import formatdate
from typing import Protocol

from holdfast_cluster.http.http1_connection import HttpConnection
from holdfast_cluster.http.http2_connection import Http2Connection
from holdfast_cluster.http.message import Head, HttpLimits, Request, Responder, status_line
from holdfast_log.runtime.connections import Listener
from holdfast_log.runtime.tls import Tls

logger = logging.getLogger(__name__)

SWEEP_SECONDS = 1.0
"""Timeouts of all connections are looked at this often, in one go; they are so much coarse."""
BACKLOG = 1024
LINGERING_MAX = 256
"""Connections over the limit that are told so; what comes beyond is closed at once, to keep file descriptors free."""

BODY_FREE_BYTES = 64 * 1024
"""Of each body: who sends no more than this never waits for others."""


class BodyOwner(Protocol):
    def go_on(self) -> None:
        """There is room for more of the body."""


class BodyBudget:
    """What all bodies that are not complete take together. Beyond the budget one at a time may go on: so however many
    clients send large bodies, slowly or never to the end, memory is bounded and one of them gets through."""

    def __init__(self, bytes_max: int) -> None:
        self.used = 0
        self._bytes_max = bytes_max
        self._held: dict[BodyOwner, int] = {}
        self._waiting: dict[BodyOwner, None] = {}
        self._favoured: BodyOwner | None = None  # may go on although there is no room

    def hold(self, owner: BodyOwner, size: int) -> bool:
        """Of its body ``size`` bytes are there. False: it must wait for `go_on` before there may be more."""
        self.used += size - self._held.get(owner, 0)
        self._held[owner] = size
        if size <= BODY_FREE_BYTES or self.used <= self._bytes_max:
            return True
        if self._favoured is None:
            self._favoured = owner
        elif self._favoured is not owner:
            self._waiting[owner] = None
            return False
        return True

    def keeps_waiting(self, owner: BodyOwner) -> bool:
        return owner in self._waiting

    def release(self, owner: BodyOwner) -> None:
        """The body is complete, or nobody wants it any more."""
        size = self._held.pop(owner, None)
        if size is None:
            return
        self.used -= size
        self._waiting.pop(owner, None)
        if self._favoured is owner:
            self._favoured = None
        while self._waiting and (self.used <= self._bytes_max or self._favoured is None):
            following = next(iter(self._waiting))
            del self._waiting[following]
            if self.used > self._bytes_max:
                self._favoured = following
            following.go_on()


class Starts(dict[int, bytes]):
    """By status: how answers begin, with status line and date. Made anew each second."""

    def __missing__(self, status: int) -> bytes:
        date = formatdate(time.time(), usegmt=True)
        start = self[status] = status_line(status) + f"date: {date}\r\n".encode()
        return start


Handler = Callable[[Request, Responder], None]
Connection = HttpConnection | Http2Connection


class HttpServer:
    """One listener. ``name`` is what log lines call it."""

    def __init__(self, name: str, handler: Handler, limits: HttpLimits | None = None) -> None:
        self.name = name
        self.handler = handler
        self.limits = limits or HttpLimits()
        self.connections: set[Connection] = set()
        self._lingering: set[Connection] = set()
        self.bodies = BodyBudget(self.limits.bodies_bytes_max)
        self.requests = 0
        self.answers: Counter[int] = Counter()
        """By status."""
        self.refused_connections = 0
        self.closing = False
        self.port = 0  # the real one, after `start`
        self.heads: dict[bytes, Head | None] = {}
        """By their bytes, see `HttpConnection`; None: seen once."""
        self._dirty: list[Connection] = []
        self.starts = Starts()
        self._server: Listener | None = None
        self._sweeper: asyncio.TimerHandle | None = None
        self._emptied = asyncio.Event()

    async def start(self, host: str, port: int, tls: Tls | None = None) -> None:
        """Raises OSError when the address can't be bound."""
        self._server = Listener(self.name, lambda: HttpConnection(self), host, port, tls, BACKLOG)
        self.port = self._server.port
        self._sweep()

    async def close(self, grace_seconds: float, farewell_seconds: float = 0.0) -> None:
        """Stop listening, let the requests that are being handled finish for so long, then cut what is left.
        ``farewell_seconds``: connections without a request stay open for so long. A client that sends one in the moment
        in which its connection is closed can't know whether it was taken; so it is answered, and told to turn away."""
        self.closing = True
        if self._server is not None:
            self._server.close()
        if self.connections and farewell_seconds:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._emptied.wait(), farewell_seconds)
        for connection in list(self.connections):
            connection.finish()
        if self.connections:
            try:
                await asyncio.wait_for(self._emptied.wait(), grace_seconds)
            except TimeoutError:
                logger.info("%s: %d connections cut after %g s", self.name, len(self.connections), grace_seconds)
        for connection in [*self.connections, *self._lingering]:
            connection.abort()
        if self._sweeper is not None:
            self._sweeper.cancel()

    # ------------------------------------------------------------ called by connections

    def admit(self, connection: Connection) -> bool:
        if len(self.connections) >= self.limits.connections_max or self.closing:
            self.refused_connections += 1
            return False
        self.connections.add(connection)
        return True

    def may_linger(self, connection: Connection) -> bool:
        """Whether a connection that was not admitted may stay for the moment that its client needs to read why."""
        if len(self._lingering) >= min(LINGERING_MAX, self.limits.connections_max // 2):
            return False
        self._lingering.add(connection)
        return True

    def forget(self, connection: Connection) -> None:
        self.connections.discard(connection)
        self._lingering.discard(connection)
        if self.closing and not self.connections:
            self._emptied.set()

    def flush_soon(self, connection: Connection) -> None:
        """Write all responses of one loop iteration in a row. Writing each at once, between the steps that apply a
        batch, measured slower under load."""
        if not self._dirty:
            asyncio.get_running_loop().call_soon(self._flush)
        self._dirty.append(connection)

    def _flush(self) -> None:
        dirty, self._dirty = self._dirty, []
        for connection in dirty:
            connection.flush()

    def _sweep(self) -> None:
        self.starts.clear()
        loop = asyncio.get_running_loop()
        now = loop.time()
        for connection in list(self.connections):
            connection.check_time(now)
        self._sweeper = loop.call_later(SWEEP_SECONDS, self._sweep)
