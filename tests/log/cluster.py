"""Several production log nodes in one process, on an in-memory network, simulated disks and virtual time.

Time advances only in `run` and `until`, and every run is reproducible.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence

import msgspec
from msgspec.structs import replace

from holdfast_log import Entry, EntryKind, LogNode, LogOptions, NodeIdentity
from holdfast_log.network.transport_memory import MemoryNetwork, MemoryTransport
from holdfast_log.node.replica import Replica
from holdfast_log.raft.membership import Configuration
from holdfast_log.raft.options import RaftOptions
from holdfast_log.runtime.files import read_file, write_all
from holdfast_log.runtime.virtual_time import VirtualTime, VirtualWorker
from holdfast_log.simulated_disk import SimulatedDisk, Survival, keep_nothing

NAMES = ("a", "b", "c")
RAFT = RaftOptions(inflight_messages_max=8)
OPTIONS = LogOptions(segment_bytes=16 * 1024, disk_reserve_bytes=0, raft=RAFT)


class StoredEntry(msgspec.Struct):
    term: int
    index: int
    kind: int
    payload: bytes


class Tables:
    """A consumer whose state is the list of all entries, stored on a simulated disk by `write_back` and snapshots."""

    def __init__(self, disk: SimulatedDisk, path: str) -> None:
        self.entries: list[Entry] = []
        self.leads: int | None = None  # the term in which this replica leads
        self.leader: str | None = None
        self.installed: list[int] = []
        self.fails_to_install: Exception | None = None
        self.fails_to_copy: Exception | None = None
        self._disk = disk
        self._path = path
        disk.make_directory(path)
        if "tables" in disk.list_directory(path):
            self._load(f"{path}/tables")

    @property
    def applied_index(self) -> int:
        return self.entries[-1].index if self.entries else 0

    @property
    def payloads(self) -> list[bytes]:
        return [entry.payload for entry in self.entries if entry.kind is EntryKind.NORMAL]

    def write_back(self) -> int:
        """Make the state durable and return its applied index."""
        self._write(f"{self._path}/tables.new", sync=True)
        self._disk.rename(f"{self._path}/tables.new", f"{self._path}/tables")
        self._disk.sync_directory(self._path)
        return self.applied_index

    # ------------------------------------------------------------ LogConsumer

    def on_committed(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            assert entry.index == self.applied_index + 1
            self.entries.append(entry)

    def on_leader(self, term: int) -> None:
        self.leads, self.leader = term, None

    def on_follower(self, term: int, leader: str | None) -> None:
        self.leads, self.leader = None, leader

    def on_writable(self) -> None: ...

    # ------------------------------------------------------------ SnapshotHooks

    def take_snapshot(self, path: str, done: Callable[[int | None, BaseException | None], None]) -> None:
        self._write(path, sync=False)
        if self.fails_to_copy is not None:
            done(None, self.fails_to_copy)
            return
        done(self.applied_index, None)

    def install_snapshot(self, path: str, index: int, done: Callable[[BaseException | None], None]) -> None:
        if self.fails_to_install is not None:
            done(self.fails_to_install)
            return
        self._disk.rename(path, f"{self._path}/tables")
        self._disk.sync_directory(path.rpartition("/")[0])
        self._disk.sync_directory(self._path)
        self._load(f"{self._path}/tables")
        assert self.applied_index == index
        self.installed.append(index)
        done(None)

    def _write(self, path: str, *, sync: bool) -> None:
        rows = [StoredEntry(e.term, e.index, e.kind, e.payload) for e in self.entries]
        handle = self._disk.create(path)
        write_all(self._disk, handle, [msgspec.msgpack.encode(rows)], 0)
        if sync:
            self._disk.fdatasync(handle)
        self._disk.close(handle)

    def _load(self, path: str) -> None:
        rows = msgspec.msgpack.decode(read_file(self._disk, path), type=list[StoredEntry])
        self.entries = [Entry(row.term, row.index, EntryKind(row.kind), row.payload) for row in rows]


class Workers(VirtualTime):
    """Virtual time that records the workers that it creates, so that a node's crash can stop them."""

    def __init__(self, job_seconds: Callable[[str], float]) -> None:
        super().__init__(job_seconds)
        self.made: list[VirtualWorker] = []

    def worker(self, name: str) -> VirtualWorker:
        self.made.append(super().worker(name))
        return self.made[-1]


class Member:
    """One running node."""

    def __init__(
        self, log: LogNode, disk: SimulatedDisk, transport: MemoryTransport, workers: list[VirtualWorker]
    ) -> None:
        self.log = log
        self.transport = transport
        self.tables: dict[int, Tables] = {}
        """The consumer of each hosted group."""
        self.workers = workers
        self.failures: list[BaseException] = []
        self._disk = disk
        log.on_fatal = self.failures.append
        for partition in log.hosted:
            self._consume(partition)

    def _consume(self, partition: int) -> None:
        tables = self.tables[partition] = Tables(self._disk, f"/tables/{partition}")
        self.log.group(partition).start(tables, tables.applied_index, tables)

    def open(self, partition: int = 0) -> Replica:
        """Join an existing group."""
        replica = self.log.open_group(partition)
        self._consume(partition)
        return replica

    def drop(self, partition: int = 0) -> None:
        """Drop a group from which this node was dismissed."""
        self.log.drop_group(partition, lambda: self._remove_tables(partition))
        del self.tables[partition]

    def _remove_tables(self, partition: int) -> None:
        for name in self._disk.list_directory(f"/tables/{partition}"):
            self._disk.unlink(f"/tables/{partition}/{name}")

    def group(self, partition: int = 0) -> Replica:
        return self.log.group(partition)


class Cluster:
    def __init__(
        self,
        names: Sequence[str] = NAMES,
        *,
        partitions: int = 1,
        options: LogOptions = OPTIONS,
        seed: int = 1,
        members: Configuration | None = None,
        start: bool = True,
    ) -> None:
        self.names = list(names)
        self.partitions = partitions
        self.options = options
        self.rng = random.Random(seed)
        self.time = Workers(lambda worker: 0.001)
        self.network = MemoryNetwork(self.time, notice_seconds=0.0001)
        self.network.fate = lambda sender, to, parcel: (0.0005,)
        self.disks = {name: SimulatedDisk() for name in names}
        self.bootstrap = members or Configuration.of(names)
        self.nodes: dict[str, Member] = {}
        if start:
            for name in names:
                self.start(name)

    # ------------------------------------------------------------ nodes

    def start(self, name: str, *, bootstrap: Configuration | None = None) -> Member:
        assert name not in self.nodes
        disk = self.disks.setdefault(name, SimulatedDisk())
        transport = self.network.transport("cluster", name)
        for other in self.disks:
            if other != name:
                transport.connect(other, other)
        for running in self.nodes.values():
            running.transport.connect(name, name)
        self.time.made.clear()
        configuration = bootstrap or self.bootstrap
        log = LogNode.recover(
            "/data",
            identity=NodeIdentity("cluster", name),
            partitions=self.partitions,
            options=self.options,
            disk=disk,
            scheduler=self.time,
            transport=transport,
            members=lambda group: configuration,
        )
        node = self.nodes[name] = Member(log, disk, transport, list(self.time.made))
        log.activate()
        return node

    def crash(self, name: str, survive: Survival = keep_nothing, *, noticed: bool = True) -> None:
        """Cut the node's power. Its disk retains the synced data and whatever ``survive`` selects."""
        node = self.nodes.pop(name)
        for worker in node.workers:
            worker.crash()
        node.log._closed = True
        self.network.crash(name, noticed=noticed)
        self.disks[name].crash(survive)

    def restart(self, name: str) -> Member:
        self.crash(name)
        return self.start(name)

    def wipe(self, name: str) -> None:
        """Replace the node's disk with an empty one."""
        self.disks[name] = SimulatedDisk()

    # ------------------------------------------------------------ time

    def run(self, seconds: float) -> None:
        self.time.run(seconds)
        self.check()

    def until(self, condition: Callable[[], bool], seconds_max: float = 30.0) -> None:
        done = self.time.run_until(condition, seconds_max)
        self.check()
        assert done, f"not within {seconds_max} s of virtual time; {self.describe()}"

    def check(self) -> None:
        for name, node in self.nodes.items():
            assert not node.failures, (name, node.failures)
        for partition in range(self.partitions):
            logs = [node.tables[partition].entries for node in self.hosts(partition).values()]
            for one in logs:
                for other in logs:
                    common = min(len(one), len(other))
                    assert one[:common] == other[:common], "all replicas have the same entries"

    def describe(self) -> str:
        return "; ".join(
            f"{name}: {node.group(p).raft.role.value} of term {node.group(p).term}, "
            f"{node.group(p).commit_index}/{node.group(p).last_index}"
            for name, node in self.nodes.items()
            for p in node.tables
        )

    # ------------------------------------------------------------ groups

    def hosts(self, partition: int = 0) -> dict[str, Member]:
        return {name: node for name, node in self.nodes.items() if partition in node.tables}

    def leader(self, partition: int = 0) -> str | None:
        """Return the serving leader with the highest term, if any."""
        leading = [
            (node.group(partition).term, name)
            for name, node in self.hosts(partition).items()
            if node.group(partition).raft.serves
        ]
        return max(leading)[1] if leading else None

    def elect(self, partition: int = 0) -> str:
        self.until(lambda: self.leader(partition) is not None)
        leader = self.leader(partition)
        assert leader is not None
        return leader

    def propose(self, *payloads: bytes, partition: int = 0) -> None:
        """Propose on the leader, and wait until it has delivered the payloads."""
        leader = self.nodes[self.elect(partition)]
        index = 0
        for payload in payloads:
            _, index = leader.group(partition).propose(payload)
        self.until(lambda: leader.tables[partition].applied_index >= index)

    def settle(self, partition: int = 0) -> None:
        """Wait until all running replicas have applied the leader's whole log."""
        leader = self.nodes[self.elect(partition)].group(partition)
        self.until(
            lambda: all(
                node.tables[partition].applied_index == leader.last_index for node in self.hosts(partition).values()
            )
        )

    def payloads(self, partition: int = 0) -> dict[str, list[bytes]]:
        return {name: node.tables[partition].payloads for name, node in self.hosts(partition).items()}


def with_options(**changes: object) -> LogOptions:
    return replace(OPTIONS, **changes)  # type: ignore[arg-type]


ABC = Configuration.of("abc")


def other_than(cluster: Cluster, *names: str) -> str:
    return next(name for name in cluster.names if name not in names)


def settle_membership(cluster: Cluster) -> None:
    """Wait until every node sees all three as trusted voters."""
    cluster.until(
        lambda: all(
            node.group().raft.configuration == ABC
            and not node.group().trust.flagged
            and node.group().raft.vote_allowed
            and not node.group().trust.distrusted
            for node in cluster.nodes.values()
        )
    )


def settled(*, seed: int = 1) -> Cluster:
    cluster = Cluster(seed=seed)
    cluster.propose(*[b"%d" % number for number in range(20)])
    cluster.settle()
    cluster.run(2.0)  # let the nodes save their notes about their peers
    return cluster
