"""The state machine of one HTTP/2 connection (RFC 9113), without IO, for clients and servers.

::

    bytes from the peer ─▶ receive ─▶ each stream's Receiver: on_head, on_data, on_trailers, on_lost
    bytes for the peer  ◀─ take ◀──── Http2Stream: send, finish, reset      `on_outgoing` signals new output

The owner of a connection must:

1. Pass all received bytes to `receive`, send everything that `take` returns, and close the transport when `closed` is
   true and `take` has returned its last bytes.
2. Keep `writable` equal to the transport's state. While it is false, no body data is added to the output.
3. Call `Http2Stream.consumed` for body bytes once they are processed. Until then the peer may send no more than the
   stream's window. (The connection's window is replenished automatically, so no stream can block the others.)

A protocol violation by the peer never raises an exception. The stream is reset, or the connection is closed with a
GOAWAY that gives the reason, and each affected `Receiver` is notified.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable

import msgspec
from hpack.exceptions import HPACKError

import holdfast_proto.http2.frames as frames  # Not through the package, whose __init__ imports this module.
from holdfast_proto.http2.frames import (
    ACK,
    DATA,
    DEFAULT_FRAME_BYTES_MAX,
    DEFAULT_WINDOW,
    END_HEADERS,
    END_STREAM,
    HEAD,
    HEAD_BYTES,
    PADDED,
    PREFACE,
    STREAM_MAX,
    WINDOW_MAX,
    ErrorCode,
    error_name,
    frame,
    number_frame,
)
from holdfast_proto.http2.headers import DEFAULT_TABLE_BYTES, EMPTY_TABLE, Head, HeadReader

logger = logging.getLogger(__name__)

STREAMS_BEFORE_SETTINGS = 100
"""Maximum number of streams that a client opens before it has received the server's limit."""
CONTROL_FRAMES_MAX = 2_000
"""Maximum backlog of frames that cause work but carry no data: pings, settings, and resets of the peer's own streams.
Each read forgives `CONTROL_FRAMES_REFUND` of them, so only a flood reaches the limit.
"""
CONTROL_FRAMES_REFUND = 20
OUTGOING_BYTES_MAX = 1024 * 1024
"""Maximum body bytes in one `take`, so that other connections and callbacks can run in between."""
GOAWAY_TEXT_BYTES_MAX = 200
UNLIMITED = 2**63


class Settings(msgspec.Struct, frozen=True):
    """The limits that this end imposes on the peer."""

    streams_max: int = 128  # Concurrent streams of a client; RFC 9113 recommends at least 100.
    stream_window_bytes: int = 256 * 1024  # Received but unconsumed body bytes of one stream.
    connection_window_bytes: int = 16 * 1024 * 1024  # Body bytes in flight to this end, over all streams.
    frame_bytes_max: int = DEFAULT_FRAME_BYTES_MAX
    header_bytes_max: int = 64 * 1024  # The uncompressed size of all headers of a message.


DEFAULT_SETTINGS = Settings()


class StreamLost(Exception):
    """A stream ended prematurely. The message is suitable for users."""

    def __init__(self, message: str, code: int = ErrorCode.CANCEL, unprocessed: bool = False) -> None:
        super().__init__(message)
        self.code = code
        self.unprocessed = unprocessed
        """Whether the peer has certainly not processed the request, so that it is safe to send again."""


class Receiver:
    """The callbacks for the events of one stream. ``ended`` is true if the peer has finished sending."""

    __slots__ = ()

    def on_head(self, head: Head, ended: bool) -> None:
        """Handle the response headers; on clients only."""

    def on_data(self, data: bytes, ended: bool) -> None: ...

    def on_trailers(self, head: Head) -> None:
        """Handle the trailers, which end the peer's message."""

    def on_lost(self, error: StreamLost) -> None:
        """Handle the loss of the stream. Nothing more is received or sent."""

    def on_writable(self) -> None:
        """Called when the stream's send buffer has drained."""


_NULL_RECEIVER = Receiver()


class _ConnectionError(Exception):
    """A connection error in the sense of RFC 9113: a violation that ends all streams."""

    def __init__(self, code: ErrorCode, message: str) -> None:
        super().__init__(message)
        self.code = code


class Http2Stream:
    """One request and its response. Events are reported to `receiver`."""

    __slots__ = (
        "_allowance",
        "_connection",
        "_consumed",
        "_ends",
        "_expected",
        "_has_headers",
        "_peer_ended",
        "_trailers",
        "_waiting",
        "body_bytes_max",
        "buffered_bytes",
        "closed",
        "id",
        "is_queued",
        "received_bytes",
        "receiver",
        "window",
    )

    def __init__(self, connection: Connection, number: int, receiver: Receiver) -> None:
        self.id = number
        self.receiver = receiver
        self.closed = False
        """Whether the sending side is closed."""
        self.received_bytes = 0
        """The number of body bytes received so far."""
        self.body_bytes_max = UNLIMITED
        """The largest accepted body; the stream fails if more arrives."""
        self.buffered_bytes = 0
        """The body bytes that wait for flow-control credit or for the transport."""
        self.window = connection.peer_window  # The bytes that this end may still send.
        self.is_queued = False  # Whether the stream is in the connection's send queue.
        self._connection = connection
        self._waiting: deque[memoryview] = deque()
        self._ends = False  # Whether the stream ends after the buffered data.
        self._trailers = b""  # The trailers to send after the buffered data.
        self._has_headers = False  # Whether the peer's headers have arrived.
        self._peer_ended = False
        self._expected = -1  # The peer's content-length, or -1.
        self._allowance = connection.settings.stream_window_bytes  # The bytes that the peer may still send.
        self._consumed = 0  # Consumed bytes for which no WINDOW_UPDATE has been sent yet.

    # ------------------------------------------------------------ sending

    def send_head(self, block: bytes, end: bool = False) -> None:
        """Send a header block, such as one from `response_block`."""
        if not self.closed:
            self._connection.put_head(self.id, block, end)
            if end:
                self._end()

    def send(self, data: bytes, end: bool = False) -> None:
        """Send body data. On a closed stream this does nothing, because the receiver has already been notified."""
        connection, size = self._connection, len(data)
        if (
            size <= self.window
            and size <= connection.piece_bytes_max
            and size <= connection.window
            and not self._waiting
        ):
            self.window -= size
            connection.window -= size
            connection.put(HEAD.pack(size >> 8, size & 0xFF, DATA, end, self.id) + data)
            if end:
                self._end()
        elif not self.closed:
            if data or end:
                self._waiting.append(memoryview(data))
            self.buffered_bytes += size
            self._ends = self._ends or end
            connection.send_later(self)

    def finish(self, trailers: bytes) -> None:
        """End the stream with trailers, which are encoded by `fields_block`."""
        if self._waiting:
            self._trailers = trailers
        else:
            self.send_head(trailers, end=True)

    def send_piece(self) -> bool:
        """Send one frame of the buffered data. Return False if no more can be sent now."""
        connection, waiting = self._connection, self._waiting
        if not waiting:
            return False
        piece = waiting[0]
        size = len(piece)
        limit = min(self.window, connection.piece_bytes_max, connection.window)
        if size > max(limit, 0):
            if limit <= 0:
                return False
            waiting[0], piece, size = piece[limit:], piece[:limit], limit
        else:
            waiting.popleft()
        end = self._ends and not waiting
        self.window -= size
        self.buffered_bytes -= size
        connection.window -= size
        connection.put(HEAD.pack(size >> 8, size & 0xFF, DATA, end, self.id))
        connection.put(piece)
        if end:
            self._end()
        elif self._trailers and not waiting:
            self.send_head(self._trailers, end=True)
        elif not waiting:
            self.receiver.on_writable()
        return bool(waiting)

    def _end(self) -> None:
        self.closed = True
        self.window = -1  # This disables the fast path of `send` without another check.
        if self._peer_ended:
            self._connection.forget(self)

    # ------------------------------------------------------------ receiving

    def consumed(self, size: int) -> None:
        """Record that ``size`` body bytes are processed, so that the peer may send as many more."""
        self._consumed += size
        if 2 * self._consumed >= self._connection.settings.stream_window_bytes and not self._peer_ended:
            self._connection.put(number_frame(frames.WINDOW_UPDATE, self.id, self._consumed))
            self._allowance += self._consumed
            self._consumed = 0

    def take_head(self, head: Head, ended: bool) -> None:
        on_request = self._connection.on_request  # None on a client.
        if self._peer_ended:
            self.fail(ErrorCode.STREAM_CLOSED, "headers came after the end")
        elif head.problem:
            self.fail(ErrorCode.PROTOCOL_ERROR, head.problem)
        elif self._has_headers:
            if not ended or not head.is_trailer:
                self.fail(ErrorCode.PROTOCOL_ERROR, "there are headers within the body")
            elif self._take_end():
                self.receiver.on_trailers(head)
        elif not (head.is_request if on_request else head.status):
            self.fail(ErrorCode.PROTOCOL_ERROR, "required pseudo-headers are missing")
        elif on_request or head.status >= 200:  # A 1xx response is followed by another one.
            self._has_headers = True
            self._expected = head.content_length
            if ended and not self._take_end():
                return
            if on_request:
                on_request(self, head, ended)
            else:
                self.receiver.on_head(head, ended)

    def take_data(self, data: bytes, ended: bool) -> None:
        size = len(data)
        self.received_bytes += size
        self._allowance -= size
        if self._peer_ended or not self._has_headers:
            self.fail(ErrorCode.STREAM_CLOSED, "DATA arrived before the headers or after the end")
        elif self._allowance < 0:
            self.fail(ErrorCode.FLOW_CONTROL_ERROR, "more was sent than flow control allows")
        elif self.received_bytes > self.body_bytes_max:
            self.fail(ErrorCode.CANCEL, f"the body has more than {self.body_bytes_max} bytes")
        elif not size and not ended:
            self._connection.count_control()
        elif not ended or self._take_end():
            self.receiver.on_data(data, ended)

    def skip(self, size: int) -> None:
        """Account for padding, which counts towards flow control."""
        self._allowance -= size
        self.consumed(size)

    def _take_end(self) -> bool:
        """Handle the end of the peer's message. Fail the stream and return False if the body differs from
        content-length.

        A response without any body may still have that header, as for HEAD or with status 304.
        """
        if self._expected not in (-1, self.received_bytes) and (self.received_bytes or not self._connection.client):
            self.fail(
                ErrorCode.PROTOCOL_ERROR,
                f"received {self.received_bytes} bytes of a body of {self._expected} (content-length)",
            )
            return False
        self._peer_ended = True
        if self.closed:
            self._connection.forget(self)
        return True

    # ------------------------------------------------------------ ending

    def reset(self, code: int = ErrorCode.CANCEL) -> None:
        """End the stream immediately in both directions, without notifying the receiver."""
        if not (self.closed and self._peer_ended):
            self._connection.put(number_frame(frames.RST_STREAM, self.id, code))
            self._connection.resets_sent += 1
            self._abandon()

    def fail(self, code: int, message: str) -> None:
        """Reset the stream and notify the receiver."""
        self.reset(code)
        self.receiver.on_lost(StreamLost(message, code))

    def lost(self, error: StreamLost) -> None:
        """Handle a reset by the peer or the end of the connection. A response that was already complete
        remains valid."""
        answered = self._peer_ended and self._connection.client
        self._abandon()
        if not answered:
            self.receiver.on_lost(error)

    def _abandon(self) -> None:
        self.closed = self._peer_ended = True
        self.window = -1
        self._waiting.clear()
        self.buffered_bytes = 0
        self._connection.forget(self)


class Connection:
    """One end of an HTTP/2 connection; it is a server if ``on_request`` is given.

    ``on_request`` receives each new stream, its headers, and whether the request has ended. It sets the stream's
    `receiver`.
    """

    def __init__(
        self,
        on_outgoing: Callable[[], None],
        on_request: Callable[[Http2Stream, Head, bool], None] | None = None,
        settings: Settings = DEFAULT_SETTINGS,
    ) -> None:
        self.settings = settings
        self.client = on_request is None
        self.closed = False
        self.draining = False
        """Whether either side has stopped accepting new streams. The connection closes when the open ones have ended.
        """
        self.ready = False
        """Whether the peer's SETTINGS have arrived."""
        self.streams: dict[int, Http2Stream] = {}
        self.resets_sent = 0
        self.window = self.peer_window = DEFAULT_WINDOW
        # For sent frames; `piece_bytes_max` is 0 while not `writable`.
        self.piece_bytes_max = self.frame_bytes_max = DEFAULT_FRAME_BYTES_MAX
        self.on_capacity: Callable[[], None] = lambda: None
        """Called when a client may open a stream again, or never again; see `has_capacity`."""
        self._pings: deque[Callable[[], object]] = deque()  # The callbacks of unanswered pings, oldest first.
        self._on_outgoing = on_outgoing
        self.on_request = on_request
        self._streams_max = STREAMS_BEFORE_SETTINGS
        self._next_id = 1  # The id of a client's next stream.
        self._peer_last_id = 0
        self._out: list[bytes | memoryview] = []
        self._woken = False  # Whether `on_outgoing` was called since the last `take`.
        self._send_queue: deque[Http2Stream] = deque()  # Streams that have buffered data and may have stream credit.
        self._parts: list[bytes] = []  # The received parts of an incomplete frame.
        self._missing = 0
        # The stream of a partly received DATA frame. Such frames are delivered in pieces, not reassembled.
        self._data_of = 0
        self._data_left = 0
        self._data_ends = False
        self._preface_due = not self.client
        self._heads = HeadReader(settings.header_bytes_max)
        self._table_bytes = DEFAULT_TABLE_BYTES  # size of our (unused) HPACK table, as the peer's decoder has it
        self._table_update_due = False  # the next header block must start with a size update
        self._block = b""  # A header block that a CONTINUATION frame will extend.
        self._block_of = 0  # The stream of `_block`, or 0.
        self._block_ends = False
        self._uncredited = 0  # Body bytes received since the connection's last WINDOW_UPDATE.
        self._controls = 0  # see CONTROL_FRAMES_MAX
        if self.client:
            self.put(PREFACE)
        ours = {
            frames.HEADER_TABLE_SIZE: 0,
            frames.INITIAL_WINDOW_SIZE: settings.stream_window_bytes,
            frames.MAX_FRAME_SIZE: settings.frame_bytes_max,
            frames.MAX_HEADER_LIST_SIZE: settings.header_bytes_max,
        }
        if self.client:
            ours[frames.ENABLE_PUSH] = 0
        else:
            ours[frames.MAX_CONCURRENT_STREAMS] = settings.streams_max
        self.put(frames.settings_frame(ours))
        if settings.connection_window_bytes > DEFAULT_WINDOW:
            self.put(number_frame(frames.WINDOW_UPDATE, 0, settings.connection_window_bytes - DEFAULT_WINDOW))

    # ------------------------------------------------------------ for the owner

    @property
    def is_inside_data(self) -> bool:
        """Whether the bytes received so far end inside the payload of a DATA frame."""
        return self._data_left > 0

    @property
    def is_inside_frame(self) -> bool:
        """Whether the bytes received so far end inside a frame or a header block, which holds up all streams."""
        return bool(self._data_left or self._missing or self._block_of)

    @property
    def has_capacity(self) -> bool:
        """Whether a client may open a stream now."""
        return self.client and not self.draining and not self.closed and len(self.streams) < self._streams_max

    def open(self, head: bytes, receiver: Receiver, end: bool = False) -> Http2Stream:
        """Start a request with a header block from `request_block`."""
        assert self.has_capacity, "the caller checks has_capacity first"
        stream = self.streams[self._next_id] = Http2Stream(self, self._next_id, receiver)
        self._next_id += 2
        self.draining = self._next_id > STREAM_MAX
        stream.send_head(head, end)
        return stream

    @property
    def writable(self) -> bool:
        return self.piece_bytes_max > 0

    @writable.setter
    def writable(self, writable: bool) -> None:
        self.piece_bytes_max = self.frame_bytes_max if writable else 0
        self._wake_if_sendable()

    def take(self) -> list[bytes | memoryview]:
        """Return the bytes to send now."""
        queue, left = self._send_queue, OUTGOING_BYTES_MAX
        while queue and left > 0 and self.piece_bytes_max and self.window > 0:
            stream = queue.popleft()
            left -= self.frame_bytes_max
            if stream.send_piece():
                queue.append(stream)
            else:
                stream.is_queued = False
        out, self._out = self._out, []
        self._woken = False
        self._wake_if_sendable()
        return out

    def ping(self, on_pong: Callable[[], object] = lambda: None) -> None:
        """Send a PING, and call ``on_pong`` when the peer has answered it."""
        self._pings.append(on_pong)
        self.put(frame(frames.PING, 0, 0, b"holdfast"))

    def leave(self) -> None:
        """Shut down gracefully: send GOAWAY, and close when the open streams have ended."""
        if not self.draining and not self.closed:
            self.put(_goaway(self._peer_last_id, ErrorCode.NO_ERROR, ""))
            self.draining = True
            self._close_if_idle()

    def close(self, message: str, code: int = ErrorCode.NO_ERROR) -> None:
        """Close the connection and fail all its streams. Call it also when the transport is lost."""
        if self.closed:
            return
        self.put(_goaway(self._peer_last_id, code, message))
        self.closed = True
        for stream in list(self.streams.values()):
            stream.lost(StreamLost(message, code))
        self.on_capacity()

    # ------------------------------------------------------------ for streams

    def put(self, data: bytes | memoryview) -> None:
        self._out.append(data)
        if not self._woken:
            self._woken = True
            self._on_outgoing()

    def put_head(self, number: int, block: bytes, end: bool) -> None:
        if self._table_update_due:
            block, self._table_update_due = EMPTY_TABLE + block, False
        size, kind = self.frame_bytes_max, frames.HEADERS
        flags = END_STREAM if end else 0
        while len(block) > size:
            self.put(frame(kind, flags, number, block[:size]))
            block, kind, flags = block[size:], frames.CONTINUATION, 0
        self.put(frame(kind, flags | END_HEADERS, number, block))

    def send_later(self, stream: Http2Stream) -> None:
        if not stream.is_queued:
            stream.is_queued = True
            self._send_queue.append(stream)
        self._wake_if_sendable()

    def _wake_if_sendable(self) -> None:
        if self._send_queue and not self._woken and self.piece_bytes_max and self.window > 0:
            self._woken = True
            self._on_outgoing()

    def forget(self, stream: Http2Stream) -> None:
        was_full = len(self.streams) >= self._streams_max
        if self.streams.pop(stream.id, None) is not None:
            self._close_if_idle()
            if was_full and self.client:
                self.on_capacity()

    def _close_if_idle(self) -> None:
        if self.draining and not self.streams and not self.closed:
            self.closed = True
            self.put(b"")  # Wake the owner, so that it notices `closed`.

    # ------------------------------------------------------------ frames

    def receive(self, data: bytes) -> None:
        position = 0
        if self._data_left:
            position = min(self._data_left, len(data))
            self._data_left -= position
            part = data if position == len(data) else data[:position]
            self._take_data(self._data_of, part, self._data_ends and not self._data_left)
            if position == len(data):
                return
        elif self._missing:
            self._parts.append(data)
            self._missing -= len(data)
            if self._missing > 0:
                return
            data = b"".join(self._parts)
            self._parts.clear()
            self._missing = 0
        if self._controls and self.piece_bytes_max:  # A peer that does not read our replies is not forgiven.
            self._controls = max(0, self._controls - CONTROL_FRAMES_REFUND)
        try:
            self._read(data, position)
        except _ConnectionError as error:
            self.close(str(error), error.code)
        except HPACKError as error:
            self.close(f"headers that can't be read: {error}", ErrorCode.COMPRESSION_ERROR)

    def _read(self, data: bytes, position: int) -> None:
        size = len(data)
        if self._preface_due:
            if not PREFACE.startswith(data[: len(PREFACE)]):
                raise _ConnectionError(ErrorCode.PROTOCOL_ERROR, "the HTTP/2 connection preface is missing")
            if size < len(PREFACE):
                self._wait(data, len(PREFACE) - size)
                return
            self._preface_due, position = False, len(PREFACE)
        frame_bytes_max = self.settings.frame_bytes_max
        while size - position >= HEAD_BYTES and not self.closed:
            high, low, kind, flags, number = HEAD.unpack_from(data, position)
            if not self.ready and kind != frames.SETTINGS:
                code = ErrorCode.HTTP_1_1_REQUIRED if self.client else ErrorCode.PROTOCOL_ERROR
                raise _ConnectionError(code, "the peer does not speak HTTP/2")
            length = high << 8 | low
            if length > frame_bytes_max:
                raise _ConnectionError(
                    ErrorCode.FRAME_SIZE_ERROR, f"a frame of {length} bytes, the limit is {frame_bytes_max}"
                )
            start = position + HEAD_BYTES
            end = start + length
            number &= STREAM_MAX
            if kind == DATA and not flags & PADDED and not self._block_of:
                if end > size:
                    if start == size:
                        break
                    self._data_of, self._data_left, self._data_ends = number, end - size, flags & END_STREAM != 0
                self._uncredited += length
                position = min(end, size)
                self._take_data(number, data[start:end], flags & END_STREAM != 0 and end <= size)
            elif end > size:
                break
            else:
                position = end
                self._take(kind, flags, number, data[start:end])
        if 2 * self._uncredited >= self.settings.connection_window_bytes:
            self.put(number_frame(frames.WINDOW_UPDATE, 0, self._uncredited))
            self._uncredited = 0
        if position < size and not self.closed:
            rest = size - position
            self._wait(data[position:], HEAD_BYTES - rest if rest < HEAD_BYTES else end - size)

    def _wait(self, part: bytes, missing: int) -> None:
        self._parts.append(part)
        self._missing = missing

    def _take_data(self, number: int, data: bytes, ended: bool) -> None:
        stream = self.streams.get(number)
        if stream is None:
            self._check_known(number)
            return
        try:
            stream.take_data(data, ended)
        except _ConnectionError:
            raise
        except Exception:  # A bug in one stream's receiver must not affect the frames of other streams.
            logger.exception("reading stream %d failed", number)
            stream.fail(ErrorCode.INTERNAL_ERROR, "reading it failed")

    def _take(self, kind: int, flags: int, number: int, body: bytes) -> None:
        stream = self.streams.get(number)
        if self._block_of and (kind != frames.CONTINUATION or number != self._block_of):
            raise _ConnectionError(ErrorCode.PROTOCOL_ERROR, "headers are not complete")
        match kind:
            case frames.DATA:
                self._uncredited += len(body)
                plain = _unpadded(flags, body)
                if stream is not None:
                    stream.skip(len(body) - len(plain))
                self._take_data(number, plain, flags & END_STREAM != 0)
            case frames.HEADERS:
                body = _unpadded(flags, body)
                if flags & frames.PRIORITIZED:
                    self._check_size(body[:5], 5)
                self._headers(number, flags, body[5:] if flags & frames.PRIORITIZED else body)
            case frames.CONTINUATION:
                if not self._block_of:
                    raise _ConnectionError(ErrorCode.PROTOCOL_ERROR, "CONTINUATION without HEADERS")
                self.count_control()
                self._headers(number, flags, body)
            case frames.RST_STREAM:
                self._check_size(body, 4)
                self._check_known(number)
                if not self.client:
                    self.count_control()
                if stream is not None:
                    code = int.from_bytes(body, "big")
                    unprocessed = code == ErrorCode.REFUSED_STREAM
                    stream.lost(StreamLost(f"the peer ended the stream: {error_name(code)}", code, unprocessed))
            case frames.SETTINGS:
                self.count_control()
                self._take_settings(flags, number, body)
            case frames.PING:
                self._check_size(body, 8)
                self._check_connection(number)
                if not flags & ACK:
                    self.count_control()
                    self.put(frame(frames.PING, ACK, 0, body))
                elif self._pings:
                    self._pings.popleft()()
            case frames.GOAWAY:
                self._check_connection(number)
                self._take_goaway(body)
            case frames.WINDOW_UPDATE:
                self._check_size(body, 4)
                self._take_credit(number, stream, int.from_bytes(body, "big") & WINDOW_MAX)
            case frames.PUSH_PROMISE:
                raise _ConnectionError(ErrorCode.PROTOCOL_ERROR, "PUSH_PROMISE is not allowed")
            case frames.PRIORITY:  # deprecated, but its form is still checked
                if not number:
                    raise _ConnectionError(ErrorCode.PROTOCOL_ERROR, "PRIORITY came on stream 0")
                self._check_size(body, 5)
                self.count_control()
            case _:  # an extension
                self.count_control()

    def _headers(self, number: int, flags: int, part: bytes) -> None:
        if not self._block_of:
            self._block_ends = flags & END_STREAM != 0
        block, self._block = self._block + part, b""
        if len(block) > self.settings.header_bytes_max:
            raise _ConnectionError(
                ErrorCode.ENHANCE_YOUR_CALM, f"the headers have more than {self.settings.header_bytes_max} bytes"
            )
        if not flags & END_HEADERS:
            self._block, self._block_of = block, number
            return
        self._block_of = 0
        head = self._heads.read(block)  # Always decode, because a block may change the table for later ones.
        stream = self.streams.get(number)
        if stream is None and not self.client and number > self._peer_last_id:
            self._accept_stream(number, head)
        elif stream is None and not self.client and not head.is_trailer:  # trailers may have crossed our reset
            problem = f"a new stream must have an id above {self._peer_last_id}, got {number}"
            raise _ConnectionError(ErrorCode.PROTOCOL_ERROR, problem)
        elif stream is None:
            self._check_known(number)
        else:
            self._take_head(stream, head)

    def _take_head(self, stream: Http2Stream, head: Head) -> None:
        try:
            stream.take_head(head, self._block_ends)
        except Exception:  # A bug in one stream's receiver must not affect other streams.
            logger.exception("reading stream %d failed", stream.id)
            stream.fail(ErrorCode.INTERNAL_ERROR, "reading it failed")

    def _accept_stream(self, number: int, head: Head) -> None:
        if not number & 1:
            raise _ConnectionError(ErrorCode.PROTOCOL_ERROR, f"a client can't open stream {number}")
        if self.draining:
            return  # Our GOAWAY has already marked this stream as unprocessed.
        self._peer_last_id = number
        if len(self.streams) >= self.settings.streams_max:
            self.count_control()
            self.put(number_frame(frames.RST_STREAM, number, ErrorCode.REFUSED_STREAM))
            return
        stream = self.streams[number] = Http2Stream(self, number, _NULL_RECEIVER)
        self._take_head(stream, head)

    def _take_settings(self, flags: int, number: int, body: bytes) -> None:
        self._check_connection(number)
        if flags & ACK:
            self._check_size(body, 0)
            return
        if len(body) % frames.SETTING.size:
            raise _ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "settings are not complete")
        if not self.ready:
            self._streams_max = STREAM_MAX  # Unlimited, unless a setting below limits it.
        for code, value in frames.SETTING.iter_unpack(body):
            if code == frames.INITIAL_WINDOW_SIZE:
                if value > WINDOW_MAX:
                    raise _ConnectionError(ErrorCode.FLOW_CONTROL_ERROR, f"a window of {value} bytes")
                change, self.peer_window = value - self.peer_window, value
                for stream in self.streams.values():
                    self._grant(stream, change)
            elif code == frames.MAX_FRAME_SIZE:
                if not DEFAULT_FRAME_BYTES_MAX <= value <= frames.FRAME_BYTES_LIMIT:
                    raise _ConnectionError(ErrorCode.PROTOCOL_ERROR, f"frames of at most {value} bytes")
                self.frame_bytes_max = value
                self.piece_bytes_max = value if self.piece_bytes_max else 0
            elif code == frames.MAX_CONCURRENT_STREAMS:
                self._streams_max = value
            elif code == frames.HEADER_TABLE_SIZE and value < self._table_bytes:
                self._table_bytes, self._table_update_due = 0, True  # RFC 9113, section 4.3.1
            elif code == frames.ENABLE_PUSH and value > 1:
                raise _ConnectionError(ErrorCode.PROTOCOL_ERROR, f"ENABLE_PUSH must be 0 or 1, got {value}")
        self.ready = True
        self.put(frame(frames.SETTINGS, ACK, 0))
        self.on_capacity()

    def _take_credit(self, number: int, stream: Http2Stream | None, size: int) -> None:
        if number == 0:
            self.window += size
            if not size or self.window > WINDOW_MAX:
                raise _ConnectionError(ErrorCode.FLOW_CONTROL_ERROR, f"credit of {size} bytes for the connection")
            self._wake_if_sendable()
        elif stream is None:
            self._check_known(number)
        elif not size or stream.window + size > WINDOW_MAX:
            stream.fail(ErrorCode.FLOW_CONTROL_ERROR, f"the peer gave credit of {size} bytes")
        else:
            self._grant(stream, size)

    def _grant(self, stream: Http2Stream, size: int) -> None:
        if not stream.closed:
            stream.window += size
            if stream.buffered_bytes:
                self.send_later(stream)

    def _take_goaway(self, body: bytes) -> None:
        if len(body) < 8:
            raise _ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "GOAWAY is not complete")
        last, code = int.from_bytes(body[:4], "big") & STREAM_MAX, int.from_bytes(body[4:8], "big")
        debug_text = "".join(c for c in body[8 : 8 + GOAWAY_TEXT_BYTES_MAX].decode(errors="replace") if c.isprintable())
        message = f"the peer takes no more requests: {error_name(code)} {debug_text}".rstrip()
        self.draining = True
        if self.client:
            for stream in [stream for number, stream in self.streams.items() if number > last]:
                stream.lost(StreamLost(message, code, unprocessed=True))
        self._close_if_idle()
        self.on_capacity()

    # ------------------------------------------------------------ rules

    def count_control(self) -> None:
        self._controls += 1
        if self._controls > CONTROL_FRAMES_MAX:
            raise _ConnectionError(ErrorCode.ENHANCE_YOUR_CALM, "too many frames that carry no data")

    def _check_known(self, number: int) -> None:
        """Raise unless the stream was open once, in which case its frames were merely in flight when it closed."""
        last = self._next_id - 2 if self.client else self._peer_last_id
        if not number & 1 or (number > last and not self.draining):
            raise _ConnectionError(ErrorCode.PROTOCOL_ERROR, f"stream {number} was never opened")

    @staticmethod
    def _check_connection(number: int) -> None:
        if number:
            raise _ConnectionError(ErrorCode.PROTOCOL_ERROR, "a connection-level frame arrived on a stream")

    @staticmethod
    def _check_size(body: bytes, size: int) -> None:
        if len(body) != size:
            raise _ConnectionError(ErrorCode.FRAME_SIZE_ERROR, f"expected a payload of {size} bytes, got {len(body)}")


def _unpadded(flags: int, body: bytes) -> bytes:
    if not flags & PADDED:
        return body
    if not body or body[0] >= len(body):
        raise _ConnectionError(ErrorCode.PROTOCOL_ERROR, "the padding is longer than the frame")
    return body[1 : len(body) - body[0]]


def _goaway(last: int, code: int, message: str) -> bytes:
    return frame(
        frames.GOAWAY,
        0,
        0,
        last.to_bytes(4, "big") + code.to_bytes(4, "big") + message.encode()[:GOAWAY_TEXT_BYTES_MAX],
    )
