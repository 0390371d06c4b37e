"""Shared helpers of the log's tests: a recording consumer, and nodes and WALs on a simulated disk."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from pathlib import Path

from holdfast_log import Entry, EntryKind, LogNode, LogOptions, NodeIdentity, Wal
from holdfast_log.record import Record, RecordKind
from holdfast_log.simulated_disk import SimulatedDisk
from tests.waiting import until

IDENTITY = NodeIdentity("test-cluster", "node-1")
DIRECTORY = Path("/data")
WAIT_SECONDS = 10.0


class RecordingConsumer:
    """A consumer that records its callbacks."""

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self.calls: list[str] = []
        self.on_entries: Callable[[Sequence[Entry]], None] = lambda entries: None

    @property
    def payloads(self) -> list[bytes]:
        return [entry.payload for entry in self.entries if entry.kind is EntryKind.NORMAL]

    def on_committed(self, entries: Sequence[Entry]) -> None:
        self.entries += entries
        self.calls.append(f"committed {entries[0].index}-{entries[-1].index}")
        self.on_entries(entries)

    def on_leader(self, term: int) -> None:
        self.calls.append(f"leader {term}")

    def on_follower(self, term: int, leader: str | None) -> None:
        self.calls.append(f"follower {term} {leader}")

    def on_writable(self) -> None:
        self.calls.append("writable")


class OpenNode:
    """A started `LogNode` with a recording consumer for each group."""

    def __init__(self, log: LogNode, consumers: list[RecordingConsumer], failures: list[BaseException]) -> None:
        self.log = log
        self.consumers = consumers
        self.failures = failures

    async def append(self, partition: int, *payloads: bytes) -> None:
        """Propose, and wait until all are committed."""
        group, consumer = self.log.group(partition), self.consumers[partition]
        indexes = [group.propose(payload)[1] for payload in payloads]
        await until(lambda: bool(consumer.entries) and consumer.entries[-1].index >= indexes[-1])


async def open_node(
    disk: SimulatedDisk | None,
    *,
    directory: Path = DIRECTORY,
    partitions: int = 1,
    applied: Sequence[int] = (),
    options: LogOptions | None = None,
    identity: NodeIdentity = IDENTITY,
    start: bool = True,
) -> OpenNode:
    chosen = options or small_options()
    log = await LogNode.open(directory, identity=identity, partitions=partitions, options=chosen, disk=disk)
    node = OpenNode(log, [RecordingConsumer() for _ in range(partitions)], [])
    log.on_fatal = node.failures.append
    for partition, consumer in enumerate(node.consumers):
        log.group(partition).start(consumer, applied[partition] if applied else 0)
    if start:
        await log.start()
    return node


def small_options(segment_bytes: int = 16 * 1024, **others: float) -> LogOptions:
    return LogOptions(segment_bytes=segment_bytes, disk_reserve_bytes=0, full_retry_seconds=0.01, **others)  # type: ignore[arg-type]


def open_wal(disk: SimulatedDisk, *, segment_bytes: int = 16 * 1024) -> Wal:
    return Wal.open("/journal", disk=disk, identity=IDENTITY, segment_bytes=segment_bytes)


def entry(index: int, payload: bytes = b"", *, partition: int = 0, term: int = 1) -> Record:
    return Record(partition, RecordKind.NORMAL, term, index, payload)


def trim(index: int, *, partition: int = 0, term: int = 1) -> Record:
    return Record(partition, RecordKind.TRIM, term, index)


def contents(wal: Wal, partition: int = 0) -> list[bytes]:
    """Return the payloads of all of a partition's entries in the WAL."""
    index = wal.index(partition)
    payloads: list[bytes] = []
    while (following := index.first + len(payloads)) <= index.last:
        payloads += [found.payload for found in wal.read(partition, following, index.last + 1, 1 << 20)]
    return payloads


async def crash(node: OpenNode, disk: SimulatedDisk) -> None:
    """Wait until the node is idle, stop its workers, and cut the power."""
    await until(node.log._is_idle)
    node.log._housekeeper.stopped = True
    node.log._flush_worker.stop()
    node.log._segment_worker.stop()
    disk.crash()


class StallingDisk(SimulatedDisk):
    """A disk whose fdatasync blocks until ``unblocked`` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.unblocked = threading.Event()
        self.unblocked.set()

    def fdatasync(self, handle: int) -> None:
        assert self.unblocked.wait(10)
        super().fdatasync(handle)
