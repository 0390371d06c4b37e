"""An HTTP/2 connection on asyncio: all that one turn of the event loop has for the peer leaves in one write."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Callable
from typing import cast

from holdfast_proto.http2.connection import DEFAULT_SETTINGS, Connection, Http2Stream, Settings
from holdfast_proto.http2.headers import Head

ALPN = "h2"
JOINED_BYTES_MAX = 64 * 1024
"""What is smaller is copied into one buffer, which costs less than handing over many."""
READ_AT_ONCE = 128 * 1024
"""After so much others have their turn: uvloop goes on reading for as long as a peer has more, some 8 MB."""


class Http2Protocol(asyncio.Protocol):
    """Either end. ``on_request`` makes it a server's, see `Connection`."""

    def __init__(
        self,
        on_request: Callable[[Http2Stream, Head, bool], None] | None = None,
        settings: Settings = DEFAULT_SETTINGS,
        *,
        keepalive_s: float = 0.0,
        keepalive_timeout_s: float = 20.0,
    ) -> None:
        """A peer that is silent for ``keepalive_s`` is asked whether it is there, and given up when it says nothing for
        ``keepalive_timeout_s`` more. 0: never."""
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._due = False  # a flush, in this turn of the loop
        self.before_flush: tuple[Callable[[], None], ...] = ()
        """Users who have something to add by then."""
        self.connection = Connection(self.wake, on_request, settings)
        self.on_closed: Callable[[], None] = lambda: None
        """The transport is gone; the streams were told before."""
        self._keepalive_s = keepalive_s
        self._keepalive_timeout_s = keepalive_timeout_s
        self._heard_at = self._loop.time()  # anything at all, the last time
        self._timer: asyncio.TimerHandle | None = None

    # ------------------------------------------------------------ transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport = cast("asyncio.Transport", transport)
        if transport.get_extra_info("ssl_object") is None:
            # uvloop then sends at once, not after all that is ready has run. With TLS an empty buffer counts as beyond
            # a limit of 0: every other write would stop the connection for good.
            transport.set_write_buffer_limits(high=0)
        plain = transport.get_extra_info("socket")
        if plain is not None and plain.family != socket.AF_UNIX:
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.flush()
        if self._keepalive_s:
            self._look()

    @property
    def socket(self) -> socket.socket | None:
        return None if self._transport is None else self._transport.get_extra_info("socket")

    def data_received(self, data: bytes) -> None:
        self._heard_at = self._loop.time()
        if len(data) >= READ_AT_ONCE and self._transport is not None:
            self._transport.pause_reading()
            self._loop.call_soon(self._read_on)
        self.connection.receive(data)

    def _read_on(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()

    def pause_writing(self) -> None:
        self.connection.writable = False

    def resume_writing(self) -> None:
        self.connection.writable = True

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        if self._timer is not None:
            self._timer.cancel()
        self.connection.close(f"the connection was lost: {exc}" if exc else "the peer closed the connection")
        self.on_closed()

    # ------------------------------------------------------------ writing

    def wake(self) -> None:
        """Flush when all that is ready now has run."""
        if not self._due:
            self._due = True
            self._loop.call_soon(self.flush)

    def flush(self) -> None:
        """Now, instead of at the end of the turn."""
        if self._transport is None or self._transport.is_closing():
            return
        for fill in self.before_flush:
            fill()
        self._due = False
        pieces = self.connection.take()
        if not pieces:
            return
        if len(pieces) == 1:
            self._transport.write(pieces[0])
        elif sum(map(len, pieces)) <= JOINED_BYTES_MAX:
            self._transport.write(b"".join(pieces))
        else:
            self._transport.writelines(pieces)
        if self.connection.closed:
            self._transport.close()

    def close(self, message: str = "the connection was closed") -> None:
        """End all streams and the connection."""
        self.connection.close(message)
        self.flush()

    def abort(self, message: str) -> None:
        """The same with a peer that doesn't listen."""
        self.connection.close(message)
        if self._transport is not None:
            self._transport.abort()

    # ------------------------------------------------------------ keepalive

    def _look(self, asked_at: float = 0.0) -> None:
        if self._heard_at < asked_at:
            self.abort(f"the peer was silent for {self._keepalive_s + self._keepalive_timeout_s:g} s")
            return
        now, due = self._loop.time(), self._heard_at + self._keepalive_s
        if now < due:
            self._timer = self._loop.call_at(due, self._look)
        else:
            self.connection.ping()
            self._timer = self._loop.call_at(now + self._keepalive_timeout_s, self._look, now)


async def connect(
    host: str,
    port: int,
    *,
    tls: ssl.SSLContext | None = None,
    server_name: str | None = None,
    unix: str = "",
    settings: Settings = DEFAULT_SETTINGS,
    keepalive_s: float = 0.0,
    keepalive_timeout_s: float = 20.0,
) -> Http2Protocol:
    """A client's connection with a host, or with the socket at the path ``unix``. When there is a context for TLS it is
    made to offer HTTP/2, and the certificate must name ``server_name``. Raises OSError. Set a time limit around it."""
    if tls is not None:
        tls.set_alpn_protocols([ALPN])

    def make() -> Http2Protocol:
        return Http2Protocol(None, settings, keepalive_s=keepalive_s, keepalive_timeout_s=keepalive_timeout_s)

    loop = asyncio.get_running_loop()
    name = (server_name or host) if tls is not None else None
    if unix:
        transport, protocol = await loop.create_unix_connection(make, unix, ssl=tls, server_hostname=name)
    else:
        transport, protocol = await loop.create_connection(make, host, port, ssl=tls, server_hostname=name)
    secured = transport.get_extra_info("ssl_object")
    if secured is not None and secured.selected_alpn_protocol() not in (ALPN, None):
        protocol.abort("no HTTP/2")
        raise ConnectionError(f"{host}:{port} does not speak HTTP/2")
    return protocol
