"""A worker's frames gather while its node is behind with reading. The connection is real HTTP/2 on virtual time."""

import asyncio
import random
from collections import deque

import pytest

from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.http2 import Http2Protocol
from holdfast_proto.sessions.grpc_wire import HEARTBEAT_SECONDS, SETTINGS, attach_session, serve, start_call
from holdfast_proto.sessions.read_window import HOLD_SECONDS_MAX, TRACKED_MAX, ReadCounter, ReadWindow
from holdfast_proto.sessions.session import EARLY_PIECES_MIN, FLUSH_BYTES_MAX, Limits, Session
from holdfast_proto.sessions.session_flush import join_flush
from tests.programs.pairs.virtual_loop import on_virtual_time

MS = 0.001


class Wire(asyncio.Transport):
    """One direction of a connection, whose delay varies by up to a fifth."""

    def __init__(self, receiver, seconds):
        super().__init__()
        self._receiver, self._seconds = receiver, seconds
        self._under_way, self._random = deque(), random.Random(1)

    def write(self, data):
        self._under_way.append(data)
        asyncio.get_running_loop().call_later(self._seconds * self._random.uniform(1, 1.2), self._deliver)

    def _deliver(self):
        self._receiver.data_received(self._under_way.popleft())

    def is_closing(self):
        return False

    def set_write_buffer_limits(self, high=None, low=None): ...
    def pause_reading(self): ...
    def resume_reading(self): ...


class Pair:
    """A worker's session, and a node that reads only when it is told to."""

    def __init__(self, one_way_seconds, reports):
        self.unread = asyncio.Queue()
        self.worker = Session(Limits(), "worker")
        self._counter, self._reports = ReadCounter(), reports
        near, far = Http2Protocol(None, SETTINGS), serve({"/s": self._accept}, keepalive_s=0, keepalive_timeout_s=1)()
        near.connection_made(Wire(far, one_way_seconds))
        far.connection_made(Wire(near, one_way_seconds))
        self.connection = near

    def _accept(self, call):
        self._call, call.on_message = call, self.unread.put_nowait

    async def read(self, answer=None):
        message = await self.unread.get()
        if self._reports:
            self._counter.on_read(message)
        if (answer := self._counter.with_report(answer)) is not None:
            self._call.send(answer)
        return list(ep.SessionFlush.FromString(message).frames)

    async def put(self, *pieces):
        for piece in pieces:
            self.worker.put(1, piece)
            await asyncio.sleep(MS)


async def connected(one_way_seconds=0.1 * MS, reports=True):
    pair = Pair(one_way_seconds, reports)
    await asyncio.sleep(1)
    call = start_call(pair.connection, "/s", "node")
    call.on_message = pair.worker.receive
    attach_session(pair.worker, call, has_window=True)
    pair.worker.is_paced = False  # The tests count messages, so a full one stays whole.
    await pair.read(answer=Session(Limits(), "node").take())
    await asyncio.sleep(1)
    return pair


async def with_a_held_piece():
    pair = await connected()
    await pair.put(b"a", b"b", b"c")
    assert pair.unread.qsize() == 2
    return pair


@on_virtual_time
async def test_frames_gather_until_the_node_has_read_the_last_two_messages():
    pair = await with_a_held_piece()
    await pair.put(b"d", b"e")
    assert [await pair.read(), await pair.read(), pair.unread.qsize()] == [[b"a"], [b"b"], 0]
    assert await asyncio.wait_for(pair.read(), MS) == [b"c", b"d", b"e"]


@on_virtual_time
async def test_the_wait_is_bounded_from_the_oldest_frame_each_time():
    pair = await with_a_held_piece()
    for sent in (2, 3):
        await pair.put(*[b"d"] * (round(HOLD_SECONDS_MAX / MS) - 3))
        assert pair.unread.qsize() == sent
        await asyncio.sleep(4 * MS)
        assert pair.unread.qsize() == sent + 1


PASSING = {
    "flush_now": lambda session: session.flush_now(),
    "expedite": lambda session: session.expedite(),
    "silence": lambda session: session.announce_silence(1_000),
    "many pieces": lambda session: [session.put(1, b"d") for _ in range(EARLY_PIECES_MIN - 1)],
    "many bytes": lambda session: session.put(1, bytes(FLUSH_BYTES_MAX - 1)),
}


@pytest.mark.parametrize("cause", PASSING)
@on_virtual_time
async def test_an_urgent_or_full_message_passes_and_the_next_one_waits(cause):
    pair = await with_a_held_piece()
    PASSING[cause](pair.worker)
    await asyncio.sleep(MS)
    assert (pair.unread.qsize(), pair.worker.has_outgoing) == (3, False)
    pair.worker.flush_now()  # With nothing pending, that must not open the window for later.
    await pair.put(b"e")
    assert pair.unread.qsize() == 3


@on_virtual_time
async def test_a_draining_worker_holds_nothing():
    pair = await with_a_held_piece()
    pair.worker.send_drain(stays=True)
    await pair.put(b"d", b"e", b"f")
    assert (pair.unread.qsize(), pair.worker.has_outgoing) == (5, False)


@on_virtual_time
async def test_heartbeats_and_announcements_pass_a_full_window():
    pair = await connected()
    await pair.put(b"a", b"b")
    await asyncio.sleep(2 * HEARTBEAT_SECONDS)
    pair.worker.announce_silence(1_000)
    await asyncio.sleep(MS)
    assert pair.unread.qsize() == 4


@on_virtual_time
async def test_a_node_that_never_reports_gets_each_message_at_once():
    pair = await connected(reports=False)
    await pair.put(*[b"a"] * 10)
    assert pair.unread.qsize() == 10


async def seconds_until_read(pair, seconds_per_message):
    """Send a piece each millisecond, and return how long each has taken."""
    loop, taken = asyncio.get_running_loop(), []

    async def read_all():
        while len(taken) < 500:
            pieces = await pair.read()
            taken.extend(loop.time() - float(piece) for piece in pieces)
            await asyncio.sleep(seconds_per_message)

    reading = loop.create_task(read_all())
    for _ in range(500):
        await pair.put(b"%r" % loop.time())
    await reading
    return taken


@pytest.mark.parametrize("one_way_ms", [0.1, 25, 50])
@on_virtual_time
async def test_no_frame_waits_for_a_node_that_keeps_up_however_distant(one_way_ms):
    taken = await seconds_until_read(await connected(one_way_ms * MS), seconds_per_message=0)
    assert max(taken) <= 1.2 * one_way_ms * MS


@pytest.mark.parametrize("one_way_ms", [0.1, 25, 50])
@on_virtual_time
async def test_a_busy_node_reads_the_frames_sooner_however_distant(one_way_ms):
    with_window = await seconds_until_read(await connected(one_way_ms * MS), 3 * MS)
    without = await seconds_until_read(await connected(one_way_ms * MS, reports=False), 3 * MS)
    assert max(with_window) < 0.7 * max(without)


def test_no_report_precedes_the_hello_or_counts_a_heartbeat():
    counter = ReadCounter()
    for message in (b"a", b"", b"b"):
        counter.on_read(message)
    assert counter.with_report(None) is None
    first = ep.SessionFlush.FromString(counter.with_report(Session(Limits(), "node").take()))
    assert (first.hello.peer, first.messages_read) == ("node", 2)


def test_a_report_gets_a_message_of_its_own_for_two_reads_and_copies_no_large_one():
    counter, large = ReadCounter(), join_flush([1], [bytes(FLUSH_BYTES_MAX)])
    counter.on_read(b"a")
    assert counter.with_report(large) is large
    assert counter.with_report(None) is None
    counter.on_read(b"b")
    assert ep.SessionFlush.FromString(counter.with_report(None)).messages_read == 2
    assert counter.with_report(None) is None


@pytest.mark.parametrize(
    ("messages", "round_trips", "is_full"),
    [
        pytest.param(2, 9, True, id="far behind"),
        pytest.param(2, 3, False, id="late"),
        pytest.param(1, 9, False, id="idle"),
    ],
)
def test_messages_on_their_way_count_only_while_the_node_is_far_behind(messages, round_trips, is_full):
    window = ReadWindow()

    def exchange(count, sent_at, seconds):
        for _ in range(count):
            window.on_sent(sent_at)
        was_full = window.is_full(sent_at)
        window.on_report(count, sent_at + seconds)
        return was_full

    exchange(2, sent_at=0, seconds=1)
    exchange(messages, sent_at=10, seconds=round_trips)
    assert [exchange(2, sent_at=20, seconds=1), exchange(2, sent_at=30, seconds=1)] == [is_full, False]


def test_the_count_stays_right_after_a_long_backlog_and_an_excessive_report():
    window = ReadWindow()
    window.on_report(7, now=0)
    for _ in range(2 * TRACKED_MAX):
        window.on_sent(now=0)
    window.on_report(2 * TRACKED_MAX - 2, now=1)
    assert window.is_full(now=9)
    window.on_report(1, now=9)
    assert not window.is_full(now=9)
