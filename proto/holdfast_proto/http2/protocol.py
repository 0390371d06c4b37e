"""An HTTP/2 connection on asyncio. The output of one loop iteration is sent in one write."""

from __future__ import annotations

import asyncio
import socket
import ssl
import sys
from collections.abc import Callable, Sequence
from typing import cast

from holdfast_proto.http2.connection import DEFAULT_SETTINGS, Connection, Http2Stream, Settings
from holdfast_proto.http2.headers import Head
from holdfast_proto.network.dialling import create_connection
from holdfast_proto.network.resolver import resolve

ALPN = "h2"
JOINED_BYTES_MAX = 64 * 1024
"""Output up to this size is joined into one buffer, which is cheaper than passing many to the transport."""
READ_YIELD_BYTES = 128 * 1024
"""After a read of this size, reading pauses for one loop iteration. Otherwise uvloop reads up to about 8 MB from one
peer before it runs anything else.
"""


def limit_unacknowledged_time(sock: socket.socket, seconds: float) -> None:
    """Make the kernel end a TCP connection whose peer's machine is gone. Only Linux can; elsewhere it takes minutes."""
    if sys.platform == "linux" and sock.family != socket.AF_UNIX:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(seconds * 1000))


class NotHttp2(ConnectionError):
    """The server has chosen another protocol in the TLS handshake."""


class Http2Protocol(asyncio.Protocol):
    """An asyncio protocol around a `Connection`; it is a server if ``on_request`` is given."""

    def __init__(
        self,
        on_request: Callable[[Http2Stream, Head, bool], None] | None = None,
        settings: Settings = DEFAULT_SETTINGS,
        *,
        keepalive_s: float = 0.0,
        keepalive_timeout_s: float = 20.0,
    ) -> None:
        """A peer that is silent for ``keepalive_s`` is pinged, and the connection is aborted if it stays silent for
        another ``keepalive_timeout_s``. A ``keepalive_s`` of 0 disables this.
        """
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._flush_scheduled = False  # Whether a flush is scheduled.
        self.before_flush: tuple[Callable[[], None], ...] = ()
        """Callbacks that may add output just before each flush."""
        self.connection = Connection(self.wake, on_request, settings)
        self.on_closed: Callable[[], None] = lambda: None
        """Called when the transport is lost, after the streams have been notified."""
        self.may_be_silent: Callable[[], bool] = lambda: False
        """Whether to wait for a peer that does not answer a ping, as long as its machine acknowledges the bytes."""
        self._keepalive_s = keepalive_s
        self._keepalive_timeout_s = keepalive_timeout_s
        self._last_received_at = self._loop.time()  # The time of the last received bytes.
        self._timer: asyncio.TimerHandle | None = None

    # ------------------------------------------------------------ transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast("asyncio.Transport", transport)
        if self.connection.closed:  # `connect` has given up.
            transport.abort()
            return
        self._transport = transport
        if transport.get_extra_info("ssl_object") is None:
            # With this limit uvloop sends immediately, not after all ready callbacks have run. With TLS an empty buffer
            # counts as exceeding a limit of 0, so every second write would pause the connection forever.
            transport.set_write_buffer_limits(high=0)
        plain = transport.get_extra_info("socket")
        if plain is not None and plain.family in (socket.AF_INET, socket.AF_INET6):
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.flush()
        if self._keepalive_s:
            self._check_keepalive()

    @property
    def socket(self) -> socket.socket | None:
        return None if self._transport is None else self._transport.get_extra_info("socket")

    def data_received(self, data: bytes) -> None:
        self._last_received_at = self._loop.time()
        if len(data) >= READ_YIELD_BYTES and self._transport is not None:
            self._transport.pause_reading()
            self._loop.call_soon(self._resume_reading)
        self.connection.receive(data)

    def _resume_reading(self) -> None:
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
        """Schedule a flush after the callbacks that are ready now."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self.flush)

    def flush(self) -> None:
        """Write the pending output now, instead of at the end of the loop iteration."""
        if self._transport is None or self._transport.is_closing():
            return
        for fill in self.before_flush:
            fill()
        self._flush_scheduled = False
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
        """Close the connection without flushing, for a peer that does not read."""
        self.connection.close(message)
        if self._timer is not None:
            self._timer.cancel()
        transport, self._transport = self._transport, None  # uvloop's does not count as closing after an abort.
        if transport is not None:
            transport.abort()

    # ------------------------------------------------------------ keepalive

    def _check_keepalive(self, pinged_at: float = 0.0) -> None:
        if self._last_received_at < pinged_at and not self.may_be_silent():
            self.abort(f"the peer was silent for {self._keepalive_s + self._keepalive_timeout_s:g} s")
            return
        now, due = self._loop.time(), self._last_received_at + self._keepalive_s
        if now < due:
            self._timer = self._loop.call_at(due, self._check_keepalive)
        else:
            self.connection.ping()
            self._timer = self._loop.call_at(now + self._keepalive_timeout_s, self._check_keepalive, now)


async def connect(
    host: str,
    port: int,
    *,
    addresses: Sequence[tuple[str, int]] = (),
    tls: ssl.SSLContext | None = None,
    server_name: str | None = None,
    unix: str = "",
    settings: Settings = DEFAULT_SETTINGS,
    keepalive_s: float = 0.0,
    keepalive_timeout_s: float = 20.0,
) -> Http2Protocol:
    """Connect to a host, or to the Unix socket at the path ``unix``. Raises OSError. The caller must set a timeout.

    Pass a name's ``addresses``, so that this timeout does not include their look-up.
    A ``tls`` context is changed to offer HTTP/2, and the server's certificate must name ``server_name``.
    """
    if tls is not None:
        tls.set_alpn_protocols([ALPN])

    protocol = Http2Protocol(None, settings, keepalive_s=keepalive_s, keepalive_timeout_s=keepalive_timeout_s)
    loop = asyncio.get_running_loop()
    name = (server_name or host) if tls is not None else None
    try:
        if unix:
            transport, _ = await loop.create_unix_connection(lambda: protocol, unix, ssl=tls, server_hostname=name)
        else:
            addresses = addresses or await resolve(host, port)
            transport, _ = await create_connection(lambda: protocol, addresses, ssl=tls, server_hostname=name)
    except BaseException:
        # If a timeout meets the end of the handshake, uvloop closes the socket and never calls `connection_lost`.
        protocol.abort("connecting has failed or was cancelled")
        raise
    secured = transport.get_extra_info("ssl_object")
    if secured is not None and secured.selected_alpn_protocol() not in (ALPN, None):
        protocol.abort("no HTTP/2")
        raise NotHttp2(f"{host}:{port} does not speak HTTP/2")
    return protocol
