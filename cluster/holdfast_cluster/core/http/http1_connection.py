"""One HTTP/1.1 connection: it parses requests, passes them to the handler, and writes the responses in request order.

::

             first byte            headers complete         message complete
    IDLE ────────────────▶ HEAD ─────────────────▶ BODY ─────────────────▶ IDLE
     │ idle_seconds_max     │ head_seconds_max      │ body_seconds_max
     └──────────────────────┴──────── closed ───────┘

In any phase, a connection may also have requests that await dispatch (`_parsed`) or a response (`_outstanding`).
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections import deque
from enum import Enum
from typing import cast

import httptools

from holdfast_cluster.core.http.head_cache import HEAD_BYTES_MAX
from holdfast_cluster.core.http.http2_connection import Http2Connection
from holdfast_cluster.core.http.message import (
    ANONYMOUS_BODY_BYTES_MAX,
    ERROR_HEADERS,
    INTERNAL_ERROR,
    Head,
    Refused,
    Request,
    Responder,
    error_body,
    loggable,
    screen,
)
from holdfast_cluster.core.http.server_state import ServerState
from holdfast_proto.http2.headers import VALUE_SEPARATORS

logger = logging.getLogger(__name__)

JOINED_BODY_BYTES_MAX = 16 * 1024
"""A body up to this size is copied behind its headers; a larger one is cheaper as a buffer of its own."""
HTTP2_PREFACE = b"PRI * HTTP/2"
CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
CLOSE = b"connection: close\r\n"
KEEP_ALIVE = b"connection: keep-alive\r\n"
_HEAD = b"%b%b%bcontent-length: %d\r\n\r\n"
_ABSOLUTE = re.compile(rb"^https?://[^/?]*", re.IGNORECASE)
"""The scheme and authority of an absolute-form target, which a client sends when it treats the server as a proxy."""


class Phase(Enum):
    """The part of a request that the parser is reading. The values appear in timeout messages."""

    IDLE = "idle"
    HEAD = "the headers"
    BODY = "the body"


_IDLE, _IN_HEAD, _IN_BODY = Phase.IDLE, Phase.HEAD, Phase.BODY  # an enum's members are slow to reach


class OrderedResponder(Responder):
    """Buffers a response until the responses to all earlier requests of its connection are complete."""

    __slots__ = ("_connection", "connection_header", "head_only", "response", "unfinished")

    def __init__(self, connection: Http1Connection, connection_header: bytes, head_only: bool) -> None:
        self.on_disconnect = self.on_drained = None  # inlines `Responder.__init__` to save a call per request
        self._connection: Http1Connection | None = connection
        self.connection_header = connection_header
        self.head_only = head_only
        self.response: list[bytes] | None = None
        self.unfinished = False
        """Whether a streamed response is in progress."""

    def respond(self, status: int, headers: bytes, body: bytes = b"") -> None:
        connection = self._connection
        if connection is None:
            return
        assert self.response is None, "a request has only one response"
        self.on_disconnect = None
        server = connection.server
        server.answers[status] += 1
        head = _HEAD % (server.response_prefixes[status], headers, self.connection_header, len(body))
        if self.head_only:
            self.response = [head]
        elif len(body) <= JOINED_BODY_BYTES_MAX:
            self.response = [head + body]
        else:
            self.response = [head, body]
        connection.answered(self)

    def start(self, status: int, headers: bytes) -> None:
        """Start a streamed response that ends by closing the connection, which HTTP/1.0 clients and proxies support
        too.
        """
        connection = self._connection
        if connection is not None:
            assert self.response is None, "a request has only one response"
            connection.server.answers[status] += 1
            self.response, self.unfinished = (
                [connection.server.response_prefixes[status] + headers + CLOSE + b"\r\n"],
                True,
            )
            connection.ends_with(self)

    def write(self, piece: bytes) -> None:
        if self._connection is not None and self.response is not None and not self.head_only:
            self.response.append(piece)
            self._connection.answered(self)

    def end(self) -> None:
        if self._connection is not None:
            self.on_disconnect, self.unfinished = None, False
            self._connection.answered(self)

    @property
    def is_writable(self) -> bool:
        return self._connection is None or self._connection.is_writable_for(self)

    def disconnected(self) -> None:
        self._connection = None
        super().disconnected()


class Http1Connection(asyncio.Protocol):
    """The server side of an HTTP/1.1 connection, driven by the transport and by httptools (the ``on_...`` methods)."""

    # Without slots, CPython looks up each attribute and method slowly once an object has more than 30 attributes.
    __slots__ = (
        "_blocked_since", "_body", "_body_bytes", "_closes", "_continue_due", "_flush_due", "_half_closed_since",
        "_head_bytes", "_header_count", "_headers", "_ignores_input", "_large_body_allowed", "_limits",
        "_lingers_since", "_loop", "_method", "_out", "_outstanding", "_parsed", "_parser", "_phase", "_phase_since",
        "_reading_paused", "_received_at", "_refusal", "_refused", "_resuming", "_target", "_transport",
        "_unfinished_head_bytes", "_upgrade_offered", "server",
    )  # fmt: skip

    def __init__(self, server: ServerState) -> None:
        self.server = server
        self._transport: asyncio.Transport | None = None
        self._loop = asyncio.get_running_loop()
        self._parser = httptools.HttpRequestParser(self)
        self._phase = _IDLE
        self._limits = server.limits
        self._received_at = self._phase_since = self._loop.time()
        self._parsed: deque[tuple[Request, OrderedResponder]] = deque()
        self._outstanding: deque[OrderedResponder] = deque()
        self._out: list[bytes] = []
        self._flush_due = False
        self._continue_due = False
        self._ignores_input = False  # set once the client was refused or has sent its last request
        self._closes = False  # close once everything is answered
        self._refusal: Refused | None = None  # sent after the responses to earlier requests
        self._refused = False
        self._lingers_since = 0.0  # when the server closed its side; 0 if it has not
        self._half_closed_since = 0.0  # when the client closed its side; 0 if it has not
        self._reading_paused = False
        self._blocked_since = 0.0  # when the client stopped reading; 0 while it reads
        self._new_message()

    def _new_message(self) -> None:
        self._method = b""
        self._target = b""
        self._headers: dict[bytes, bytes] = {}
        self._head_bytes = 0
        self._header_count = 0
        self._unfinished_head_bytes = 0
        self._body: list[bytes] = []
        self._body_bytes = 0
        self._large_body_allowed: bool | None = None  # None until the handler has screened the head
        self._upgrade_offered = False
        self._resuming = False

    # ------------------------------------------------------------ transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport = cast("asyncio.Transport", transport)  # uvloop's has another base class
        if not self.server.admit(self):
            limits = self.server.limits
            self._ignores_input = True
            limit = f"{limits.connections_max} connections{limits.setting('connections_max')}"
            message = f"this listener has reached its limit of {limit}, or it is stopping"
            body = error_body(503, message)
            head = self.server.response_prefixes[503] + ERROR_HEADERS + b"retry-after: 1\r\n" + CLOSE
            transport.write(b"%bcontent-length: %d\r\n\r\n%b" % (head, len(body), body))
            if transport.can_write_eof() and self.server.may_linger(self):
                transport.write_eof()  # see `_close`
                self._loop.call_later(limits.linger_seconds, transport.abort)
            else:
                transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._ignores_input = True
        self._parsed.clear()
        self._out.clear()
        self.server.bodies.release(self)
        outstanding = list(self._outstanding)
        self._outstanding.clear()
        self.server.forget(self)
        for responder in outstanding:
            responder.disconnected()

    def eof_received(self) -> bool:
        """Allow a short time for pending responses: a client that left looks like one that only half-closed."""
        self._ignores_input = True
        if self._outstanding or self._parsed or self._out:
            self._closes = True
            self._half_closed_since = self._loop.time()
            return self._transport is not None and self._transport.can_write_eof()  # TLS always ends both sides
        return False

    def data_received(self, data: bytes) -> None:
        head, server = b"", self.server
        if self._phase is _IDLE and not (self._parsed or self._ignores_input or server.closing):
            end = data.find(b"\r\n\r\n", 0, HEAD_BYTES_MAX) + 4
            if end > 4:
                head = data[:end]
                known = server.head_cache.heads.get(head)
                if known is None:
                    if (similar := server.head_cache.parse_similar(head, data)) is not None:
                        request, connection_header = similar
                        self._handle_cached(request, connection_header)
                        return
                elif len(data) == end + known.length:
                    if not self._take_fast_path(known, data[end:]):
                        self._handle_cached(known.request(data[end:]), known.connection_header)
                    return
        self._received_at = self._loop.time()
        if self._ignores_input:
            return
        try:
            self._feed(data)
            if self._phase is _IN_BODY:
                self._screen()
        except Refused as refused:
            self._refuse(refused)
        if head and len(self._parsed) == 1 and self._phase is _IDLE and not self._ignores_input:
            request, responder = self._parsed[0]
            server.head_cache.add(head, data, request, responder.connection_header)
        if self._phase is not _IDLE:
            self._limit_unfinished_head(len(data))
        if self._phase is _IN_BODY and not self.server.bodies.hold(self, self._body_bytes):
            self._pause_reading()
        if self._continue_due:
            self._send_continue()
        if self._parsed:
            self._dispatch()

    def _screen(self) -> None:
        """Let the handler screen a request whose body is still to come. Raises Refused."""
        if self._large_body_allowed is None:
            request = Request(self._method, self._target, self._headers.copy(), b"")
            self._large_body_allowed = screen(self.server.handler, request)
        if not self._large_body_allowed:
            size = max(self._body_bytes, int(self._headers.get(b"content-length", b"0")))
            if size > ANONYMOUS_BODY_BYTES_MAX:
                raise Refused(413, self._limits.anonymous_body_too_large())

    def _take_fast_path(self, head: Head, body: bytes) -> bool:
        """Pass a request to the fast path of its head, and return whether that has taken it."""
        if head.fast_path is None or self._outstanding or self._out or self._blocked_since:
            return False
        responder = OrderedResponder(self, head.connection_header, False)
        self._outstanding.append(responder)
        try:
            if not head.fast_path(body, responder):
                self._outstanding.clear()
                return False
        except Exception:  # noqa: BLE001 - as in `_handle`
            self._failed(head.target, responder)
        return True

    def _handle_cached(self, request: Request, connection_header: bytes) -> None:
        """Handle a complete request that the `HeadCache` has parsed."""
        self._phase_since = self._received_at = self._loop.time()
        responder = OrderedResponder(self, connection_header, request.method == b"HEAD")
        if self._blocked_since or self._outstanding:
            self._parsed.append((request, responder))
            self._dispatch()
        else:
            self._handle(request, responder)

    def pause_writing(self) -> None:
        self._blocked_since = self._loop.time()
        self._pause_reading()

    def resume_writing(self) -> None:
        self._blocked_since = 0.0
        if self._outstanding:
            self._outstanding[0].drained()
        self._advance()

    # ------------------------------------------------------------ parsing

    def _feed(self, data: bytes) -> None:
        """Pass received bytes to the parser, which calls the ``on_...`` methods. Raises Refused."""
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade as upgrade:
            self._ignore_upgrade(data[upgrade.args[0] :])
        except httptools.HttpParserCallbackError as error:
            if isinstance(error.__context__, Refused):
                raise error.__context__ from None
            raise
        except httptools.HttpParserError as error:
            if self._ignores_input:
                return  # Ignore bytes after a request with "connection: close".
            if data.startswith(HTTP2_PREFACE) and not (self._outstanding or self._parsed):
                self._switch_to_http2(data)
                return
            raise Refused(400, f"malformed HTTP request: {error}") from None

    def _switch_to_http2(self, data: bytes) -> None:
        """Hand the transport over to HTTP/2, whose preface is not a valid HTTP/1.1 request."""
        transport, self._transport = self._transport, None
        self._ignores_input, self._phase = True, _IDLE
        if transport is not None:
            connection = Http2Connection(self.server)
            self.server.connections.add(connection)
            self.server.forget(self)
            transport.set_protocol(connection)
            connection.connection_made(transport)
            connection.data_received(data)

    def _ignore_upgrade(self, rest: bytes) -> None:
        """Continue parsing after an offer to upgrade, which RFC 9110 lets a server ignore.

        httptools stops at the offer and skips the body. So a new parser receives a synthetic head with the same
        framing, followed by the remaining bytes.
        """
        if self._method == b"CONNECT":
            raise Refused(405, "method CONNECT is not allowed here")
        self._parser = httptools.HttpRequestParser(self)
        length, coding = self._headers.get(b"content-length"), self._headers.get(b"transfer-encoding")
        framing = b"transfer-encoding: " + coding if coding else b"content-length: " + (length or b"0")
        self._resuming = True
        self._feed(b"POST / HTTP/1.1\r\n" + framing + b"\r\n\r\n")
        if rest:
            self._feed(rest)

    def on_message_begin(self) -> None:
        if not self._resuming:
            self._new_message()
            self._enter(_IN_HEAD)

    def on_url(self, url: bytes) -> None:
        if not self._resuming:
            self._target += url
            self._head_bytes += len(url)
            if self._head_bytes > self._limits.header_bytes_max:
                raise Refused(431, self._limits.head_too_large())

    def on_header(self, name: bytes, value: bytes) -> None:
        if self._resuming:
            return
        self._header_count += 1
        self._head_bytes += len(name) + len(value)
        limits = self._limits
        if self._head_bytes > limits.header_bytes_max:
            raise Refused(431, self._limits.head_too_large())
        if self._header_count > limits.header_count_max:
            raise Refused(431, limits.too_many_headers())
        if self._phase is _IN_BODY:
            return  # Ignore trailers: a proxy that checked the headers has not seen them.
        name, value = name.lower(), value.rstrip(b" \t")  # The parser strips only the space before a value.
        headers = self._headers
        headers[name] = headers[name] + VALUE_SEPARATORS.get(name, b", ") + value if name in headers else value

    def on_headers_complete(self) -> None:
        self._enter(_IN_BODY)
        self._unfinished_head_bytes = 0
        if self._resuming:
            return
        self._method = self._parser.get_method()
        self._upgrade_offered = self._parser.should_upgrade()
        version = self._parser.get_http_version()
        if version != "1.1" or b"transfer-encoding" in self._headers:
            _check_framing(version, self._headers.get(b"transfer-encoding"))
        length = self._headers.get(b"content-length")
        if length is not None and int(length) > self.server.limits.body_bytes_max:
            raise Refused(413, self._limits.body_too_large(int(length)))
        if b"expect" in self._headers and version == "1.1":  # HTTP/1.0 has no interim responses
            self._expect(self._headers[b"expect"])
        if not self._target.startswith(b"/"):
            self._target = _ABSOLUTE.sub(b"", self._target) or b"/"
        host = self._headers.get(b"host")
        if (host is None and version == "1.1") or (host is not None and b"," in host):
            count = "none" if host is None else "several"
            raise Refused(400, f"a request has one Host header, this one has {count}")

    def on_body(self, data: bytes) -> None:
        self._unfinished_head_bytes = 0
        self._body_bytes += len(data)
        if self._body_bytes > self.server.limits.body_bytes_max:
            raise Refused(413, self._limits.body_too_large(self._body_bytes))
        self._body.append(data)

    def on_message_complete(self) -> None:
        if self._upgrade_offered and not self._resuming:
            return  # `_ignore_upgrade` continues with the body
        self.server.bodies.release(self)
        body = b"" if not self._body else self._body[0] if len(self._body) == 1 else b"".join(self._body)
        header = b""
        if not self._parser.should_keep_alive() or self.server.closing:
            header = CLOSE
            self._ignores_input = self._closes = True
        elif b"connection" in self._headers:
            header = KEEP_ALIVE  # HTTP/1.0 clients need this confirmation
        request = Request(self._method, self._target, self._headers, body)
        self._parsed.append((request, OrderedResponder(self, header, self._method == b"HEAD")))
        self._body = []
        self._resuming = self._continue_due = False
        self._enter(_IDLE)

    def _enter(self, phase: Phase) -> None:
        self._phase = phase
        self._phase_since = self._received_at

    def _expect(self, value: bytes) -> None:
        if value.lower() != b"100-continue":
            raise Refused(417, f"expectation {value[:40].decode('latin-1')!r} is not known, only 100-continue")
        self._continue_due = True

    def _limit_unfinished_head(self, size: int) -> None:
        """Refuse a header or trailer that never ends, which the parser would buffer without reporting it.

        The count covers the bytes since the request started, or since the last byte of the body. The first read is
        excluded, because most of it may belong to earlier requests or to the body.
        """
        if self._unfinished_head_bytes == 0:
            self._unfinished_head_bytes = 1
            return
        self._unfinished_head_bytes += size
        if self._unfinished_head_bytes > self.server.limits.header_bytes_max:
            self._refuse(Refused(431, self._limits.head_too_large()))

    # ------------------------------------------------------------ handling

    def _dispatch(self) -> None:
        """Pass parsed requests to the handler, up to the pipelining limit, and then send a pending refusal."""
        limit = self.server.limits.pipelined_requests_max
        while self._parsed and len(self._outstanding) < limit and not self._blocked_since:
            if self._outstanding and not self.server.pipelining.take(self._advance):
                break
            request, responder = self._parsed.popleft()
            self._handle(request, responder)
        if self._parsed:
            self._pause_reading()
        elif self._refusal is not None:
            refusal, self._refusal = self._refusal, None
            self._refused = self._closes = True
            responder = OrderedResponder(self, CLOSE, False)
            self._outstanding.append(responder)
            responder.refuse(refusal.status, refusal.message, self._target)

    def _handle(self, request: Request, responder: OrderedResponder) -> None:
        self._outstanding.append(responder)
        try:
            self.server.handler(request, responder)
        except Exception:  # noqa: BLE001 - a bug met by one request must not end the connection of the others
            self._failed(request.target, responder)

    def _failed(self, target: bytes, responder: OrderedResponder) -> None:
        logger.exception("%s: handling %r failed", self.server.name, loggable(target))
        if responder.response is None and responder in self._outstanding:
            responder.refuse(500, INTERNAL_ERROR)

    def answered(self, responder: OrderedResponder) -> None:
        """Queue the responses that are next in request order for the next flush."""
        queue = self._outstanding
        if queue[0] is not responder:
            return  # It stays buffered until the earlier requests are answered.
        while queue and (response := queue[0].response) is not None:
            self._out += response
            if queue[0].unfinished:
                queue[0].response = []
                queue[0].drained()  # The streamed response may have been waiting for earlier ones.
                break
            queue.popleft()
        if not self._flush_due:
            self._flush_due = True
            self.server.flush_soon(self)

    def ends_with(self, responder: OrderedResponder) -> None:
        """Make this the connection's last response, and drop all later requests."""
        self._ignores_input = self._closes = True
        self._parsed.clear()
        self._refusal = None
        while self._outstanding[-1] is not responder:
            self._outstanding.pop().disconnected()
        self.answered(responder)

    def is_writable_for(self, responder: OrderedResponder) -> bool:
        return not self._blocked_since and self._outstanding[0] is responder

    def resume_body(self) -> None:
        self._phase_since = self._loop.time()  # The delay was not the client's fault.
        self._resume_reading()

    def _refuse(self, refused: Refused) -> None:
        """Stop parsing, and queue an error as the connection's last response."""
        self._body = []
        self.server.bodies.release(self)
        self._ignores_input = True
        self._continue_due = False
        self._phase = _IDLE
        self._refusal = refused
        self._dispatch()

    # ------------------------------------------------------------ writing

    def flush(self) -> None:
        self._flush_due = False
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        if self._phase is _IDLE:
            self._phase_since = self._loop.time()
        out, self._out = self._out, []
        if len(out) == 1:
            transport.write(out[0])
        elif out:
            transport.writelines(out)
        if self._parsed or self._closes or self._reading_paused or self._continue_due or self._refusal is not None:
            self._advance()

    def _advance(self) -> None:
        """After a write or a wait for the `PipelineBudget`, dispatch waiting requests, resume reading or close."""
        if self._continue_due:
            self._send_continue()
        if self._parsed or self._refusal is not None:
            self._dispatch()
        if self._parsed or self._refusal is not None or self._transport is None:
            return
        if self._closes and not self._outstanding and not self._out:
            self._close()
        elif self._reading_paused and not self._blocked_since:
            self._resume_reading()

    def _send_continue(self) -> None:
        """Send 100 Continue, unless an earlier request is unanswered: the client would attribute it to that one."""
        if not (self._outstanding or self._parsed or self._out) and self._transport is not None:
            self._continue_due = False
            self._transport.write(CONTINUE)

    def _close(self) -> None:
        """Close the connection, lingering if the client was refused.

        A refused client may still be sending. Closing at once would reset the connection before it reads the error, so
        the server half-closes and discards input until the client has been silent for `linger_seconds`.
        """
        transport = self._transport
        if transport is None or self._lingers_since or transport.is_closing():
            return
        if self._refused:
            if transport.can_write_eof():  # TLS can't half-close; the client closes instead.
                transport.write_eof()
            self._lingers_since = self._loop.time()
            self._resume_reading()
        else:
            transport.close()

    def _resume_reading(self) -> None:
        if self.server.bodies.is_waiting(self):
            return
        if self._reading_paused and self._transport is not None and not self._transport.is_closing():
            self._reading_paused = False
            self._transport.resume_reading()

    def _pause_reading(self) -> None:
        if not self._reading_paused and self._transport is not None and not self._transport.is_closing():
            self._reading_paused = True
            self._transport.pause_reading()

    # ------------------------------------------------------------ time and shutdown

    def check_time(self, now: float) -> None:
        """Enforce the timeouts. The server's sweep calls this."""
        limits = self.server.limits
        waited = now - self._phase_since
        if self._blocked_since:
            if now - self._blocked_since > limits.write_seconds_max:
                self.abort()
        elif self._lingers_since:
            silent = now - max(self._lingers_since, self._received_at)
            if silent > limits.linger_seconds or now - self._lingers_since > limits.linger_seconds_max:
                self.abort()
        elif self._half_closed_since:
            if now - self._half_closed_since > limits.half_closed_seconds_max:
                self.abort()
        elif limits.body_seconds_max < waited and self.server.bodies.is_waiting(self):
            self._refuse(Refused(503, limits.body_budget_exceeded()))
            self._resume_reading()
        elif self._reading_paused or self._ignores_input:
            return  # The server itself is not reading.
        elif self._phase is _IN_HEAD:
            if waited > limits.head_seconds_max:
                self._too_slow(limits.head_seconds_max, "head_seconds_max")
        elif self._phase is _IN_BODY:
            allowed = limits.body_seconds(self._body_bytes)
            if waited > allowed:
                self._too_slow(allowed, "body_seconds_max")
        elif waited > limits.idle_seconds_max and not (self._outstanding or self._parsed or self._out):
            self._close()

    def _too_slow(self, seconds: float, field: str) -> None:
        self._refuse(Refused(408, self._limits.too_slow(self._phase.value, seconds, field)))

    def finish(self) -> None:
        """Answer the pending requests, including a partly received one, then close. Called when the server stops."""
        if self._phase is not _IDLE:
            return
        self._ignores_input = self._closes = True
        for responder in self._outstanding:
            responder.connection_header = CLOSE
        self._advance()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()


def _check_framing(version: str, coding: bytes | None) -> None:
    """Refuse what the parser accepts but RFC 9112 does not, because a proxy may disagree on where such a request ends.
    Raises Refused."""
    if version == "0.9":
        raise Refused(400, "malformed HTTP request: the request line must end with HTTP/1.1 or HTTP/1.0")
    if version not in ("1.0", "1.1"):
        raise Refused(505, f"HTTP/{version} is not supported in a request line; HTTP/2 starts with its own preface")
    if coding is None:
        return
    if version == "1.0":
        raise Refused(400, "malformed HTTP request: HTTP/1.0 has no transfer-encoding; send content-length")
    codings = [each.strip() for each in coding.lower().split(b",")]
    if codings != [b"chunked"]:
        status = 501 if codings[-1] == b"chunked" else 400
        raise Refused(status, f"transfer-encoding {coding[:40].decode('latin-1')!r} is not supported, only chunked")
