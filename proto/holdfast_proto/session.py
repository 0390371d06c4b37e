"""A session between a node and a process that runs handlers: many streams over one, with credit in both directions.

::

    a stream's user ── Stream.send ──▶ [backlog, while credit lacks] ──▶ take() ──▶ one SessionFlush per turn
    a stream's user ◀─ received ─ by stream id ◀──────────────────── receive() ◀── one SessionFlush

No IO in here, and one machine for both ends: the node opens streams, the app accepts them. Duties of a stream's user:
`consumed` for every byte received once it is dealt with, and `close`, `finish` or `reset` at the end.

**Credit.** Each side says in its `Hello` how much it takes, per stream and over all. A sender sends while both
balances are above zero, and its last piece may overdraw them: so a frame that is larger than the whole window still
passes, and nobody waits for credit that can't come. Credit comes back when half of a window is consumed; a short
stream never causes any. The last frame of a stream, and those that steer it, wait for none. Some peers send only what
their balance covers, and something larger than the window only when all of it is back: for them `settle` returns the
rest when nothing is outstanding.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import Protocol

import msgspec
from google.protobuf.message import DecodeError

from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.framing import (
    FRAME_BYTES_MAX,
    HEADER_BYTES,
    MalformedFrame,
    MessageType,
    decode_frames,
    encode_frame,
    read_varint,
    split_frames,
    varint,
)

logger = logging.getLogger(__name__)

SESSION_VERSION = 1
MIB = 1024 * 1024
PIECE_BYTES_MAX = 256 * 1024
"""What is longer goes out in pieces of about this size, so that the streams take turns."""
FLUSH_BYTES_MAX = 256 * 1024
"""A flush ends after this many bytes; what is left goes into the next, as the peer reads each in one turn of its event
loop. One piece may be larger by itself, and takes the stream's end along: what came together is stored together."""
LARGE_BYTES = 64 * 1024
"""Pieces above this size are not joined with their neighbours, which would copy them."""
UNCOPIED_BYTES = 2 * FLUSH_BYTES_MAX
"""Only a flush with a large piece exceeds this. It is read without protobuf, which would copy it twice."""
JOINED_PIECE_BYTES = 1_024
"""If the pieces of a flush are larger than this on average, it is written without protobuf, for the same reason."""
END_BYTES_MAX = 64
"""Of a stream's last frame if it says no more than that: so long is none that has something to tell."""
PIECES_MAX = 32
"""With so many to send they leave before the turn of the event loop is over: the peer works on them while we go on."""
STREAM_ID_MAX = 0xFFFF_FFFF
OVERDRAFT_BYTES_MAX = 2 * FRAME_BYTES_MAX
"""What a peer may send beyond its credit: its last piece, which is at most one message."""
CREDIT_BYTES_MAX = 1 << 62
"""A peer that grants absurd amounts is not believed beyond this."""
PROTOCOL_VIOLATION = 571
UNKNOWN_STREAM = 404


class SessionViolation(Exception):
    """The peer broke the session's rules in a way that can't be blamed on one stream."""


class FrameTooLarge(Exception):
    """A frame is larger than what the peer's Hello allows."""


class Limits(msgspec.Struct, frozen=True):
    """What the sender of a Hello imposes on what it receives. By default half of the session's credit is more than the
    largest frame, so that a peer which sends only what its credit covers never starves."""

    stream_credit_bytes: int = 8 * MIB
    session_credit_bytes: int = 80 * MIB
    frame_bytes_max: int = FRAME_BYTES_MAX
    streams_max: int = 0  # 0: as many as there are ids
    log_level: int = 0  # a node wants what handlers log from this level on; 0: nothing
    watches_threads: bool = False  # an app answers WatchThreads
    pipelines: bool = False  # an app understands Open.predecessor


class StreamUser(Protocol):
    """Whoever is behind a stream."""

    def opened(self, stream: SessionStream) -> None:
        """There is room: the stream is the user's, its first frame must be Open."""

    def received(self, data: bytes) -> None:
        """One or more frames, or garbage: whatever the peer put there."""

    def lost(self, code: int, message: str) -> None:
        """The stream is gone, or was never opened because the app can't be reached. Nothing more will come."""


class _Gone:
    """The user of a stream that is closed: nothing that it remembers is kept by the stream."""

    def opened(self, stream: SessionStream) -> None: ...
    def received(self, data: bytes) -> None: ...
    def lost(self, code: int, message: str) -> None: ...


_GONE = _Gone()


class Flow:
    """Credit both ways: of a stream, or of all together, which is stream 0."""

    __slots__ = ("_due", "_outstanding", "_session", "_window", "credit", "id")

    def __init__(self, session: Session, id: int, window: int, credit: int) -> None:
        self.id = id
        self.credit = credit
        """Bytes that may still be sent, below zero after an overdraft."""
        self._session = session
        self._window = window
        self._outstanding = 0  # bytes received, and no credit given for them yet
        self._due = 0  # of those: consumed, so credit may be given

    def consumed(self, size: int) -> None:
        """So many bytes of what was received are dealt with: the peer may send as many again."""
        self._due += size
        if 2 * self._due >= self._window:
            self._give()

    def settle(self) -> None:
        """Give the rest of the credit back when nothing is outstanding. Called now and then, not for each frame."""
        if self._due and self._due == self._outstanding:
            self._give()

    def _give(self) -> None:
        assert self._due <= self._outstanding, "only what was received can be consumed"
        self._outstanding -= self._due
        grant, self._due = self._due, 0
        self._steer(encode_frame(MessageType.CREDIT, ep.Credit(bytes=grant).SerializeToString()))

    def _steer(self, frame: bytes) -> None:
        self._session.put(self.id, frame)

    def _excess(self) -> str:
        """What is wrong when more came than was allowed."""
        allowed = f"{self._window} bytes and one message of {OVERDRAFT_BYTES_MAX}"
        return f"{self._outstanding} bytes sent without credit, allowed are {allowed}"


class SessionStream(Flow):
    """One attempt's share of a session, as its user sees it."""

    __slots__ = ("_announced", "_backlog", "_last", "_ready", "backlog_bytes", "user")

    def __init__(self, session: Session, id: int, user: StreamUser | None = None) -> None:
        self.id = id
        self.credit = session.peer.stream_credit_bytes
        self.backlog_bytes = 0
        """That wait for credit."""
        self._session = session
        self._window = session.own.stream_credit_bytes
        self._outstanding = self._due = 0
        self._backlog: deque[bytes] | None = None
        self._last = b""  # ends the stream once the backlog has left
        self._announced = user is None  # the peer knows the stream
        self._ready = False  # stands in the session's queue of streams that lack nothing but the session's credit
        self.user: StreamUser = user or _GONE

    @property
    def session(self) -> Session:
        return self._session

    @property
    def accepts_successor(self) -> bool:
        """Whether a stream that names this one as its predecessor can be opened now.

        Such streams may wait for long, so they leave half of the session to the calls that they may be waiting for."""
        session = self._session
        if not session.peer.pipelines or self._backlog or session.last_id != self.id or session.exhausted:
            return False
        return not session.peer.streams_max or 2 * len(session.streams) < session.peer.streams_max

    def open_successor(self, user: StreamUser) -> None:
        self._session.open(user)

    def send(self, frames: bytes) -> None:
        """Whole frames; they wait here while credit lacks. Raises FrameTooLarge."""
        session, size = self._session, len(frames)
        if self.credit > 0 and session.credit > 0 and size <= session.piece_bytes_max and not self._backlog:
            self._announced = True
            self.credit -= size
            session.put(self.id, frames)
            return
        pieces = _pieces(frames, session.piece_bytes_max, session.peer.frame_bytes_max)
        if self._backlog is None:
            self._backlog = deque()
        self._backlog.extend(pieces)
        self.backlog_bytes += size
        session.pump(self)

    def finish(self, frames: bytes, last: bytes) -> None:
        """Send these, then ``last``, which waits for no credit, and close."""
        session = self._session
        if frames and (
            self._backlog or self.credit <= 0 or session.credit <= 0 or len(frames) > session.piece_bytes_max
        ):
            self.send(frames)
            frames = b""
        if self._backlog:
            self._last = last
            return
        if len(frames) > LARGE_BYTES:
            session.put(self.id, frames)
            session.put(self.id, last)  # `_join_flush` puts them together without one more copy
        else:
            session.put(self.id, frames + last)
        self.close()

    def consumed(self, size: int) -> None:
        self._due += size
        if 2 * self._due >= self._window:
            self._give()
        self._session.consumed(size)

    def granted(self, size: int) -> None:
        """A Credit frame came."""
        self.credit = min(self.credit + size, CREDIT_BYTES_MAX)
        if self._backlog:
            self._session.pump(self)

    def close(self) -> None:
        """Both sides are through with it: End, Suspension, Error or Reset was said."""
        self.user = _GONE
        self._backlog = None
        self.backlog_bytes = 0
        self._session.forget(self, self._outstanding - self._due)
        self._outstanding = self._due = 0

    def reset(self, code: int, message: str) -> None:
        """Tell the peer that the stream is over at once."""
        if self._announced:
            self._session.put(self.id, _reset_frame(code, message))
        self.close()

    def take(self, data: bytes) -> None:
        self._outstanding += len(data)
        if self._outstanding > self._window + OVERDRAFT_BYTES_MAX:
            self._blame(PROTOCOL_VIOLATION, f"it ignored flow control: {self._excess()}")
            return
        try:
            self.user.received(data)
        except Exception as error:
            # Our own mistake must cost this attempt only: the rest of the flush belongs to others.
            logger.exception("reading stream %d failed", self.id)
            if self.id in self._session.streams:
                words = (
                    f"{self._session.name} failed to read what it was sent ({type(error).__name__}); its log says more"
                )
                self._blame(500, words)

    def _blame(self, code: int, message: str) -> None:
        user = self.user
        self.reset(code, message)
        user.lost(code, message)

    def send_piece(self) -> bool:
        """Of the backlog, as far as this stream's own credit is concerned. False: nothing can go."""
        backlog = self._backlog
        if not backlog or self.credit <= 0:
            return False
        piece = backlog.popleft()
        self._announced = True
        self.credit -= len(piece)
        self.backlog_bytes -= len(piece)
        self._session.put(self.id, piece)
        if not backlog:
            if self._last:
                self._session.put(self.id, self._last)
                self.close()
            else:
                self._session.drained(self)
        return True

    def _steer(self, frame: bytes) -> None:
        self.credit -= len(frame)
        self._session.put(self.id, frame)


class Session(Flow):
    """See the module. ``wake`` is called when there is something to `take`, `hurry` when that should be done at once,
    ``on_room`` when a stream has ended."""

    def __init__(
        self,
        own: Limits,
        name: str,
        wake: Callable[[], object] = lambda: None,
        on_room: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(self, 0, own.session_credit_bytes, 0)
        self.own = own
        self.name = name
        self.peer = Limits(0, 0)
        self.peer_name = "unknown"
        """For logs."""
        self.ready = False
        """The peer has said hello."""
        self.piece_bytes_max = PIECE_BYTES_MAX
        self.streams: dict[int, SessionStream] = {}
        self.last_id = 0
        self.hurry: Callable[[], None] = lambda: None
        self.wake = wake
        self.on_room = on_room
        self._queue: deque[SessionStream] = deque()  # streams with a backlog and credit
        self._ids: list[int] = []  # of what is to be sent, beside the frames
        self._frames: list[bytes] = []
        self.outgoing_bytes = 0
        """Of frames that are to be taken."""
        self._hello: ep.Hello | None = ep.Hello(
            session_version=SESSION_VERSION,
            stream_credit_bytes=own.stream_credit_bytes,
            session_credit_bytes=own.session_credit_bytes,
            frame_bytes_max=own.frame_bytes_max,
            peer=name,
            streams_max=own.streams_max,
            log_level=own.log_level,
            watches_threads=own.watches_threads,
            pipelines=own.pipelines,
        )
        self._strays_seen = False

    # ------------------------------------------------------------ streams

    @property
    def exhausted(self) -> bool:
        """All ids are used: a new session must take over."""
        return self.last_id >= STREAM_ID_MAX

    @property
    def has_room(self) -> bool:
        streams_max = self.peer.streams_max
        return self.ready and (not streams_max or len(self.streams) < streams_max) and self.last_id < STREAM_ID_MAX

    def open(self, user: StreamUser) -> None:
        assert self.has_room, "the caller lets attempts wait for room"
        self.last_id += 1
        stream = self.streams[self.last_id] = SessionStream(self, self.last_id, user)
        user.opened(stream)

    def accept(self, stream: SessionStream) -> StreamUser | None:
        """An app's: who is behind a stream that the node opens."""
        return None

    def drained(self, stream: SessionStream) -> None:
        """Its backlog has left."""

    def forget(self, stream: SessionStream, unconsumed: int) -> None:
        if self.streams.pop(stream.id, None) is not None:
            if unconsumed:
                self.consumed(unconsumed)
            self.on_room()

    def fail(self, code: int, message: str) -> None:
        """The session is lost, and all streams with it."""
        streams, self.streams = self.streams, {}
        for stream in streams.values():
            stream.user.lost(code, message)

    # ------------------------------------------------------------ outgoing

    def put(self, id: int, frames: bytes) -> None:
        ids, size = self._ids, len(frames)
        if not ids:
            self.wake()
        ids.append(id)
        self._frames.append(frames)
        self.outgoing_bytes += size
        self.credit -= size
        if len(ids) == PIECES_MAX:  # once: while the network takes nothing, more of it would be of no use
            self.hurry()

    def pump(self, stream: SessionStream | None = None) -> None:
        """Move backlogs on, one piece per stream in turn, while the session has credit."""
        queue = self._queue
        if stream is not None and not stream._ready:
            stream._ready = True
            queue.append(stream)
        while queue and self.credit > 0:
            stream = queue.popleft()
            if stream.send_piece():
                queue.append(stream)
            else:
                stream._ready = False

    def take(self) -> bytes | None:
        """The next message to write; None when there is nothing to say."""
        ids, frames, hello = self._ids, self._frames, self._hello
        if not ids and hello is None:
            return None
        self._hello = None
        size = self.outgoing_bytes
        if size > FLUSH_BYTES_MAX:
            size = count = 0
            for id, piece in zip(ids, frames, strict=True):
                is_end = count and id == ids[count - 1] and len(piece) <= END_BYTES_MAX < len(frames[count - 1])
                if count and not is_end and size + len(piece) > FLUSH_BYTES_MAX:
                    break
                size += len(piece)
                count += 1
            self._ids, self._frames = ids[count:], frames[count:]
            self.outgoing_bytes -= size
            ids, frames = ids[:count], frames[:count]
        else:
            self._ids, self._frames, self.outgoing_bytes = [], [], 0
        if hello is None and size > JOINED_PIECE_BYTES * len(ids):
            return _join_flush(ids, frames)
        return ep.SessionFlush(stream_ids=ids, frames=frames, hello=hello).SerializeToString()

    # ------------------------------------------------------------ incoming

    def receive(self, data: bytes) -> None:
        """Hand one message to the streams it is for. Raises SessionViolation."""
        ids: Sequence[int]
        frames: Sequence[bytes]
        if len(data) > UNCOPIED_BYTES and self.ready and (split := _split_flush(data)) is not None:
            ids, frames = split
        else:
            try:
                flush = ep.SessionFlush.FromString(data)
            except DecodeError as error:
                raise SessionViolation(f"{len(data)} bytes that are not a SessionFlush: {error}") from error
            if not self.ready:
                self._take_hello(flush)
            ids, frames = flush.stream_ids[:], flush.frames[:]  # Each pass over a repeated field would copy it.
        if len(ids) != len(frames):
            raise SessionViolation(f"a flush has {len(ids)} stream ids for {len(frames)} pieces of frames")
        self._outstanding += sum(map(len, frames))
        if self._outstanding > self._window + OVERDRAFT_BYTES_MAX:
            raise SessionViolation(f"session: {self._excess()}")
        pairs: Iterable[tuple[int, bytes]] = zip(ids, frames, strict=True)
        if len(set(ids)) != len(ids):
            pairs = _merged(pairs)
        streams = self.streams
        for id, piece in pairs:
            if not id:
                self._session_frames(piece)
                self.consumed(len(piece))
                continue
            stream = streams.get(id) or self._stranger(id, piece)
            if stream is not None:
                stream.take(piece)

    def _take_hello(self, flush: ep.SessionFlush) -> None:
        if not flush.HasField("hello"):
            raise SessionViolation("the first message has no hello")
        hello = flush.hello
        if hello.session_version != SESSION_VERSION:
            raise SessionViolation(
                f"it speaks session version {hello.session_version}, {self.name} speaks {SESSION_VERSION}"
            )
        if not (hello.stream_credit_bytes and hello.session_credit_bytes):
            raise SessionViolation("the hello gives no credit (stream_credit_bytes, session_credit_bytes: at least 1)")
        self.peer = Limits(
            min(hello.stream_credit_bytes, CREDIT_BYTES_MAX),
            min(hello.session_credit_bytes, CREDIT_BYTES_MAX),
            min(hello.frame_bytes_max or FRAME_BYTES_MAX, FRAME_BYTES_MAX),
            hello.streams_max,
            hello.log_level,
            hello.watches_threads,
            hello.pipelines,
        )
        self.peer_name = hello.peer
        self.piece_bytes_max = min(PIECE_BYTES_MAX, self.peer.frame_bytes_max)
        self.credit += self.peer.session_credit_bytes
        self.ready = True

    def _stranger(self, id: int, piece: bytes) -> SessionStream | None:
        """A new stream; the tail of one that is over; or something the peer made up."""
        if id > self.last_id:
            stream = SessionStream(self, id)
            user = self.accept(stream)
            if user is not None:
                stream.user = user
                self.last_id = id
                self.streams[id] = stream
                return stream
            self.stray(f"frames for stream {id}, but the last one opened is {self.last_id}")
            self.put(id, _reset_frame(UNKNOWN_STREAM, "this stream was never opened"))
        self.consumed(len(piece))
        return None

    def _session_frames(self, piece: bytes) -> None:
        try:
            for code, _, body in split_frames(piece):
                if code == MessageType.CREDIT:
                    self.credit = min(self.credit + ep.Credit.FromString(body).bytes, CREDIT_BYTES_MAX)
                else:
                    self.stray(f"a frame of type 0x{code:04x} on stream 0, which carries only Credit")
        except (MalformedFrame, DecodeError) as error:
            raise SessionViolation(f"garbage on stream 0: {error}") from error
        if self._queue:
            self.pump()

    def stray(self, what: str) -> None:
        if not self._strays_seen:  # once per session is enough to know, more would let a peer fill the log
            self._strays_seen = True
            logger.warning("%s sent %s; ignored", self.peer_name, what)


def _join_flush(ids: Sequence[int], frames: Sequence[bytes]) -> bytes:
    """What protobuf makes of a `SessionFlush`, with each byte copied once instead of twice. Neighbours of one stream
    are put together: the peer would have to."""
    numbers: list[int] = []
    parts = [b""]  # The ids come first.
    previous, size, head = -1, 0, 0
    for id, piece in zip(ids, frames, strict=True):
        if id == previous:
            size += len(piece)
            parts[head] = _piece_prefix(size)
        else:
            previous, size, head = id, len(piece), len(parts)
            numbers.append(id)
            parts.append(_piece_prefix(size))
        parts.append(piece)
    parts[0] = ep.SessionFlush(stream_ids=numbers).SerializeToString()
    return b"".join(parts)


@lru_cache(maxsize=4_096)
def _piece_prefix(size: int) -> bytes:
    return b"\x12" + varint(size)


def _split_flush(data: bytes) -> tuple[list[int], list[bytes]] | None:
    """The reverse of `_join_flush`. None: it looks different, which protobuf may understand."""
    ids: list[int] = []
    frames: list[bytes] = []
    position, size = 0, len(data)
    try:
        while position < size:
            tag = data[position]
            length, position = read_varint(data, position + 1)
            end = position + length
            if end > size or tag not in (0x0A, 0x12):
                return None
            if tag == 0x12:
                frames.append(data[position:end])
            else:
                while position < end:
                    number, position = read_varint(data, position)
                    ids.append(number)
                if position != end:
                    return None
            position = end
    except IndexError:
        return None
    return ids, frames


def _merged(pairs: Iterable[tuple[int, bytes]]) -> Iterable[tuple[int, bytes]]:
    """Join the pieces of each stream, so that what one flush brought for an attempt becomes one command."""
    pieces: dict[int, list[bytes]] = {}
    for id, piece in pairs:
        pieces.setdefault(id, []).append(piece)
    return [(id, b"".join(parts)) for id, parts in pieces.items()]


def _pieces(frames: bytes, piece_bytes_max: int, frame_bytes_max: int) -> list[bytes]:
    """``frames`` cut between frames into pieces of about ``piece_bytes_max``. Raises FrameTooLarge."""
    if len(frames) <= piece_bytes_max:
        return [frames]
    pieces: list[bytes] = []
    begin = 0
    for code, _, start, end in decode_frames(frames, body_bytes_max=len(frames)):
        if end - start > frame_bytes_max:
            size = f"{end - start} bytes, the peer accepts {frame_bytes_max} (frame_bytes_max)"
            raise FrameTooLarge(f"a frame of type 0x{code:04x} has {size}")
        head = start - HEADER_BYTES
        if end - begin > piece_bytes_max and head - begin > LARGE_BYTES:  # what is small goes with what is large
            pieces.append(frames[begin:head])
            begin = head
    pieces.append(frames[begin:])
    return pieces


def _reset_frame(code: int, message: str) -> bytes:
    return encode_frame(MessageType.RESET, ep.Reset(code=code, message=message).SerializeToString())
