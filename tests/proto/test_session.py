"""Session multiplexing and flow control, without IO: credit accounting, and fairness when credit is scarce."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

import pytest

from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.journal.framing import HEADER_BYTES, decode_frames, encode_frame
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.sessions import session as sessions
from holdfast_proto.sessions.session import FrameTooLarge, Limits, Session, SessionStream, SessionViolation
from holdfast_proto.sessions.session_flush import join_flush, split_flush


@dataclass
class User:
    got: list[bytes] = field(default_factory=list)
    losses: list[tuple[int, str]] = field(default_factory=list)
    stream: SessionStream | None = None
    fault: Exception | None = None

    def opened(self, stream: SessionStream) -> None:
        self.stream = stream

    def received(self, data: bytes) -> None:
        if self.fault is not None:
            raise self.fault
        self.got.append(data)

    def lost(self, code: int, message: str) -> None:
        self.losses.append((code, message))


@dataclass
class Counter:
    calls: int = 0

    def __call__(self) -> None:
        self.calls += 1


def mux_of(
    own: Limits | None = None, peer: Limits | None = None, wake=lambda: None, on_capacity=lambda: None
) -> Session:
    """Return a node's end of a session that has received the app's Hello."""
    mux = Session(own or Limits(), "node", wake, on_capacity)
    mux.take()
    mux.receive(Session(peer or Limits(), "app").take())
    return mux


def open_stream(mux: Session) -> tuple[User, SessionStream]:
    user = User()
    mux.open(user)
    assert user.stream is not None
    return user, user.stream


def flush(*pairs: tuple[int, bytes]) -> bytes:
    return ep.SessionFlush(stream_ids=[p[0] for p in pairs], frames=[p[1] for p in pairs]).SerializeToString()


def taken(mux: Session) -> list[tuple[int, bytes]]:
    """Return the stream ids and pieces of the next flush; an empty list if there is none."""
    data = mux.take()
    message = ep.SessionFlush.FromString(data or b"")
    return list(zip(message.stream_ids, message.frames, strict=True))


def drain(mux: Session) -> list[tuple[int, bytes]]:
    pairs: list[tuple[int, bytes]] = []
    while message := taken(mux):
        pairs += message
    return pairs


def credit(size: int) -> bytes:
    return encode_frame(M.CREDIT, ep.Credit(bytes=size).SerializeToString())


def granted(pairs: list[tuple[int, bytes]], stream_id: int) -> int:
    return sum(ep.Credit.FromString(frames[HEADER_BYTES:]).bytes for id, frames in pairs if id == stream_id)


# ---------------------------------------------------------------- credit


@dataclass
class HoldingUser:
    """A stream user that holds received data until the test calls `consume`."""

    stream: SessionStream | None = None
    got: bytes = b""
    held: int = 0

    def opened(self, stream: SessionStream) -> None:
        self.stream = stream
        stream.send(encode_frame(M.OPEN, b""))  # An app expects streams to start in the order of their ids.

    def received(self, data: bytes) -> None:
        assert self.stream is not None
        for code, _, start, end in decode_frames(data):
            if code == M.CREDIT:
                self.stream.granted(ep.Credit.FromString(data[start:end]).bytes)
                self.stream.consumed(HEADER_BYTES + end - start)
            else:
                self.got += data[start:end]
                self.held += HEADER_BYTES + end - start

    def consume(self, size: int) -> None:
        assert self.stream is not None
        self.held -= size
        self.stream.consumed(size)


class App(Session):
    """An app's end of a session, which accepts every stream."""

    def accept(self, stream: SessionStream) -> HoldingUser:
        return HoldingUser(stream)


@pytest.mark.parametrize("seed", range(20))
def test_random_traffic_never_violates_flow_control_or_deadlocks(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Random frames on random streams are consumed in random portions. All data must arrive, without a violation."""
    monkeypatch.setattr(sessions, "OVERDRAFT_BYTES_MAX", 6_000)
    rng = random.Random(seed)
    app = App(Limits(rng.randrange(1, 2_000), rng.randrange(1, 6_000)), "app")
    node = Session(Limits(), "node")

    def exchange() -> None:
        moved = True
        while moved:
            moved = False
            for one, other in ((node, app), (app, node)):
                while (message := one.take()) is not None:
                    other.receive(message)
                    moved = True

    exchange()
    near = [HoldingUser() for _ in range(5)]
    for user in near:
        node.open(user)
    sent = [b""] * 5
    for _ in range(300):
        which = rng.randrange(5)
        body = rng.randbytes(rng.randrange(5_000))
        sent[which] += body
        stream = near[which].stream
        assert stream is not None
        stream.send(encode_frame(M.INPUT, body))
        exchange()
        holding = [
            stream.user for stream in app.streams.values() if isinstance(stream.user, HoldingUser) and stream.user.held
        ]
        if holding:
            user = rng.choice(holding)
            user.consume(rng.randrange(1, user.held + 1))
            exchange()
    far = [stream.user for _, stream in sorted(app.streams.items()) if isinstance(stream.user, HoldingUser)]
    while any(user.held for user in far):
        for user in far:
            user.consume(user.held)
        exchange()
    assert [user.got for user in far] == sent, f"seed {seed}: everything is consumed, and something was not sent"


def test_credit_is_returned_by_halves_of_the_window() -> None:
    mux = mux_of(own=Limits(stream_credit_bytes=100))
    _, stream = open_stream(mux)
    mux.receive(flush((stream.id, bytes(100))))
    given = []
    for size in (30, 19, 1, 50):
        stream.consumed(size)
        given.append(granted(drain(mux), stream.id))
    assert given == [0, 0, 50, 50]


def test_exceeding_window_plus_overdraft_fails_the_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "OVERDRAFT_BYTES_MAX", 50)
    mux = mux_of(own=Limits(stream_credit_bytes=100))
    user, stream = open_stream(mux)
    mux.receive(flush((stream.id, bytes(150))))
    assert not user.losses
    mux.receive(flush((stream.id, b"x")))
    ((code, expected),) = user.losses
    assert (code, "151 bytes" in expected) == (571, True)


def test_absurd_grants_do_not_grow_without_bound() -> None:
    mux = mux_of(peer=Limits(2**64 - 1, 2**64 - 1))
    _, stream = open_stream(mux)
    stream.granted(2**64 - 1)
    mux.receive(flush((0, credit(2**64 - 1))))
    assert max(stream.credit, mux.credit) <= 2**62


def test_settle_returns_the_remaining_credit() -> None:
    """Some senders wait for the full window, which returning credit by halves alone would never restore."""
    mux = mux_of(own=Limits(stream_credit_bytes=100))
    _, stream = open_stream(mux)
    mux.receive(flush((stream.id, bytes(30))))
    stream.settle()
    assert drain(mux) == []  # something is outstanding
    stream.consumed(30)
    assert drain(mux) == []
    stream.settle()
    stream.settle()
    assert granted(drain(mux), stream.id) == 30


def test_settle_spares_a_new_stream_but_not_one_that_keeps_sending() -> None:
    mux = mux_of(own=Limits(stream_credit_bytes=100))
    _, stream = open_stream(mux)
    grants = []
    for _ in range(4):
        mux.receive(flush((stream.id, bytes(10))))
        stream.consumed(10)
        stream.settle()
        grants.append(granted(drain(mux), stream.id))
    assert grants == [0, 20, 0, 20]


# ---------------------------------------------------------------- outgoing


def test_output_of_one_loop_iteration_is_one_flush_with_one_wakeup() -> None:
    woken = Counter()
    mux = mux_of(wake=woken)
    for _ in range(100):
        open_stream(mux)[1].send(encode_frame(M.START, b"x"))
    assert [stream_id for stream_id, _ in taken(mux)] == list(range(1, 101))
    assert mux.take() is None
    assert woken.calls == 1


def test_large_output_is_split_into_bounded_messages() -> None:
    mux = mux_of()
    for _ in range(10):
        open_stream(mux)[1].send(encode_frame(M.START, b"x" * 50_000))
    sizes = []
    while message := taken(mux):
        sizes.append(sum(len(frames) for _, frames in message))
    assert len(sizes) == 2
    assert max(sizes) <= sessions.FLUSH_BYTES_MAX


def test_many_small_frames_of_one_stream_are_split_into_bounded_messages() -> None:
    """Frames accumulate while the connection is blocked, and the peer reads each message in one loop iteration."""
    mux = mux_of()
    _, stream = open_stream(mux)
    for _ in range(20_000):
        stream.send(encode_frame(M.CALL_COMPLETION, bytes(40)))
    sizes = [sum(len(frames) for _, frames in pairs) for pairs in iter(lambda: taken(mux), [])]
    assert max(sizes) <= sessions.FLUSH_BYTES_MAX + sessions.END_BYTES_MAX


def test_large_result_and_end_frame_share_a_flush() -> None:
    """Arriving together, they become one log entry."""
    mux = mux_of()
    _, stream = open_stream(mux)
    result, end = encode_frame(M.OUTPUT, bytes(2 * sessions.FLUSH_BYTES_MAX)), encode_frame(M.END, b"")
    stream.finish(result, end)
    assert taken(mux) == [(1, result + end)]


def test_stream_without_credit_does_not_block_other_streams() -> None:
    mux = mux_of(peer=Limits(stream_credit_bytes=100))
    _, slow = open_stream(mux)
    _, quick = open_stream(mux)
    first, second = encode_frame(M.START, b"x" * 200), encode_frame(M.INPUT, b"y")
    slow.send(first)
    slow.send(second)
    quick.send(second)
    assert drain(mux) == [(slow.id, first), (quick.id, second)]
    slow.granted(100)
    assert drain(mux) == []  # still in overdraft
    slow.granted(100)
    assert drain(mux) == [(slow.id, second)]


def test_streams_alternate_when_session_credit_is_scarce() -> None:
    frame = encode_frame(M.INPUT, b"z" * 200_000)
    mux = mux_of(peer=Limits(stream_credit_bytes=10**9, session_credit_bytes=1))
    _, first = open_stream(mux)
    _, second = open_stream(mux)
    first.send(frame * 3)
    second.send(frame * 3)
    order = []
    for _ in range(20):
        order += [stream_id for stream_id, _ in drain(mux)]
        mux.receive(flush((0, credit(len(frame)))))
    assert order == [1, 1, 2, 1, 2, 2]  # The first stream starts alone; then they alternate.


def test_pieces_are_cut_between_frames_and_lose_nothing() -> None:
    mux = mux_of(peer=Limits(stream_credit_bytes=1))
    _, stream = open_stream(mux)
    journal = b"".join(encode_frame(M.INPUT, bytes([i]) * 100_000) for i in range(10))
    stream.send(journal)
    pieces = []
    while sent := drain(mux):
        pieces += [frames for _, frames in sent]
        stream.granted(len(sent[0][1]))
    assert b"".join(pieces) == journal
    assert len(pieces) > 1
    for piece in pieces:
        assert sum(HEADER_BYTES + end - start for _, _, start, end in decode_frames(piece)) == len(piece)


def test_frame_above_the_peers_limit_is_refused_before_sending() -> None:
    mux = mux_of(peer=Limits(frame_bytes_max=100))
    _, stream = open_stream(mux)
    with pytest.raises(FrameTooLarge, match="accepts 100"):
        stream.send(encode_frame(M.START, b"x" * 101))
    assert drain(mux) == []


def test_reset_drops_the_backlog_and_is_not_held_up_by_credit() -> None:
    mux = mux_of(peer=Limits(stream_credit_bytes=10))
    _, stream = open_stream(mux)
    opening = encode_frame(M.OPEN, b"x" * 20)
    stream.send(opening)
    stream.send(encode_frame(M.INPUT, b"never sent"))
    stream.reset(499, "enough")
    (_, sent), (_, reset) = drain(mux)
    assert sent == opening
    assert ep.Reset.FromString(reset[HEADER_BYTES:]).message == "enough"
    assert not mux.streams


def test_stream_unknown_to_the_peer_sends_no_reset() -> None:
    mux = mux_of()
    _, stream = open_stream(mux)
    stream.reset(499, "enough")
    assert drain(mux) == []


# ---------------------------------------------------------------- incoming


def test_session_credit_is_returned_also_for_streams_that_ended_with_unread_bytes() -> None:
    mux = mux_of(own=Limits(session_credit_bytes=1_000))
    granted = 0
    for _ in range(50):
        _, stream = open_stream(mux)
        mux.receive(flush((stream.id, b"x" * 100)))
        stream.close()
        mux.receive(flush((stream.id, b"late" * 25)))  # The stream is already closed.
    for stream_id, frames in drain(mux):
        assert stream_id == 0
        granted += ep.Credit.FromString(frames[HEADER_BYTES:]).bytes
    assert granted > 10_000 - 500


def test_a_short_stream_causes_no_credit_frame() -> None:
    mux = mux_of()
    _, stream = open_stream(mux)
    mux.receive(flush((stream.id, b"x" * 100)))
    stream.consumed(100)
    stream.close()
    assert drain(mux) == []


def test_a_long_stream_gets_credit_of_its_own() -> None:
    mux = mux_of(own=Limits(stream_credit_bytes=100))
    _, stream = open_stream(mux)
    mux.receive(flush((stream.id, b"x" * 60)))
    stream.consumed(60)
    ((stream_id, frames),) = drain(mux)
    assert (stream_id, ep.Credit.FromString(frames[HEADER_BYTES:]).bytes) == (stream.id, 60)


def test_exception_in_a_stream_user_fails_only_that_stream() -> None:
    mux = mux_of()
    broken, _ = open_stream(mux)
    fine, _ = open_stream(mux)
    broken.fault = KeyError("bug")
    mux.receive(flush((1, b"a"), (2, b"b")))
    assert fine.got == [b"b"]
    assert [code for code, _ in broken.losses] == [500]
    assert list(mux.streams) == [2]


def test_a_session_that_sends_without_credit_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "OVERDRAFT_BYTES_MAX", 100)
    mux = mux_of(own=Limits(stream_credit_bytes=10**6, session_credit_bytes=100))
    streams = [open_stream(mux)[1] for _ in range(4)]
    with pytest.raises(SessionViolation, match="sent without credit"):
        mux.receive(flush(*((stream.id, b"x" * 100) for stream in streams)))


def test_session_is_exhausted_after_the_last_stream_id() -> None:
    mux = mux_of()
    mux.last_id = sessions.STREAM_ID_MAX - 1
    _, stream = open_stream(mux)
    assert stream.id == 0xFFFF_FFFF
    assert mux.exhausted
    assert not mux.has_capacity


def test_the_peers_limit_of_streams_counts_open_ones() -> None:
    room = Counter()
    mux = mux_of(peer=Limits(streams_max=2), on_capacity=room)
    _, first = open_stream(mux)
    open_stream(mux)
    assert not mux.has_capacity
    first.close()
    assert mux.has_capacity
    assert room.calls == 1


@pytest.mark.parametrize("seed", range(10))
def test_large_flushes_are_written_and_read_as_protobuf_does(seed: int) -> None:
    rng = random.Random(seed)
    ids = [0, 1, 127, 128, 70_000, 2**32 - 1] * rng.randrange(1, 30)
    frames = [rng.randbytes(rng.choice((0, 1, 127, 128, 20_000))) for _ in ids]
    theirs = ep.SessionFlush(stream_ids=ids, frames=frames).SerializeToString()
    assert join_flush(ids, frames) == theirs
    assert split_flush(theirs) == (ids, frames)
    assert split_flush(join_flush([5, 5, 6], [b"a", b"b", b"c"])) == ([5, 6], [b"ab", b"c"])
    for _ in range(200):
        broken = bytearray(theirs)
        broken[rng.randrange(min(len(broken), 400))] = rng.randrange(256)
        split = split_flush(bytes(broken[: rng.randrange(len(broken) + 1)]))
        if split is not None:
            assert ep.SessionFlush(stream_ids=split[0], frames=split[1]).ByteSize() <= len(broken)


@pytest.mark.parametrize(("streams", "pieces"), [(80, 64), (200, 100), (1_000, 128)])
def test_a_flush_leaves_early_when_it_has_a_piece_for_half_of_the_streams(streams: int, pieces: int) -> None:
    mux, flushed = mux_of(), []
    mux.flush_now = lambda: flushed.append(len(ep.SessionFlush.FromString(mux.take()).stream_ids))
    for _, stream in [open_stream(mux) for _ in range(streams)]:
        stream.send(encode_frame(M.END, b""))
    assert flushed == [pieces] * (streams // pieces)


def test_a_session_that_was_replaced_is_drained_again_without_a_warning_when_its_worker_stops(caplog):
    node = mux_of()
    node.on_drain = drains = Counter()
    for stays in (False, True):
        node.receive(flush((0, encode_frame(M.HALF_CLOSE, ep.Drain(stays=stays).SerializeToString()))))
    assert (drains.calls, node.drain_stays, caplog.text) == (1, False, "")
