"""One HTTP/2 connection (RFC 9113) without IO: either end of it.

::

    bytes from the peer ─▶ receive ─▶ each stream's Receiver: on_head, on_data, on_trailers, on_lost
    bytes for the peer  ◀─ take ◀──── Stream: send, finish, reset      `on_outgoing` says that there are some again

What its user has to do:

1. Hand all that comes to `receive`, send all that `take` gives, and close the transport when `closed` is true and
   `take` gave its last.
2. Set `writable` to what the transport says: while it is false nothing of any body is added to what is to be sent.
3. Call `Http2Stream.consumed` for the bytes of a body once processed. Until then the peer may send no more than the
   stream's window. (The window of the connection as a whole opens by itself: no stream can hold up the others.)

A peer that breaks a rule never raises anything here: its stream is reset, or the connection says why and is closed, and
each `Receiver` that is concerned is told.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable

import msgspec
from hpack.exceptions import HPACKError

import holdfast_proto.http2.frames as frames  # not by way of the package, which gathers all names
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
"""A client opens no more before it was told how many it may."""
CONTROL_FRAMES_MAX = 2_000
"""That a peer may have sent beyond CONTROL_FRAMES_FORGIVEN with each piece of data received: pings, settings, resets of
what it began. They make work and carry nothing, so only a flood gets there."""
CONTROL_FRAMES_FORGIVEN = 20
OUTGOING_BYTES_MAX = 1024 * 1024
"""Of bodies, in one go: the others and the event loop get their turn in between."""
GOAWAY_TEXT_BYTES_MAX = 200
UNLIMITED = 2**63


class Settings(msgspec.Struct, frozen=True):
    """What we impose on the peer."""

    streams_max: int = 128  # that a client may have open; RFC 9113 wants at least 100
    stream_window_bytes: int = 256 * 1024  # of a body, received and not consumed
    connection_window_bytes: int = 16 * 1024 * 1024  # on their way to us
    frame_bytes_max: int = DEFAULT_FRAME_BYTES_MAX
    header_bytes_max: int = 64 * 1024  # of all headers of a message, uncompressed


DEFAULT_SETTINGS = Settings()


class StreamLost(Exception):
    """A stream is over before its end. The message is for people."""

    def __init__(self, message: str, code: int = ErrorCode.CANCEL, unprocessed: bool = False) -> None:
        super().__init__(message)
        self.code = code
        self.unprocessed = unprocessed
        """The peer did nothing with the request: it may be sent again, whatever it does."""


class Receiver:
    """Who hears what comes on a stream. `ended`: the peer says no more."""

    __slots__ = ()

    def on_head(self, head: Head, ended: bool) -> None:
        """A client's: the head of the answer."""

    def on_data(self, data: bytes, ended: bool) -> None: ...

    def on_trailers(self, head: Head) -> None:
        """The peer says no more."""

    def on_lost(self, error: StreamLost) -> None:
        """Nothing more will come, and nothing more is sent."""

    def on_writable(self) -> None:
        """All that was sent has left, after some of it had to wait."""


_NOBODY = Receiver()


class _ConnectionError(Exception):
    """The peer broke a rule that concerns all streams."""

    def __init__(self, code: ErrorCode, message: str) -> None:
        super().__init__(message)
        self.code = code


class Http2Stream:
    """One request with its answer. `receiver` is its user."""

    __slots__ = (
        "_allowance",
        "_connection",
        "_due",
        "_ends",
        "_expected",
        "_headed",
        "_peer_ended",
        "_trailers",
        "_waiting",
        "body_bytes_max",
        "buffered_bytes",
        "closed",
        "id",
        "in_line",
        "received_bytes",
        "receiver",
        "window",
    )

    def __init__(self, connection: Connection, number: int, receiver: Receiver) -> None:
        self.id = number
        self.receiver = receiver
        self.closed = False
        """Nothing can be sent on it any more."""
        self.received_bytes = 0
        """Of the body."""
        self.body_bytes_max = UNLIMITED
        """The stream is lost when more comes."""
        self.buffered_bytes = 0
        """That wait until the peer, or the network, takes more."""
        self.window = connection.peer_window  # bytes that we may send
        self.in_line = False  # among the streams that wait for the connection
        self._connection = connection
        self._waiting: deque[memoryview] = deque()
        self._ends = False  # behind what waits there is nothing more
        self._trailers = b""  # but for these
        self._headed = False  # the head of what the peer says is there
        self._peer_ended = False
        self._expected = -1  # bytes of the body, as announced
        self._allowance = connection.settings.stream_window_bytes  # bytes that the peer may send
        self._due = 0  # bytes that it may send beyond those, and was not told yet

    # ------------------------------------------------------------ sending

    def send_head(self, block: bytes, end: bool = False) -> None:
        """A server's answer begins with it, see `response_block`."""
        if not self.closed:
            self._connection.put_head(self.id, block, end)
            if end:
                self._end()

    def send(self, data: bytes, end: bool = False) -> None:
        """More of the body. Does nothing when the stream is closed, which its user was told."""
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
        """End with these fields, see `fields_block`."""
        if self._waiting:
            self._trailers = trailers
        else:
            self.send_head(trailers, end=True)

    def send_piece(self) -> bool:
        """Of what waits. False: no more of it can go now."""
        connection, waiting = self._connection, self._waiting
        if not waiting:
            return False
        piece = waiting[0]
        size = len(piece)
        room = min(self.window, connection.piece_bytes_max, connection.window)
        if size > max(room, 0):
            if room <= 0:
                return False
            waiting[0], piece, size = piece[room:], piece[:room], room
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
        self.window = -1  # `send` needs to look at nothing else
        if self._peer_ended:
            self._connection.forget(self)

    # ------------------------------------------------------------ receiving

    def consumed(self, size: int) -> None:
        """So many bytes of the body are dealt with: the peer may send as many more."""
        self._due += size
        if 2 * self._due >= self._connection.settings.stream_window_bytes and not self._peer_ended:
            self._connection.put(number_frame(frames.WINDOW_UPDATE, self.id, self._due))
            self._allowance += self._due
            self._due = 0

    def take_head(self, head: Head, ended: bool) -> None:
        on_request = self._connection.on_request  # None: this is a client
        if self._peer_ended:
            self.fail(ErrorCode.STREAM_CLOSED, "headers came after the end")
        elif head.problem:
            self.fail(ErrorCode.PROTOCOL_ERROR, head.problem)
        elif self._headed:
            if not ended or not head.is_trailer:
                self.fail(ErrorCode.PROTOCOL_ERROR, "there are headers within the body")
            elif self._take_end():
                self.receiver.on_trailers(head)
        elif not (head.is_request if on_request else head.status):
            self.fail(ErrorCode.PROTOCOL_ERROR, "the headers lack what begins a message")
        elif on_request or head.status >= 200:  # below that another one follows
            self._headed = True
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
        if self._peer_ended or not self._headed:
            self.fail(ErrorCode.STREAM_CLOSED, "there is a body where none can be")
        elif self._allowance < 0:
            self.fail(ErrorCode.FLOW_CONTROL_ERROR, "more was sent than flow control allows")
        elif self.received_bytes > self.body_bytes_max:
            self.fail(ErrorCode.CANCEL, f"the body has more than {self.body_bytes_max} bytes")
        elif not size and not ended:
            self._connection.count_control()
        elif not ended or self._take_end():
            self.receiver.on_data(data, ended)

    def skip(self, size: int) -> None:
        """Padding, which counts as if it were something."""
        self._allowance -= size
        self.consumed(size)

    def _take_end(self) -> bool:
        """Whether all is there that was announced. An answer without any body may announce one: to HEAD, or 304."""
        if self._expected not in (-1, self.received_bytes) and (self.received_bytes or not self._connection.client):
            self.fail(
                ErrorCode.PROTOCOL_ERROR,
                f"{self.received_bytes} bytes came of a body of {self._expected} (content-length)",
            )
            return False
        self._peer_ended = True
        if self.closed:
            self._connection.forget(self)
        return True

    # ------------------------------------------------------------ ending

    def reset(self, code: int = ErrorCode.CANCEL) -> None:
        """End it at once, both ways. The receiver hears nothing more."""
        if not (self.closed and self._peer_ended):
            self._connection.put(number_frame(frames.RST_STREAM, self.id, code))
            self._abandon()

    def fail(self, code: int, message: str) -> None:
        """`reset`, and say so to the receiver."""
        self.reset(code)
        self.receiver.on_lost(StreamLost(message, code))

    def lost(self, error: StreamLost) -> None:
        """The peer has ended it, or the connection is over. An answer that was complete by then stays one."""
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
    """See the module. ``on_request`` makes it a server's: it is handed each new stream with its head, and whether that
    is all of the request, and sets the stream's `receiver`."""

    def __init__(
        self,
        on_outgoing: Callable[[], None],
        on_request: Callable[[Http2Stream, Head, bool], None] | None = None,
        settings: Settings = DEFAULT_SETTINGS,
    ) -> None:
        self.settings = settings
        self.client = on_request is None
        self.closed = False
        self.leaving = False
        """One side takes no new streams: when those there are have ended, the connection is closed."""
        self.ready = False
        """The peer has said what it imposes on us."""
        self.streams: dict[int, Http2Stream] = {}
        self.window = self.peer_window = DEFAULT_WINDOW
        self.piece_bytes_max = self.frame_bytes_max = DEFAULT_FRAME_BYTES_MAX  # of what we send; 0 while not `writable`
        self.on_room: Callable[[], None] = lambda: None
        """A client may open a stream again, or never again: see `has_room`."""
        self.on_pong: Callable[[], None] = lambda: None
        self._on_outgoing = on_outgoing
        self.on_request = on_request
        self._streams_max = STREAMS_BEFORE_SETTINGS
        self._next_id = 1  # of a client's streams
        self._peer_last_id = 0
        self._out: list[bytes | memoryview] = []
        self._woken = False  # `on_outgoing` was called since the last `take`
        self._line: deque[Http2Stream] = deque()  # streams with something to send, as far as they themselves go
        self._parts: list[bytes] = []  # of a frame that is not complete
        self._missing = 0
        self._data_of = 0  # a stream of whose DATA frame this is missing: large ones are not put together here
        self._data_left = 0
        self._data_ends = False
        self._preface_due = not self.client
        self._heads = HeadReader(settings.header_bytes_max)
        self._table_bytes = DEFAULT_TABLE_BYTES  # size of our (unused) HPACK table, as the peer's decoder has it
        self._table_update_due = False  # the next header block must start with a size update
        self._block = b""  # headers that go on in a frames.CONTINUATION
        self._block_of = 0  # their stream, 0: there are none
        self._block_ends = False
        self._uncredited = 0  # bytes of bodies since the peer was given credit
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

    # ------------------------------------------------------------ for its user

    @property
    def has_room(self) -> bool:
        """Whether a client may open a stream now."""
        return self.client and not self.leaving and not self.closed and len(self.streams) < self._streams_max

    def open(self, head: bytes, receiver: Receiver, end: bool = False) -> Http2Stream:
        """Begin a request, see `request_block`."""
        assert self.has_room, "look at has_room before"
        stream = self.streams[self._next_id] = Http2Stream(self, self._next_id, receiver)
        self._next_id += 2
        self.leaving = self._next_id > STREAM_MAX
        stream.send_head(head, end)
        return stream

    @property
    def writable(self) -> bool:
        return self.piece_bytes_max > 0

    @writable.setter
    def writable(self, writable: bool) -> None:
        self.piece_bytes_max = self.frame_bytes_max if writable else 0
        self._go_on()

    def take(self) -> list[bytes | memoryview]:
        """What is to be sent now."""
        line, left = self._line, OUTGOING_BYTES_MAX
        while line and left > 0 and self.piece_bytes_max and self.window > 0:
            stream = line.popleft()
            left -= self.frame_bytes_max
            if stream.send_piece():
                line.append(stream)
            else:
                stream.in_line = False
        out, self._out = self._out, []
        self._woken = False
        self._go_on()
        return out

    def ping(self) -> None:
        """`on_pong` is called when the peer has answered."""
        self.put(frame(frames.PING, 0, 0, b"holdfast"))

    def leave(self) -> None:
        """Begin no more streams, and close when there is none."""
        if not self.leaving and not self.closed:
            self.put(_goaway(self._peer_last_id, ErrorCode.NO_ERROR, ""))
            self.leaving = True
            self._close_if_idle()

    def close(self, message: str, code: int = ErrorCode.NO_ERROR) -> None:
        """End all streams. Call it also when the transport is gone."""
        if self.closed:
            return
        self.put(_goaway(self._peer_last_id, code, message))
        self.closed = True
        for stream in list(self.streams.values()):
            stream.lost(StreamLost(message, code))
        self.on_room()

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
        if not stream.in_line:
            stream.in_line = True
            self._line.append(stream)
        self._go_on()

    def _go_on(self) -> None:
        if self._line and not self._woken and self.piece_bytes_max and self.window > 0:
            self._woken = True
            self._on_outgoing()

    def forget(self, stream: Http2Stream) -> None:
        was_full = len(self.streams) >= self._streams_max
        if self.streams.pop(stream.id, None) is not None:
            self._close_if_idle()
            if was_full and self.client:
                self.on_room()

    def _close_if_idle(self) -> None:
        if self.leaving and not self.streams and not self.closed:
            self.closed = True
            self.put(b"")  # so that its user looks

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
        if self._controls and self.piece_bytes_max:  # a peer that reads no answers is forgiven nothing
            self._controls = max(0, self._controls - CONTROL_FRAMES_FORGIVEN)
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
                raise _ConnectionError(ErrorCode.PROTOCOL_ERROR, "this is not how HTTP/2 begins")
            if size < len(PREFACE):
                self._wait(data, len(PREFACE) - size)
                return
            self._preface_due, position = False, len(PREFACE)
        frame_bytes_max = self.settings.frame_bytes_max
        while size - position >= HEAD_BYTES and not self.closed:
            high, low, kind, flags, number = HEAD.unpack_from(data, position)
            if not self.ready and kind != frames.SETTINGS:
                raise _ConnectionError(ErrorCode.PROTOCOL_ERROR, "what answers does not speak HTTP/2")
            length = high << 8 | low
            if length > frame_bytes_max:
                raise _ConnectionError(
                    ErrorCode.FRAME_SIZE_ERROR, f"a frame of {length} bytes, allowed are {frame_bytes_max}"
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
        except Exception:  # a mistake of one stream's user: what follows belongs to others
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
                    raise _ConnectionError(ErrorCode.PROTOCOL_ERROR, "headers go on that never began")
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
                if flags & ACK:
                    self.on_pong()
                else:
                    self.count_control()
                    self.put(frame(frames.PING, ACK, 0, body))
            case frames.GOAWAY:
                self._check_connection(number)
                self._take_goaway(body)
            case frames.WINDOW_UPDATE:
                self._check_size(body, 4)
                self._take_credit(number, stream, int.from_bytes(body, "big") & WINDOW_MAX)
            case frames.PUSH_PROMISE:
                raise _ConnectionError(ErrorCode.PROTOCOL_ERROR, "nobody wants a push")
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
        head = self._heads.read(block)  # always, as it may change what later ones mean
        stream = self.streams.get(number)
        if stream is None and not self.client and number > self._peer_last_id:
            self._begin(number, head)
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
        except Exception:  # as with data
            logger.exception("reading stream %d failed", stream.id)
            stream.fail(ErrorCode.INTERNAL_ERROR, "reading it failed")

    def _begin(self, number: int, head: Head) -> None:
        if not number & 1:
            raise _ConnectionError(ErrorCode.PROTOCOL_ERROR, f"a client can't open stream {number}")
        if self.leaving:
            return  # the peer is told that nothing is done with it
        self._peer_last_id = number
        if len(self.streams) >= self.settings.streams_max:
            self.count_control()
            self.put(number_frame(frames.RST_STREAM, number, ErrorCode.REFUSED_STREAM))
            return
        stream = self.streams[number] = Http2Stream(self, number, _NOBODY)
        self._take_head(stream, head)

    def _take_settings(self, flags: int, number: int, body: bytes) -> None:
        self._check_connection(number)
        if flags & ACK:
            self._check_size(body, 0)
            return
        if len(body) % frames.SETTING.size:
            raise _ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "settings are not complete")
        if not self.ready:
            self._streams_max = STREAM_MAX  # unless it says otherwise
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
        self.on_room()

    def _take_credit(self, number: int, stream: Http2Stream | None, size: int) -> None:
        if number == 0:
            self.window += size
            if not size or self.window > WINDOW_MAX:
                raise _ConnectionError(ErrorCode.FLOW_CONTROL_ERROR, f"credit of {size} bytes for the connection")
            self._go_on()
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
        words = "".join(c for c in body[8 : 8 + GOAWAY_TEXT_BYTES_MAX].decode(errors="replace") if c.isprintable())
        message = f"the peer takes no more requests: {error_name(code)} {words}".rstrip()
        self.leaving = True
        if self.client:
            for stream in [stream for number, stream in self.streams.items() if number > last]:
                stream.lost(StreamLost(message, code, unprocessed=True))
        self._close_if_idle()
        self.on_room()

    # ------------------------------------------------------------ rules

    def count_control(self) -> None:
        self._controls += 1
        if self._controls > CONTROL_FRAMES_MAX:
            raise _ConnectionError(ErrorCode.ENHANCE_YOUR_CALM, "too many frames that carry nothing")

    def _check_known(self, number: int) -> None:
        """It was open once: what comes for it was under way."""
        last = self._next_id - 2 if self.client else self._peer_last_id
        if not number & 1 or (number > last and not self.leaving):
            raise _ConnectionError(ErrorCode.PROTOCOL_ERROR, f"stream {number} was never opened")

    @staticmethod
    def _check_connection(number: int) -> None:
        if number:
            raise _ConnectionError(ErrorCode.PROTOCOL_ERROR, "what is said to the connection came on a stream")

    @staticmethod
    def _check_size(body: bytes, size: int) -> None:
        if len(body) != size:
            raise _ConnectionError(ErrorCode.FRAME_SIZE_ERROR, f"{len(body)} bytes where there must be {size}")


def _unpadded(flags: int, body: bytes) -> bytes:
    if not flags & PADDED:
        return body
    if not body or body[0] >= len(body):
        raise _ConnectionError(ErrorCode.PROTOCOL_ERROR, "there is more padding than frame")
    return body[1 : len(body) - body[0]]


def _goaway(last: int, code: int, message: str) -> bytes:
    return frame(
        frames.GOAWAY,
        0,
        0,
        last.to_bytes(4, "big") + code.to_bytes(4, "big") + message.encode()[:GOAWAY_TEXT_BYTES_MAX],
    )
