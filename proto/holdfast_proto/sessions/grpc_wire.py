"""The gRPC wire protocol on our own HTTP/2: calls run on the event loop, without threads and without grpcio.

grpcio passes each message between its own threads and the loop, which costs more than processing most messages does.
Here a message costs a few microseconds, and any gRPC implementation can be at the other end.

::

    request:   HEADERS :path = /service/method   DATA (0, length u32, message)…   END_STREAM
    response:  HEADERS :status = 200             DATA (0, length u32, message)…   HEADERS grpc-status, grpc-message

`attach_session` carries a session in one call.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable, Mapping
from enum import IntEnum
from urllib.parse import quote, unquote

from holdfast_proto.http2 import (
    ErrorCode,
    Head,
    Http2Protocol,
    Http2Stream,
    Receiver,
    Settings,
    StreamLost,
    fields_block,
    request_block,
    response_block,
)
from holdfast_proto.http2.headers import Fields
from holdfast_proto.sessions.read_window import HOLD_SECONDS_MAX, ReadWindow
from holdfast_proto.sessions.session import Session
from holdfast_proto.sessions.session_fragments import BURST_BYTES, MESSAGE_BYTES_MAX

SETTINGS = Settings(
    stream_window_bytes=2**30,  # A session is bounded by its own credit, and a message by its size limit.
    connection_window_bytes=2**30,
    frame_bytes_max=256 * 1024,
)
STATUS_CHARACTERS_MAX = 2_000
HEARTBEAT_SECONDS = 15.0
"""A silent session sends an empty message after this to twice this time. Proxies answer HTTP/2 pings themselves, and
end a request whose body or response is silent for too long: nginx after 60 s."""
COPIED_BYTES_MAX = 16 * 1024
"""A larger message is sent separately from its prefix, to avoid a copy."""
_PREFIX = struct.Struct(">BI")
_CONTENT_TYPE = (b"content-type", b"application/grpc")
_RESPONSE_HEAD = response_block(200, [_CONTENT_TYPE])


class Code(IntEnum):
    """The gRPC status codes."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


_CODE_BY_HTTP_STATUS = {
    400: Code.INTERNAL,
    401: Code.UNAUTHENTICATED,
    403: Code.PERMISSION_DENIED,
    404: Code.UNIMPLEMENTED,
    429: Code.UNAVAILABLE,
    502: Code.UNAVAILABLE,
    503: Code.UNAVAILABLE,
    504: Code.UNAVAILABLE,
}
"""The gRPC status for a plain HTTP response, from a proxy or from a server without gRPC."""
_CODE_BY_RESET: dict[int, Code] = {
    ErrorCode.REFUSED_STREAM: Code.UNAVAILABLE,
    ErrorCode.CANCEL: Code.CANCELLED,
    ErrorCode.ENHANCE_YOUR_CALM: Code.RESOURCE_EXHAUSTED,
    ErrorCode.INADEQUATE_SECURITY: Code.PERMISSION_DENIED,
}


class CallFailed(Exception):
    """A call ended with a status other than OK."""

    def __init__(self, code: Code, details: str) -> None:
        super().__init__(f"{details or 'no details'} (gRPC status {code.name})")
        self.code = code
        self.details = details


def _ignore(*_: object) -> None: ...


class GrpcCall(Receiver):
    """One gRPC call, at either end.

    ``on_message`` receives each message, and ``on_end`` the final status. On a server, ``on_end`` reports that the
    client has finished sending (OK) or has disconnected.
    """

    __slots__ = (
        "_answered", "_client", "_missing", "_parts", "_prefix", "metadata", "on_end", "on_message", "protocol",
        "received_bytes", "sent_bytes", "server", "stream", "was_reset",
    )  # fmt: skip

    def __init__(self, protocol: Http2Protocol) -> None:
        self.protocol = protocol
        self.stream: Http2Stream
        self.on_message: Callable[[bytes], None] = _ignore
        self.on_end: Callable[[Code, str], None] = _ignore
        self.sent_bytes = 0
        self.received_bytes = 0
        self.server = b""
        """The response's Server header. Most proxies add one; gRPC servers don't."""
        self.metadata: Mapping[bytes, bytes] = {}
        """The response's headers."""
        self.was_reset = False
        """Whether the peer ended this call without a status, but kept the connection."""
        self._client = protocol.connection.client
        self._answered = False  # Whether the server has sent its response headers.
        self._prefix = b""  # The received part of the next message's prefix.
        self._parts: list[bytes] = []  # The received parts of the current message.
        self._missing = -1  # The bytes that the current message lacks; -1 between messages.

    @property
    def writable(self) -> bool:
        """Whether the send buffer is empty. The protocol flushes when it becomes empty again."""
        return not self.stream.buffered_bytes

    @property
    def has_partial_message(self) -> bool:
        """Whether a message has begun to arrive."""
        return self._missing >= 0

    def send(self, message: bytes) -> None:
        if not self._answered and not self._client:
            self.answer()
        self.sent_bytes += _PREFIX.size + len(message)
        if len(message) > COPIED_BYTES_MAX:
            self.stream.send(_PREFIX.pack(0, len(message)))
            self.stream.send(message)
        else:
            self.stream.send(_PREFIX.pack(0, len(message)) + message)

    def answer(self) -> None:
        """Send the server's response headers, which show the client that its call has arrived."""
        self._answered = True
        self.stream.send_head(_RESPONSE_HEAD)

    def finish(self, code: Code = Code.OK, details: str = "") -> None:
        """End the call from the server's side, with a status."""
        fields = [(b"grpc-status", b"%d" % code)]
        if details:
            fields.append(
                (
                    b"grpc-message",
                    quote(details[:STATUS_CHARACTERS_MAX], safe=" !\"#$&'()*+,-./:;<=>?@[]^`{|}~").encode(),
                )
            )
        if self._answered:
            self.stream.finish(fields_block(fields))
        else:
            self._answered = True
            self.stream.finish(_RESPONSE_HEAD + fields_block(fields))

    def cancel(self) -> None:
        """Reset the call without calling `on_end`."""
        self.stream.reset()

    # ------------------------------------------------------------ Receiver

    def on_head(self, head: Head, ended: bool) -> None:
        self.server, self.metadata = head.headers.get(b"server", b""), head.headers
        if b"grpc-status" in head.headers and ended:
            self.on_trailers(head)
        elif head.status != 200 or not head.headers.get(b"content-type", b"").startswith(b"application/grpc"):
            code = _CODE_BY_HTTP_STATUS.get(head.status, Code.UNKNOWN)
            self._end(code, f"the response is not gRPC: HTTP status {head.status}")
        elif ended:
            self._end(Code.INTERNAL, "the response has no gRPC status")

    def on_data(self, data: bytes, ended: bool) -> None:
        self.received(len(data))
        position, size = 0, len(data)
        self.received_bytes += size
        while position < size:
            if self._missing < 0:  # the prefix of a message comes next
                prefix = self._prefix + data[position : position + _PREFIX.size - len(self._prefix)]
                position += len(prefix) - len(self._prefix)
                self._prefix = prefix
                if len(prefix) < _PREFIX.size:
                    break
                compressed, length = _PREFIX.unpack(prefix)
                if compressed:
                    self._fail(Code.UNIMPLEMENTED, "compressed messages are not supported")
                    return
                if length > MESSAGE_BYTES_MAX:
                    details = f"a message of {length} bytes, the limit is {MESSAGE_BYTES_MAX}"
                    self._fail(Code.RESOURCE_EXHAUSTED, details)
                    return
                self._prefix, self._missing = b"", length
            part = data[position : position + self._missing]
            position += len(part)
            self._missing -= len(part)
            if self._missing:
                self._parts.append(part)
            else:
                self._missing = -1
                parts, self._parts = self._parts, []
                self.on_message(b"".join((*parts, part)) if parts else part)
        if ended:
            cut = self._client or self._prefix or self._missing >= 0
            self._end(Code.INTERNAL if cut else Code.OK, "it ended in the middle of a message" if cut else "")

    def received(self, size: int) -> None:
        """Return flow-control credit for ``size`` received bytes. Subclasses may delay this."""
        self.stream.consumed(size)

    def on_trailers(self, head: Head) -> None:
        if not self._client:
            self._notify_end(Code.OK, "")
            return
        status = head.headers.get(b"grpc-status", b"")
        details = unquote(head.headers.get(b"grpc-message", b"").decode(errors="replace"), errors="replace")
        number = int(status) if status.isdigit() and len(status) < 3 else Code.UNKNOWN
        self._end(Code(number) if number <= Code.UNAUTHENTICATED else Code.UNKNOWN, details)

    def on_lost(self, error: StreamLost) -> None:
        self.was_reset = not self.protocol.connection.closed
        self._notify_end(
            Code.UNAVAILABLE if error.unprocessed else _CODE_BY_RESET.get(error.code, Code.UNAVAILABLE), str(error)
        )

    def on_writable(self) -> None:
        self.protocol.wake()

    def _fail(self, code: Code, details: str) -> None:
        """End the call because the peer sent an unreadable message."""
        if not self._client:
            self.finish(code, details)
        self._end(code, details)

    def _end(self, code: Code, details: str) -> None:
        if self._client and not self.stream.closed:
            self.stream.reset(ErrorCode.NO_ERROR)  # The server needs no more requests.
        self._notify_end(code, details)

    def _notify_end(self, code: Code, details: str) -> None:
        """Call `on_end`, at most once."""
        on_end = self.on_end
        self.on_message, self.on_end = _ignore, _ignore
        on_end(code, details)


def start_call(
    protocol: Http2Protocol,
    path: str,
    authority: str,
    secure: bool = False,
    metadata: Fields = (),
    call: GrpcCall | None = None,
) -> GrpcCall:
    """Start a call as a client, optionally with a given ``call`` object. Raises CallFailed if the connection is full or
    closing.
    """
    if not protocol.connection.has_capacity:
        raise CallFailed(Code.UNAVAILABLE, "the connection accepts no more calls")
    call = call or GrpcCall(protocol)
    fields = [(b"te", b"trailers"), _CONTENT_TYPE, (b"user-agent", b"holdfast"), *metadata]
    head = request_block(b"POST", b"https" if secure else b"http", authority.encode(), path.encode(), fields)
    call.stream = protocol.connection.open(head, call)
    return call


def attach_session(session: Session, call: GrpcCall, *, has_window: bool = False) -> None:
    """Send the session's output on ``call``, as one message per loop iteration. The caller must pass received messages
    to the session. ``has_window`` says that the call has asked for reports of the peer's reads; see `ReadWindow`.
    """
    protocol, loop = call.protocol, asyncio.get_running_loop()
    gate = _Gate(session) if has_window else None

    def fill() -> None:
        if call.stream.closed:
            protocol.before_flush = tuple(each for each in protocol.before_flush if each is not fill)
        elif gate is not None and gate.hold():
            return
        while (call.writable or has_room_for_fragment()) and (flush := session.take()) is not None:
            call.send(flush)
            if gate is not None:
                gate.on_sent()
            if not session.has_outgoing:
                break

    def has_room_for_fragment() -> bool:
        """A burst of fragments leaves in one write, since the process may stall or crash right after it."""
        return session.is_inside_message and (call.stream.buffered_bytes < BURST_BYTES or not session.is_paced)

    def flush_now() -> None:
        session.expedite()
        protocol.flush()

    def beat(sent_before: int) -> None:
        if not call.stream.closed:
            if call.sent_bytes == sent_before and call.writable:
                call.send(b"")  # a SessionFlush without frames
            loop.call_later(HEARTBEAT_SECONDS, beat, call.sent_bytes)

    loop.call_later(HEARTBEAT_SECONDS, beat, -1)  # -1 ensures that no heartbeat precedes the hello.
    session.wake, session.flush_now = protocol.wake, flush_now if has_window else protocol.flush
    session.clock, session.is_paced = loop.time, True
    protocol.before_flush = (*protocol.before_flush, fill)
    protocol.wake()


class _Gate:
    """Runs a session's `ReadWindow` on the event loop's clock."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._window = ReadWindow()
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None  # It ends the wait of the pending frames.
        session.on_messages_read = self._on_report

    def hold(self) -> bool:
        """Return whether the pending frames wait. If so, the session is woken when that may have changed."""
        session = self._session
        session.is_gathering = self._window.is_full(self._loop.time()) and session.can_gather
        if session.is_gathering and self._timer is None:
            self._timer = self._loop.call_later(HOLD_SECONDS_MAX, session.expedite)
        return session.is_gathering

    def on_sent(self) -> None:
        self._window.on_sent(self._loop.time())
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_report(self, count: int) -> None:
        self._window.on_report(count, self._loop.time())
        if self._session.is_gathering:
            self._session.wake()


async def unary_call(
    protocol: Http2Protocol, path: str, authority: str, message: bytes, secure: bool = False, metadata: Fields = ()
) -> bytes:
    """Send one request and return its response. Raises CallFailed."""
    answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
    responses: list[bytes] = []

    def ended(code: Code, details: str) -> None:
        if answer.done():
            return
        if code is not Code.OK:
            answer.set_exception(CallFailed(code, details))
        elif not responses:
            answer.set_exception(CallFailed(Code.INTERNAL, "the response contains no message"))
        else:
            answer.set_result(responses[0])

    call = start_call(protocol, path, authority, secure, metadata)
    call.on_message, call.on_end = responses.append, ended
    call.stream.send(_PREFIX.pack(0, len(message)) + message, end=True)
    return await answer


def serve(
    methods: Mapping[str, Callable[[GrpcCall], None]], *, keepalive_s: float, keepalive_timeout_s: float
) -> Callable[[], Http2Protocol]:
    """Return a protocol factory for a gRPC server. ``methods`` maps each path to a function that receives a new call
    before its first message.
    """

    def make() -> Http2Protocol:
        def on_request(stream: Http2Stream, head: Head, ended: bool) -> None:
            call = stream.receiver = GrpcCall(protocol)
            call.stream = stream
            method = methods.get(head.path.decode(errors="replace"))
            if not head.headers.get(b"content-type", b"").startswith(b"application/grpc"):
                stream.send_head(response_block(415, [(b"content-type", b"text/plain")]))
                stream.send(b"this port speaks gRPC\n", end=True)
            elif method is None:
                call.finish(Code.UNIMPLEMENTED, f"there is no method {head.path.decode(errors='replace')}")
            else:
                method(call)

        protocol = Http2Protocol(on_request, SETTINGS, keepalive_s=keepalive_s, keepalive_timeout_s=keepalive_timeout_s)
        return protocol

    return make
