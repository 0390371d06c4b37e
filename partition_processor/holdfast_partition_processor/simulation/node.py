"""One simulated machine and its node: the disk, which survives a crash, and the process, which does not."""

from __future__ import annotations

import copy
import errno
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from holdfast_log.network.messages import DiskMessage, NodeHeartbeat, Parcel
from holdfast_log.network.transport import Transport
from holdfast_log.network.transport_memory import MemoryNetwork
from holdfast_log.node.space import THRESHOLD_BYTES_MAX
from holdfast_log.raft.message import ReadIndexReply
from holdfast_log.record import ScannedRecord
from holdfast_log.simulated_disk import (
    SimulatedDisk,
    Survival,
    keep_everything,
    keep_first,
    keep_nothing,
    keep_some_sectors,
)
from holdfast_log.simulation.durable_log import DurableGroup, DurableLog, DurableState
from holdfast_log.simulation.history import Violation, require
from holdfast_log.simulation.process import Process
from holdfast_log.simulation.process_io import ProcessDisk, ProcessTransport
from holdfast_log.types import Entry, WalCorrupted
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.leader.timing.clock import SteadyClock
from holdfast_partition_processor.model.command import FORMAT_VERSION, PEER_FORMAT_MIN
from holdfast_partition_processor.model.tables import OUTBOX
from holdfast_partition_processor.simulation.components import (
    CLUSTER,
    DIRECTORY,
    LOG_GROUP,
    NodeComponents,
    NodeResources,
    node_name,
)
from holdfast_partition_processor.simulation.courier import FindLeader, SimulatedCourier
from holdfast_partition_processor.simulation.endpoint import Endpoint
from holdfast_partition_processor.simulation.environment import Environment
from holdfast_partition_processor.simulation.plan import Crash
from holdfast_partition_processor.simulation.service_checks import DIGEST_EVERY
from holdfast_partition_processor.simulation.tables_file import INJECTED, TablesImage

CAPACITY_BYTES = 1 << 40
WORKERS = ("wal", "segments", "snapshots", "tables", "threads")
"""The names of all workers of a process."""


def survival_rule(crash: Crash, rng: random.Random) -> Survival:
    """Return the rule that decides which unsynced data survives a power loss."""
    match crash.keep:
        case "everything":
            return keep_everything
        case "prefix":
            return keep_first(rng.randrange(4096))
        case "sectors":
            return keep_some_sectors(rng)
        case _:
            return keep_nothing


@dataclass
class Backup:
    """A copy of a machine's disk."""

    disk: SimulatedDisk
    tables: list[TablesImage]
    durable: DurableState


class SimulatedNode:
    """One machine of the simulated cluster. It starts and ends node processes, and reports their work to the checks."""

    def __init__(
        self,
        env: Environment,
        number: int,
        endpoint: Endpoint,
        catalog: Catalog,
        network: MemoryNetwork,
        find_leader: FindLeader,
    ) -> None:
        self.name = node_name(number)
        self.number = number
        self._env = env
        self.disk = self._empty_disk()
        self.tables = [TablesImage() for _ in range(env.settings.partitions)]
        self.durable = DurableLog(self.disk, f"{DIRECTORY}/journal", self._on_record)
        self.format = FORMAT_VERSION if env.upgrade is None else PEER_FORMAT_MIN
        """The newest format that the installed release reads."""
        self.wall_offset_ms = 0
        """The error of this machine's wall clock, which only a `ClockJump` changes."""

        self.slow_seconds = 0.0  # Extra latency of each job of the WAL's worker.
        self.hung_workers: tuple[str, ...] = ()
        self.is_damaged = False
        """Whether durable data has been damaged, in which case the node must refuse to start."""

        self.refused: BaseException | None = None
        """The error with which the node refused to start."""

        self.courier_ms = env.settings.network_ms
        """The mean delay of this node's messages to other partitions, which have connections of their own."""

        self.process: Process | None = None
        self.components: NodeComponents | None = None
        """The components of the running process; None while the node is down."""

        self.on_exit: Callable[[float], None] = lambda down_seconds: None
        """Called when the process has ended, with the seconds until it should be restarted."""

        self.on_boot: Callable[[NodeComponents], None] = lambda components: None
        """Called in each new process before its components start. It may add parts that live in higher packages."""

        self._endpoint = endpoint
        self._catalog = catalog
        self._network = network
        self._find_leader = find_leader
        self._armed: list[tuple[Crash, int]] = []
        self._process_disk: ProcessDisk | None = None
        self._disk_rng = env.rng("disk", number)
        self._crash_rng = env.rng("crash", number)
        self._courier_rng = env.rng("shipping", number)
        self._drift = env.settings.clock_drift * env.rng("drift", number).uniform(-1, 1)
        self._starts = 0

    @property
    def processors(self) -> list[PartitionProcessor]:
        return self.components.processors if self.components is not None else []

    # ------------------------------------------------------------ lifecycle

    def start(self) -> None:
        if self.process is not None or self.refused is not None:
            return
        self._starts += 1
        self._note(f"starts, life {self._starts}")
        self.process = Process(
            self._env.time,
            self.name,
            job_seconds=self._job_seconds,
            is_hung=lambda worker: worker in self.hung_workers,
            on_point=self._on_point,
            report=self._env.report,
            on_ran=self._check,
            clock_rate=1.0 + self._drift,
        )
        for group in self._env.groups.values():
            group.on_started(self.name)
        if self._env.upgrade is not None and self.format == FORMAT_VERSION:
            self._env.upgrade.upgraded_nodes.add(self.name)
        self.process.run(self._boot)

    def install(self, format: int, down_seconds: float = 0.2) -> None:
        """Replace the node's release by the one with this format, unless that is installed."""
        if format != self.format and self._env.upgrade is not None:
            self._note(f"gets the release of format {format}")
            self.crash(Crash(0, self.number, down_seconds=down_seconds))
            self.format = format

    def crash(self, crash: Crash) -> None:
        """Kill the process, or cut the machine's power."""
        process = self.process
        if process is None:
            return
        self._note(f"{'loses power' if crash.power else 'is killed'} {crash.point}")
        self._end()
        if crash.power:
            self.disk.crash(survival_rule(crash, self._crash_rng), keep_names=crash.keep_names)
            self.durable.power_lost()
        self._network.crash(self.name, noticed=not crash.power)
        self.on_exit(crash.down_seconds)

    def stop(self, down_seconds: float) -> None:
        """Shut the node down gracefully."""
        process, components = self.process, self.components
        if process is not None and components is not None:
            self._note("stops")
            process.run(lambda: process.loop.create_task(self._stop(process, components, down_seconds)))

    async def _stop(self, process: Process, components: NodeComponents, down_seconds: float) -> None:
        try:
            await components.close()
        except OSError as error:
            self._failed(error)
            return
        if self.process is process:
            self._note("has stopped")
            self._env.milestones.reach("orderly stop")
            self.crash(Crash(0, self.number, down_seconds=down_seconds))

    def _boot(self) -> None:
        process = self.process
        assert process is not None
        self._process_disk = ProcessDisk(self.disk, process, self.durable.synced)
        try:
            components = NodeComponents(self._resources(process, self._process_disk))
        except WalCorrupted as error:
            self._refuse(error)
            return
        except OSError as error:
            self._failed(error)
            return
        require(not self.is_damaged, "rot is found", f"{self.name} starts on a damaged WAL")
        if components.log.wal.torn_bytes:
            self._env.milestones.reach("torn tail at restart")
        self.components = components
        self.on_boot(components)
        components.start()

    def _resources(self, process: Process, disk: ProcessDisk) -> NodeResources:
        return NodeResources(
            self._env,
            self.name,
            process,
            disk=disk,
            tables=self.tables,
            transport=self._transport(process),
            sessions=self._endpoint.sessions(process),
            catalog=self._catalog,
            courier=SimulatedCourier(process, self._find_leader, self._courier_delay),
            clock_ms=SteadyClock(self.wall_ms, lambda: process.now() * 1000),
            on_entries=lambda group: partial(self._on_entries, group),
            failed=self._failed,
            format=self.format,
        )

    def report_deliveries(self) -> None:
        """Let the leaders on this node delete the delivered rows of their outboxes now."""
        for processor in self.processors:
            if self.process is not None and processor.is_leading and any(processor.storage.scan_groups(OUTBOX, b"")):
                self.process.run(processor.report_deliveries)

    def _transport(self, process: Process) -> Transport | None:
        settings = self._env.settings
        if settings.nodes == 1:
            return None
        inner = self._network.transport(CLUSTER, self.name)
        inner.hello = replace(inner.hello, format=self.format)
        transport = ProcessTransport(inner, process, self._on_sent)
        for number in range(settings.nodes):
            if number != self.number:
                transport.connect(node_name(number), "")
        return transport

    def _failed(self, error: BaseException) -> None:
        """End the process after a fatal error. An error that no injected fault explains is a violation."""
        what = str(error).partition(INJECTED)[2].partition(":")[0].partition(";")[0].strip()
        if self.components is None and isinstance(error, OSError) and error.errno == errno.ENOSPC:
            what = "a start without room"  # A damaged WAL was set aside, and there is no space for a new one.
        if not what:
            self._env.report(error)
            return
        self._note(f"fails at {what}")
        self._env.milestones.reach(f"ends after an error of {what}")
        process = self.process
        assert process is not None
        process.call_soon(lambda: self.crash(Crash(0, self.number)))

    def _refuse(self, error: WalCorrupted) -> None:
        """Record that the node refuses to start, which is a violation unless its disk was damaged."""
        if INJECTED in str(error):  # An injected read error is transient.
            self._failed(error)
            return
        if not self.is_damaged:
            self._env.report(Violation("refuses to start", str(error)))
        self._note("refuses to start")
        self.refused = error
        self._end()

    def _end(self) -> None:
        assert self.process is not None
        assert self._process_disk is not None
        self.process.end()
        self._process_disk.release_handles()
        self.process, self.components, self._process_disk = None, None, None

    # ------------------------------------------------------------ faults

    def arm(self, crash: Crash) -> None:
        """Crash the process when it reaches a named point."""
        self._armed.append((crash, crash.nth))

    def heal(self) -> None:
        """Stop injecting faults. Damage that is already done remains."""
        self.install(FORMAT_VERSION)
        self._armed = []
        self.disk.heal()
        self.free_disk_space()
        self.reset_disk_latency()
        for image in self.tables:
            image.broken = False
        if self.process is not None:
            self.process.resume()

    def fill_disk(self) -> None:
        if f"{DIRECTORY}/identity.json" not in self.disk.paths():
            return  # A node can initialize a new disk only if it has free space.
        self.disk.capacity_bytes = self.disk.used_bytes()
        for image in self.tables:
            image.full = True

    def crowd_disk(self) -> None:
        """Leave less space than the threshold for new work, but plenty for the work that is accepted."""
        self.disk.capacity_bytes = self.disk.used_bytes() + THRESHOLD_BYTES_MAX // 2
        self.disk.foreign_bytes = CAPACITY_BYTES - self.disk.capacity_bytes

    def free_disk_space(self) -> None:
        self.disk.capacity_bytes, self.disk.foreign_bytes = CAPACITY_BYTES, 0
        for image in self.tables:
            image.full = False

    def reset_disk_latency(self) -> None:
        self.slow_seconds, self.hung_workers = 0.0, ()

    def rot(self, place: float, bit: int) -> None:
        """Flip a durable bit and restart. The last flush is spared, because damage to it looks like a torn write."""
        here = set(self.disk.paths())
        flushes = [flush for flush in self.durable.flushes[:-1] if flush[0] in here]
        if not flushes:
            return
        self.crash(Crash(0, self.number))
        path, start, end = flushes[int(place * len(flushes))]
        self.disk.flip(path, start + bit // 8 % (end - start), bit % 8)
        if self._env.settings.nodes == 1:
            self.is_damaged = True
        else:
            self.durable.abandon()  # The node sets the WAL aside and starts a new one.

    def backup(self) -> Backup:
        """Return a copy of the disk as a power loss would leave it now."""
        disk = copy.deepcopy(self.disk)
        disk.crash()
        return Backup(disk, copy.deepcopy(self.tables), self.durable.copy())

    def replace_disk(self, backup: Backup | None, down_seconds: float) -> None:
        """Replace the disk by the backup, or by an empty disk if ``backup`` is None."""
        self.crash(Crash(0, self.number, power=True, down_seconds=down_seconds))
        if backup is None:
            self.disk, self.tables = self._empty_disk(), [TablesImage() for _ in self.tables]
            self.durable.replaced(self.disk)
        else:
            self.disk, self.tables = backup.disk, backup.tables
            self.durable.replaced(self.disk, backup.durable)
        self._note("has another disk")

    def _empty_disk(self) -> SimulatedDisk:
        disk = SimulatedDisk()
        disk.short_writes = self._env.settings.short_writes
        return disk

    # ------------------------------------------------------------ simulated clocks and latencies

    def wall_ms(self) -> int:
        return self._env.now_ms() + self.wall_offset_ms

    def _job_seconds(self, worker: str) -> float:
        settings, fraction = self._env.settings, self._disk_rng.random()
        if worker == "tables":
            return settings.tables_ms * fraction / 500
        factor = settings.disk_factors[self.number] if settings.disk_factors else 1.0
        return settings.disk_ms * factor * fraction / 500 + (self.slow_seconds if worker == "wal" else 0.0)

    def _courier_delay(self) -> float:
        return self.courier_ms * self._courier_rng.random() / 500

    def _on_point(self, point: str) -> None:
        """Count that the process has reached a named crash point, and crash it if a fault from `arm` is due."""
        for place, (crash, left) in enumerate(self._armed):
            if crash.point == point:
                self._armed[place] = (crash, left - 1)
                if left == 1:
                    del self._armed[place]
                    self._env.milestones.reach(f"crash at {point}")
                    self.crash(crash)
                    return

    # ------------------------------------------------------------ observation

    def _check(self) -> None:
        """Check the Raft invariants, and report any failure of a replica or processor that no fault explains."""
        if self.components is None:
            return
        for number, group in self._env.groups.items():
            replica = self.components.log.group(number)
            group.on_step(self.name, replica.raft)
            if replica.failure is not None and INJECTED not in str(replica.failure):
                self._env.report(replica.failure)
        for processor in self.processors:
            if processor.failure is not None and INJECTED not in str(processor.failure):
                self._env.report(processor.failure)
            if processor.format > self.format:  # That release stops here, and its operator upgrades the node again.
                self._env.milestones.reach("the previous release meets a finished upgrade")
                self._env.time.call_later(0, partial(self.install, FORMAT_VERSION))

    def _on_record(self, number: int, before: DurableGroup, record: ScannedRecord, checksum: int) -> None:
        try:
            self._env.groups[number].on_record(self.name, before, record, checksum)
        except Violation as violation:  # If it were raised, the syncing worker would treat it as a disk error.
            self._env.report(violation)

    def _on_sent(self, parcel: Parcel) -> None:
        if isinstance(parcel.message, DiskMessage | NodeHeartbeat):
            return
        group = self._env.groups[parcel.group]
        if isinstance(parcel.message, ReadIndexReply) and self.components is not None:
            # A leader can commit an entry and answer a read of it in one step, so its commit is checked first.
            group.on_step(self.name, self.components.log.group(parcel.group).raft)
        group.on_sent(parcel.message)

    def _on_entries(self, number: int, entries: Sequence[Entry], apply: Callable[[Sequence[Entry]], None]) -> None:
        """Check and apply committed entries, in pieces that end at the indexes where tables are compared."""
        assert self.components is not None
        group = self._env.groups[number]
        group.on_step(self.name, self.components.log.group(number).raft)
        group.on_handed_over(self.name, entries)
        start = 0
        for position, entry in enumerate(entries):
            if number == LOG_GROUP:
                self._env.ledger.on_entry(entry)
                continue
            self._env.services.on_entry(number, entry)
            if self._env.upgrade is not None:
                self._env.upgrade.on_entry(number, entry)
            if entry.index % DIGEST_EVERY == 0:
                self._apply(entries[start : position + 1], apply)
                start = position + 1
                processor = self.processors[number]
                if processor.applied_index == entry.index:  # A closing processor does not apply entries.
                    self._env.services.compare(number, entry.index, processor.storage, self.name)
        if start < len(entries):
            self._apply(entries[start:], apply)

    def _apply(self, entries: Sequence[Entry], apply: Callable[[Sequence[Entry]], None]) -> None:
        process = self.process
        assert process is not None
        process.point("apply: before")
        apply(entries)
        process.point("apply: after")

    def _note(self, what: str) -> None:
        self._env.history.note(f"{self.name} {what}")
