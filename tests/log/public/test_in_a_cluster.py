"""A public log on three nodes, with simulated disks and virtual time.

The guarantees must hold when leaders die, when power fails everywhere, and when a node returns after the log was
trimmed far beyond its position.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator, Sequence

import pytest
from msgspec.structs import replace

from holdfast_log import LogNode, NodeIdentity
from holdfast_log.network.transport_memory import MemoryNetwork
from holdfast_log.public.errors import LogNotLed
from holdfast_log.public.options import PublicLogOptions
from holdfast_log.public.public_log import PublicLog
from holdfast_log.public.reader import LogReader
from holdfast_log.raft.membership import Configuration
from holdfast_log.simulated_disk import SimulatedDisk
from holdfast_log.types import LogError, public_log_group
from tests.log.cluster import OPTIONS, Workers
from tests.log.public.world import Outcome, append, trim

NAMES = ("a", "b", "c")
LOG_OPTIONS = replace(OPTIONS, tail_bytes_max=4_000, tail_entries_max=10)


class Cluster:
    def __init__(self, seed: int = 1) -> None:
        self.time = Workers(lambda worker: 0.001)
        self.network = MemoryNetwork(self.time, notice_seconds=0.0001)
        self.network.fate = lambda sender, to, parcel: (0.0005,)
        self.disks = {name: SimulatedDisk() for name in NAMES}
        self.nodes: dict[str, LogNode] = {}
        self.logs: dict[str, PublicLog] = {}
        self.failures: list[BaseException] = []
        self._workers: dict[str, Sequence[object]] = {}
        for name in NAMES:
            self.start(name)

    def start(self, name: str) -> None:
        transport = self.network.transport("cluster", name)
        for other in NAMES:
            if other != name:
                transport.connect(other, other)
        self.time.made.clear()
        node = LogNode.recover(
            "/data",
            identity=NodeIdentity("cluster", name),
            partitions=0,
            public_logs=1,
            options=LOG_OPTIONS,
            disk=self.disks[name],
            scheduler=self.time,
            transport=transport,
            members=lambda group: Configuration.of(NAMES),
        )
        node.on_fatal = self.failures.append
        self._workers[name] = list(self.time.made)
        options = PublicLogOptions(recent_bytes=1, entry_bytes=500)
        group = node.group(public_log_group(0))
        log = PublicLog(0, group, options, disk=self.disks[name], call_soon=self.time.call_soon)
        log.start()
        self.nodes[name], self.logs[name] = node, log
        node.activate()

    def crash(self, name: str) -> None:
        """Cut the node's power."""
        node = self.nodes.pop(name)
        del self.logs[name]
        for worker in self._workers.pop(name):
            worker.crash()  # type: ignore[attr-defined]
        node._closed = True
        self.network.crash(name)
        self.disks[name].crash()

    def until(self, condition: object, seconds: float = 60.0) -> None:
        assert callable(condition)
        assert self.time.run_until(condition, seconds), f"not within {seconds} s of virtual time"
        assert not self.failures, self.failures

    def leader(self) -> PublicLog:
        self.until(lambda: any(log.serves for log in self.logs.values()))
        return next(log for log in self.logs.values() if log.serves)

    def leader_known(self) -> bool:
        return any(log.group.leader is not None for log in self.logs.values())

    def leader_name(self) -> str:
        leader = self.leader()
        return next(name for name, log in self.logs.items() if log is leader)

    def append(self, *records: bytes, producer: bytes = b"", sequence: int = 0) -> Outcome:
        """Append on the leader and wait for the outcome."""
        outcome = append(self.leader(), *records, producer=producer, sequence=sequence)
        self.until(lambda: outcome.answered)
        return outcome

    def settle(self) -> None:
        tail = self.leader().state.next_offset
        self.until(lambda: all(log.readable and log.state.next_offset == tail for log in self.logs.values()))

    def contents(self, name: str) -> list[bytes]:
        """Return all records of that replica, read through a `LogReader`."""
        log, found = self.logs[name], list[bytes]()

        async def read() -> None:
            reader = LogReader(log, log.state.first_offset, asyncio.Lock())
            while records := await reader.next(50, 1_000):
                found.extend(records)

        work = asyncio.new_event_loop()
        try:
            task = work.create_task(read())
            while not task.done():
                work.run_until_complete(asyncio.sleep(0))
                self.time.run(0.01)  # let the disk worker run
            task.result()
        finally:
            work.close()
        return found


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    yield cluster
    assert not cluster.failures


def test_all_replicas_can_be_read(cluster: Cluster) -> None:
    offsets = [cluster.append(b"%d" % number).offset for number in range(20)]
    assert offsets == list(range(20))
    cluster.settle()
    for name in NAMES:
        assert cluster.contents(name) == [b"%d" % number for number in range(20)]


def test_a_retry_is_deduplicated_by_the_next_leader(cluster: Cluster) -> None:
    first = cluster.append(b"a", b"b", producer=b"p")
    cluster.append(b"other")
    cluster.crash(cluster.leader_name())
    assert cluster.append(b"a", b"b", b"c", producer=b"p").appended is not None
    assert first.offset == 0
    cluster.settle()
    for name in cluster.logs:
        assert cluster.contents(name) == [b"a", b"b", b"other", b"c"]


def test_an_append_on_a_deposed_leader_fails_and_its_retry_is_stored_once(cluster: Cluster) -> None:
    cluster.append(b"a", producer=b"p")
    old = cluster.leader_name()
    cluster.network.isolate(old)
    outcome = append(cluster.logs[old], b"b", producer=b"p", sequence=1)
    cluster.until(lambda: outcome.answered)
    assert isinstance(outcome.error, LogNotLed)
    again = cluster.append(b"b", producer=b"p", sequence=1)
    assert again.offset == 1
    cluster.network.heal()
    cluster.settle()
    for name in NAMES:
        assert cluster.contents(name) == [b"a", b"b"]


def test_records_survive_a_power_loss_on_all_nodes(cluster: Cluster) -> None:
    for number in range(10):
        cluster.append(b"%d" % number, producer=b"p", sequence=number)
    for name in NAMES:
        cluster.crash(name)
    for name in NAMES:
        cluster.start(name)
    assert cluster.append(*(b"%d" % number for number in range(10)), b"new", producer=b"p").answered
    cluster.settle()
    for name in NAMES:
        assert cluster.contents(name) == [*(b"%d" % number for number in range(10)), b"new"]


def test_a_replica_behind_the_trim_point_catches_up_by_snapshot(cluster: Cluster) -> None:
    cluster.append(b"early", producer=b"p")
    late = next(name for name in NAMES if name != cluster.leader_name())
    cluster.crash(late)
    for number in range(300):
        cluster.append(b"%d" % number + b"x" * 300, producer=b"q", sequence=number)
    outcome = trim(cluster.leader(), 290)
    cluster.until(lambda: outcome.answered)
    for number in range(300, 305):
        cluster.append(b"%d" % number, producer=b"q", sequence=number)
    assert cluster.leader().group.first_index > 100
    cluster.start(late)
    cluster.settle()
    log = cluster.logs[late]
    assert log.group.first_index > 100, "it caught up without the trimmed entries"
    assert (log.state.first_offset, log.state.next_offset) == (290, 306)
    assert log.state.producers.encode() == cluster.leader().state.producers.encode()
    assert cluster.contents(late) == cluster.contents(cluster.leader_name())

    others = [name for name in NAMES if name != late]
    cluster.crash(others[0])  # the late replica may now lead, and needs the producers' state
    assert cluster.append(b"early", producer=b"p").offset == 0
    cluster.crash(late)
    cluster.start(late)
    cluster.settle()
    assert cluster.logs[late].state.first_offset == 290


def test_a_linearizable_read_on_a_follower_sees_acknowledged_records(cluster: Cluster) -> None:
    cluster.append(b"warm up")
    follower = next(log for log in cluster.logs.values() if not log.serves)
    for number in range(20):
        cluster.append(b"%d" % number)
        seen: list[int] = []
        follower.confirm_read(lambda seen=seen: seen.append(follower.state.next_offset), _refused)  # type: ignore[misc]
        cluster.until(lambda seen=seen: bool(seen))
        assert seen == [number + 2]


def test_a_replica_without_a_quorum_serves_its_committed_records(cluster: Cluster) -> None:
    cluster.append(b"a")
    cluster.append(b"b")
    cluster.settle()
    for name in NAMES:
        cluster.crash(name)
    cluster.start("a")
    cluster.until(lambda: cluster.logs["a"].readable)
    assert cluster.contents("a") in ([b"a"], [b"a", b"b"])
    assert cluster.leader_known() is False


def _refused(error: LogError) -> None:
    raise AssertionError(error)


@pytest.mark.parametrize("seed", range(8))
def test_retrying_producers_survive_crashes_of_any_node(seed: int) -> None:
    """A producer that retries unacknowledged appends has each of its records in the log once, in order."""
    source, cluster = random.Random(seed), Cluster(seed)
    acknowledged, total = 0, 60
    while acknowledged < total:
        count = source.randrange(1, 6)
        records = [b"%d" % number for number in range(acknowledged, min(total, acknowledged + count))]
        log = cluster.leader()
        outcome = Outcome()
        try:
            log.append(b"p", acknowledged, records, outcome.done, outcome.failed)
        except LogError:
            continue
        cluster.time.run(source.choice((0.0, 0.001, 0.002, 0.005)))
        if source.random() < 0.3:
            name = source.choice(list(cluster.nodes))
            cluster.crash(name)
            cluster.start(name)
        cluster.until(lambda: outcome.answered or log not in cluster.logs.values())  # noqa: B023 - used immediately
        if outcome.appended is not None:
            acknowledged += len(records)
    cluster.settle()
    for name in NAMES:
        assert cluster.contents(name) == [b"%d" % number for number in range(total)]
