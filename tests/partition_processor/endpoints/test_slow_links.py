"""A node's sessions with a worker over 1 Mbit/s, on virtual time. Like grpcio, the link delivers whole messages."""

import asyncio
from types import SimpleNamespace

import pytest

from holdfast._serving.sessions.session import LIMITS
from holdfast_partition_processor.endpoints.grpc.workers import LOST_TICKS, WorkerPool
from holdfast_partition_processor.invoker.versions import journal_check
from holdfast_proto.features.workers import HEARTBEAT_SECONDS
from holdfast_proto.journal.framing import MessageType, encode_frame
from holdfast_proto.sessions.session import MIB, Limits, Session
from holdfast_proto.sessions.session_fragments import BURST_BYTES
from tests.partition_processor.endpoints.played_workers import connect, opened
from tests.programs.pairs.virtual_loop import on_virtual_time

BYTES_PER_SECOND = 125_000


class Line:
    """One direction of the link. Its buffer has no limit."""

    free_at = 0.0

    def send(self, message, receive):
        loop = asyncio.get_running_loop()
        self.free_at = max(self.free_at, loop.time()) + (len(message) + 50) / BYTES_PER_SECOND
        loop.call_at(self.free_at + 0.02, receive, message)


class Worker(Session):
    """A worker's session with a node of its own. It is also the user of all streams at both ends."""

    def __init__(self, up, down):
        self._loop = asyncio.get_running_loop()
        super().__init__(LIMITS, "worker", lambda: self._loop.call_soon(self._flush))
        self.clock, self.is_paced, self._up, self._down = self._loop.time, True, up, down
        self.pool = WorkerPool("v1", "node", Limits())
        self.node = self.pool.accept("worker", "", self.wake)
        self.node.mux.accept = self.accept
        self.is_frozen, self.arrived_bytes = False, 0
        self.node.receive(self.take())
        self.receive(self.node.take())
        self._send_heartbeat()

    def accept(self, stream):
        return SimpleNamespace(received=self._count, lost=lambda *_: None)

    def _count(self, data):
        self.arrived_bytes += len(data)

    def _flush(self):
        for message in iter(self.node.take, None):
            self._down.send(message, self.receive)
        while not self.is_frozen and (message := self.take()) is not None:
            self._up.send(message, self.node.receive)

    def _send_heartbeat(self):
        if not self.is_frozen:
            self._up.send(b"", self.node.receive)
            self._loop.call_later(HEARTBEAT_SECONDS, self._send_heartbeat)


@pytest.mark.parametrize("sizes", [[6 * MIB], [100_000] * 60], ids=["large", "many"])
@pytest.mark.parametrize("direction", ["up", "down"])
@pytest.mark.parametrize("busy", [1, 2])
@on_virtual_time
async def test_three_sessions_survive_the_first_bursts_on_a_full_link_and_never_stall_afterwards(
    sizes, direction, busy
):
    up, down = Line(), Line()
    workers = [Worker(up, down) for _ in range(3)]
    for worker in workers[:busy]:
        for number, size in enumerate(sizes, 1):
            (worker if direction == "up" else worker.node.mux).put(number, bytes(size))
    bursts_seconds = busy * BURST_BYTES // BYTES_PER_SECOND
    await asyncio.sleep(bursts_seconds + 3)
    assert [each.node.ended for each in workers] == [None] * 3
    for _ in range(busy * sum(sizes) // BYTES_PER_SECOND - bursts_seconds - 10):
        assert [each.node.is_stalled for each in workers] == [False] * 3
        assert [each.node.mux.is_backed_up for each in workers] == [True] * busy + [False] * (3 - busy)
        await asyncio.sleep(1)
    await asyncio.sleep(10)
    assert [each.arrived_bytes for each in workers[:busy]] == [sum(sizes)] * busy


@on_virtual_time
async def test_a_worker_that_freezes_during_an_upload_loses_its_session_in_the_usual_time():
    worker = Worker(Line(), Line())
    worker.put(1, bytes(16 * MIB))
    await asyncio.sleep(60)
    assert worker.node.ended is None
    worker.is_frozen = True
    await asyncio.sleep((LOST_TICKS + 1) * HEARTBEAT_SECONDS + 0.1)
    assert worker.node.ended is not None


@on_virtual_time
async def test_new_attempts_avoid_a_worker_whose_link_is_full():
    worker = Worker(Line(), Line())
    other, _ = connect(worker.pool, "other")
    worker.put(1, bytes(MIB))
    await asyncio.sleep(2)
    assert {opened(worker.pool).stream.session for _ in range(5)} == {other.mux}


@on_virtual_time
async def test_the_time_for_checking_a_journal_leaves_out_its_transfer():
    worker, loop = Worker(Line(), Line()), asyncio.get_running_loop()
    began_at, journal = loop.time(), encode_frame(MessageType.CHECK_JOURNAL, bytes(20 * BYTES_PER_SECOND))
    with pytest.raises(journal_check.CheckFailed):
        await journal_check.check_journal(worker.node.mux, journal, 1)
    assert loop.time() - began_at == pytest.approx(20 + journal_check.ANSWER_SECONDS, abs=1)
