"""One HTTP/2 connection of a client with prior knowledge (h2c), usually a proxy or a service mesh.

`holdfast_proto.http2` implements the protocol; this module adds requests, responses and limits.

::

    client ── headers, data ──▶ Http2Request ── complete ──▶ the server's handler
           ◀── headers, data, as flow control allows ── respond ◀──┘
"""

from __future__ import annotations

import asyncio
import logging
import math

from holdfast_cluster.core.http.message import (
    ANONYMOUS_BODY_BYTES_MAX,
    INTERNAL_ERROR,
    Head,
    Refused,
    Request,
    Responder,
    loggable,
    screen,
)
from holdfast_cluster.core.http.server_state import ServerState
from holdfast_proto import http2
from holdfast_proto.http2 import ErrorCode, Http2Protocol, Http2Stream, Receiver, Settings, StreamLost

logger = logging.getLogger(__name__)

STREAMS_MAX = 128
"""Concurrent requests per connection. RFC 9113 recommends at least 100, which clients assume until they get SETTINGS.
"""
STREAM_WINDOW_BYTES = 256 * 1024
"""Bytes of its body that a request may send before `BodyBudget` decides whether it may send more."""
CANCELLED_MAX = 1_000
"""Number by which a client's cancelled requests may exceed its answered ones; each may have started an invocation."""
NO_GRPC = (
    b"content-type: application/grpc\r\n"
    b"grpc-status: 12\r\n"  # unimplemented
    b"grpc-message: this port speaks HTTP, gRPC has one of its own (listen.grpc_port)\r\n"
)
GRPC_SECONDS_MAX = 1.0
"""Longest wait for a gRPC client's first message before refusing it. A client refused earlier would report a failed
write instead of the reason.
"""
RESET_SECONDS = 0.25
"""Delay between a response sent before the end of the body and the RST_STREAM that stops the body. Some clients (curl
7.88) report a protocol error and hide the response if both arrive together.
"""
CACHED_LINES_MAX = 1_000

_lines: dict[bytes, bytes] = {}
"""Cache of response header lines in their HPACK encoding."""


class Http2Request(Responder, Receiver):
    """A request and its responder, from its head until the last byte of its response."""

    __slots__ = (
        "_blocked_bytes", "_blocked_since", "_body", "_connection", "_head", "_large_body_allowed", "_since",
        "_uncredited", "_unfinished", "stream",
    )  # fmt: skip

    def __init__(self, connection: Http2Connection, stream: Http2Stream, head: http2.Head) -> None:
        super().__init__()
        self.stream = stream
        self._connection: Http2Connection | None = connection  # None once the request is answered or cancelled
        self._head = head
        self._body: list[bytes] = []
        self._large_body_allowed = True  # until `screen` finds otherwise
        self._since = connection.now()
        self._uncredited = 0  # body bytes received since the client last got credit
        self._blocked_bytes = 0  # unsent response bytes at the last sweep
        self._blocked_since = 0.0
        self._unfinished = False  # whether a streamed response is in progress

    @property
    def is_open(self) -> bool:
        return self._connection is not None

    @property
    def is_grpc(self) -> bool:
        return self._head.headers.get(b"content-type", b"").startswith(b"application/grpc")

    def screen(self) -> None:
        """Let the handler screen a request whose body is still to come, and send 100 Continue only if it passes."""
        connection, head = self._connection, self._head
        if connection is None or self._since == math.inf or self.is_grpc:
            return
        try:
            request = Request(head.method, head.path, head.headers.copy(), b"")
            self._large_body_allowed = screen(connection.server.handler, request)
        except Refused as refused:
            self.refuse(refused.status, refused.message, head.path)
            return
        if not self._large_body_allowed and head.content_length > ANONYMOUS_BODY_BYTES_MAX:
            self.refuse(413, connection.server.limits.anonymous_body_too_large(), head.path)
        elif head.headers.get(b"expect", b"").lower() == b"100-continue":
            self.stream.send_head(http2.response_block(100))

    # ------------------------------------------------------------ Receiver

    def on_data(self, data: bytes, ended: bool) -> None:
        connection = self._connection
        if connection is None:
            self.stream.consumed(len(data))  # The request was refused, but the client does not know yet.
            return
        limits, size = connection.server.limits, self.stream.received_bytes
        if size > limits.body_bytes_max:
            self.refuse(413, limits.body_too_large(size), self._head.path)
        elif not self._large_body_allowed and size > ANONYMOUS_BODY_BYTES_MAX:
            self.refuse(413, limits.anonymous_body_too_large(), self._head.path)
        elif self.is_grpc:
            self.respond(200, NO_GRPC)
        else:
            self._body.append(data)
            if ended:
                connection.complete(self)
            else:
                self._uncredited += len(data)
                if 2 * self._uncredited >= STREAM_WINDOW_BYTES and connection.server.bodies.hold(self, size):
                    self._give_credit()

    def on_trailers(self, head: http2.Head) -> None:
        if self._connection is not None:
            self._connection.complete(self)

    def on_lost(self, error: StreamLost) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.cancelled(self)
            connection.server.bodies.release(self)
        self.disconnected()

    def resume_body(self) -> None:
        """Resume receiving the body after waiting for the `BodyBudget`."""
        if self._connection is not None:
            self._since = self._connection.now()
            self._give_credit()

    def _give_credit(self) -> None:
        uncredited, self._uncredited = self._uncredited, 0
        self.stream.consumed(uncredited)

    # ------------------------------------------------------------ request and response

    def take(self) -> Request:
        """Return the complete request and release its buffered body."""
        head, body = self._head, b"".join(self._body)
        self._body = []
        self._since = math.inf  # From now on the client waits for the server, so no timeout applies.
        known = head.prepared
        if not isinstance(known, Head):
            known = head.prepared = Head(Request(head.method, head.path, head.headers, body), b"")
        return Request(head.method, head.path, head.headers.copy(), body, known)

    def respond(self, status: int, headers: bytes, body: bytes = b"") -> None:
        connection, self._connection = self._connection, None
        if connection is None:
            return
        self.on_disconnect = None
        self._body = []
        connection.server.bodies.release(self)
        block = self._block(connection, status, headers, [(b"content-length", b"%d" % len(body))])
        if self._head.method == b"HEAD" or not body:
            self.stream.send_head(block, end=True)
        else:
            self.stream.send_head(block)
            self.stream.send(body, end=True)
        connection.after_answer(self)

    def _block(
        self, connection: Http2Connection, status: int, headers: bytes, fields: list[tuple[bytes, bytes]]
    ) -> bytes:
        """Count a response, and return its HPACK header block."""
        connection.answered(status)
        lines = (connection.server.response_prefixes[status] + headers).split(b"\r\n")[
            1:-1
        ]  # skips the HTTP/1.1 status line
        block: bytes = http2.response_block(status, fields)
        return block + b"".join([_lines.get(line) or _encode(line) for line in lines])

    def start(self, status: int, headers: bytes) -> None:
        if self._connection is not None:
            self._unfinished = True
            self.stream.send_head(self._block(self._connection, status, headers, []))

    def write(self, piece: bytes) -> None:
        if self._connection is not None and self._head.method != b"HEAD":
            self.stream.send(piece)

    def end(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            self.on_disconnect = None
            self.stream.send(b"", end=True)
            connection.after_answer(self)

    @property
    def is_writable(self) -> bool:
        return not self.stream.buffered_bytes

    def on_writable(self) -> None:
        self.drained()

    def check_time(self, now: float) -> None:
        """Enforce the timeout of the body, or record how far the client has read the response."""
        connection, stream = self._connection, self.stream
        if connection is None or self._unfinished:
            if stream.buffered_bytes != self._blocked_bytes or not self._blocked_since:
                self._blocked_bytes, self._blocked_since = stream.buffered_bytes, now
            return
        limits = connection.server.limits
        if self.is_grpc:
            if now - self._since > GRPC_SECONDS_MAX:
                self.respond(200, NO_GRPC)
        elif connection.server.bodies.is_waiting(self):
            if now - self._since > limits.body_seconds_max:
                self.refuse(503, limits.body_budget_exceeded())
        elif now - self._since > (allowed := limits.body_seconds(stream.received_bytes)):
            self.refuse(408, limits.too_slow("the body", allowed, "body_seconds_max"))

    def is_stuck(self, now: float, seconds_max: float) -> bool:
        """Return whether the client has read none of the response for ``seconds_max``."""
        return bool(self._blocked_bytes and self._blocked_since and now - self._blocked_since > seconds_max)


class Http2Connection(Http2Protocol):
    """The server side of an HTTP/2 connection, driven by the transport (`asyncio.Protocol`) and the server's sweep."""

    def __init__(self, server: ServerState) -> None:
        settings = Settings(
            streams_max=STREAMS_MAX,
            stream_window_bytes=STREAM_WINDOW_BYTES,
            header_bytes_max=2 * server.limits.header_bytes_max,  # a larger header block ends the connection
        )
        super().__init__(self._open_request, settings)
        self.server = server
        self.now = asyncio.get_running_loop().time
        self._requests: dict[Http2Stream, Http2Request] = {}
        self._complete: list[Http2Request] = []  # dispatched after the current read, unless cancelled within it
        self._unscreened: list[Http2Request] = []  # requests with a body whose head arrived in the current read
        self._idle_since = self.now()
        self._blocked_since = 0.0  # when the client stopped reading; 0 while it reads
        self._answers = self._cancelled = 0
        self._closes = False  # accept no more requests, and close when all are answered

    # ------------------------------------------------------------ transport

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        complete, self._complete = self._complete, []
        for request in complete:
            if request.is_open:
                self._dispatch(request)
        unscreened, self._unscreened = self._unscreened, []
        for request in unscreened:
            request.screen()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.server.forget(self)

    def pause_writing(self) -> None:
        super().pause_writing()
        self._blocked_since = self.now()

    def resume_writing(self) -> None:
        self._blocked_since = 0.0
        super().resume_writing()

    # ------------------------------------------------------------ requests

    def _open_request(self, stream: Http2Stream, head: http2.Head, ended: bool) -> None:
        if self._closes:
            stream.reset(ErrorCode.REFUSED_STREAM)  # which allows the client to retry elsewhere
            return
        request = self._requests[stream] = Http2Request(self, stream, head)
        stream.receiver = request
        if head.prepared is None and (refusal := self._refusal(head)) is not None:
            request.refuse(*refusal, head.path)
        elif ended:
            self.complete(request)
        else:
            self._unscreened.append(request)

    def _refusal(self, head: http2.Head) -> tuple[int, str] | None:
        """Return the status and message for a request that exceeds a limit or is not allowed, or else None."""
        limits = self.server.limits
        size = len(head.method) + len(head.path) + sum(len(name) + len(value) for name, value in head.fields)
        if size > limits.header_bytes_max:
            return 431, limits.head_too_large()
        if len(head.fields) + 1 > limits.header_count_max:  # HTTP/1.1 would count a Host header too
            return 431, limits.too_many_headers()
        if head.method == b"CONNECT":
            return 405, "method CONNECT is not allowed here"
        if head.content_length > limits.body_bytes_max:
            return 413, limits.body_too_large(head.content_length)
        return None

    def complete(self, request: Http2Request) -> None:
        """Queue a fully received request for the handler."""
        self.server.bodies.release(request)
        self._complete.append(request)

    def _dispatch(self, request: Http2Request) -> None:
        if request.is_grpc:
            request.respond(200, NO_GRPC)
            return
        message = request.take()
        head, body = message.head, message.body
        try:
            if head is None or head.fast_path is None or len(body) != head.length or not head.fast_path(body, request):
                self.server.handler(message, request)
        except Exception:  # a bug met by one request must not end the connection of the others
            logger.exception("%s: handling %r failed", self.server.name, loggable(message.target))
            if request.is_open:
                request.refuse(500, INTERNAL_ERROR)

    def cancelled(self, request: Http2Request) -> None:
        """Count a request that the client cancelled, and close the connection if it cancels too many."""
        self._forget(request)
        self._cancelled += 1
        if self._cancelled > self._answers + CANCELLED_MAX:
            self.connection.close("too many requests were cancelled", ErrorCode.ENHANCE_YOUR_CALM)

    # ------------------------------------------------------------ responses

    def answered(self, status: int) -> None:
        self.server.answers[status] += 1
        self._answers += 1

    def after_answer(self, request: Http2Request) -> None:
        """Forget a request whose response is complete, once its stream has closed."""
        stream = request.stream
        if stream.closed:  # Otherwise the client has yet to read the rest; see `check_time`.
            if stream.id in self.connection.streams:
                self._loop.call_later(RESET_SECONDS, stream.reset, ErrorCode.NO_ERROR)  # stops the unwanted body
            self._forget(request)

    def _forget(self, request: Http2Request) -> None:
        self._requests.pop(request.stream, None)
        if not self._requests:
            self._idle_since = self.now()
            self._close_if_done()

    def _close_if_done(self) -> None:
        if self._closes and not self._requests:
            self.connection.close("the node is stopping")

    # ------------------------------------------------------------ time and shutdown

    def check_time(self, now: float) -> None:
        """Enforce the timeouts. The server's sweep calls this."""
        limits = self.server.limits
        if self._blocked_since and now - self._blocked_since > limits.write_seconds_max:
            self.abort()
            return
        for request in list(self._requests.values()):
            if request.stream.closed:
                self.after_answer(request)
                continue
            request.check_time(now)
            if request.is_stuck(now, limits.write_seconds_max):
                request.stream.reset(ErrorCode.CANCEL)
                request.disconnected()
                self._forget(request)
        if not self._requests and now - self._idle_since > limits.idle_seconds_max:
            self.connection.close("the connection was idle for too long")
        elif self.connection.is_inside_frame:
            allowed = limits.body_seconds_max if self.connection.is_inside_data else limits.head_seconds_max
            if now - self._last_received_at > allowed:
                self.connection.close(f"a frame was left incomplete for {allowed:g} s", ErrorCode.PROTOCOL_ERROR)

    def finish(self) -> None:
        """Answer the pending requests, then close. Called when the server stops."""
        self._closes = True
        self._close_if_done()

    def abort(self, message: str = "the connection was cut") -> None:
        super().abort(message)


def _encode(line: bytes) -> bytes:
    name, _, value = line.partition(b": ")
    encoded = http2.fields_block([(name, value)])
    if len(_lines) >= CACHED_LINES_MAX:
        _lines.clear()
    _lines[line] = encoded
    return encoded
