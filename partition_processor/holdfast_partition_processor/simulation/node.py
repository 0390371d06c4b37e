"""One machine and the node on it: what survives a crash, and what is made anew at each start."""

from __future__ import annotations

import copy
import errno
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from holdfast_log.network.messages import Parcel
from holdfast_log.network.transport import Transport
from holdfast_log.network.transport_memory import MemoryNetwork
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
from holdfast_partition_processor.leader.clock import SteadyClock
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.simulation.assembly import CLUSTER, DIRECTORY, LOG_GROUP, Assembly, Ground, node_name
from holdfast_partition_processor.simulation.endpoint import Endpoint
from holdfast_partition_processor.simulation.plan import Crash
from holdfast_partition_processor.simulation.service_checks import DIGEST_EVERY
from holdfast_partition_processor.simulation.shipping import FindLeader, Shipping
from holdfast_partition_processor.simulation.surroundings import Surroundings
from holdfast_partition_processor.simulation.tables_file import INJECTED, TablesImage

CAPACITY_BYTES = 1 << 40


def keeping(crash: Crash, dice: random.Random) -> Survival:
    """What a loss of power leaves of what was not synced."""
    match crash.keep:
        case "everything":
            return keep_everything
        case "prefix":
            return keep_first(dice.randrange(4096))
        case "sectors":
            return keep_some_sectors(dice)
        case _:
            return keep_nothing


@dataclass
class Backup:
    """What was on a machine's disk at some time."""

    disk: SimulatedDisk
    tables: list[TablesImage]
    durable: DurableState


class SimulatedNode:
    def __init__(
        self,
        around: Surroundings,
        number: int,
        endpoint: Endpoint,
        catalog: Catalog,
        network: MemoryNetwork,
        find_leader: FindLeader,
    ) -> None:
        self.name = node_name(number)
        self.number = number
        self._around = around
        self.disk = self._empty_disk()
        self.tables = [TablesImage() for _ in range(around.settings.partitions)]
        self.durable = DurableLog(self.disk, f"{DIRECTORY}/journal", self._on_record)
        self.wall_offset_ms = 0
        """Of this machine's clock, which only `World.jump_clock` changes."""

        self.slow_seconds = 0.0  # more than usual, for each job of the journal's worker
        self.rotten = False
        """Something durable was damaged: the node must not start on it."""

        self.refused: BaseException | None = None
        """Why it does not start."""

        self.process: Process | None = None
        self.parts: Assembly | None = None
        """While the node is up."""

        self.on_exit: Callable[[float], None] = lambda down_seconds: None
        """The process has ended; it is to be started again after so many seconds."""

        self._endpoint = endpoint
        self._catalog = catalog
        self._network = network
        self._find_leader = find_leader
        self._armed: list[tuple[Crash, int]] = []
        self._process_disk: ProcessDisk | None = None
        self._disk_dice = around.dice("disk", number)
        self._crash_dice = around.dice("crash", number)
        self._shipping_dice = around.dice("shipping", number)
        self._drift = around.settings.clock_drift * around.dice("drift", number).uniform(-1, 1)
        self._life = 0

    @property
    def processors(self) -> list[PartitionProcessor]:
        return self.parts.processors if self.parts is not None else []

    # ------------------------------------------------------------ living

    def start(self) -> None:
        if self.process is not None or self.refused is not None:
            return
        self._life += 1
        self._note(f"starts, life {self._life}")
        self.process = Process(
            self._around.time,
            self.name,
            job_seconds=self._job_seconds,
            on_point=self._on_point,
            report=self._around.report,
            on_ran=self._check,
            clock_rate=1.0 + self._drift,
        )
        for group in self._around.groups.values():
            group.on_started(self.name)
        self.process.run(self._boot)

    def crash(self, crash: Crash) -> None:
        """The process ends, or the machine loses power."""
        process = self.process
        if process is None:
            return
        self._note(f"{'loses power' if crash.power else 'is killed'} {crash.point}")
        self._end()
        if crash.power:
            self.disk.crash(keeping(crash, self._crash_dice), keep_names=crash.keep_names)
            self.durable.power_lost()
        self._network.crash(self.name, noticed=not crash.power)
        self.on_exit(crash.down_seconds)

    def stop(self, down_seconds: float) -> None:
        """In an orderly way."""
        process, parts = self.process, self.parts
        if process is not None and parts is not None:
            self._note("stops")
            process.run(lambda: process.loop.create_task(self._stop(process, parts, down_seconds)))

    async def _stop(self, process: Process, parts: Assembly, down_seconds: float) -> None:
        try:
            await parts.close()
        except OSError as error:
            self._failed(error)
            return
        if self.process is process:
            self._note("has stopped")
            self._around.milestones.reach("orderly stop")
            self.crash(Crash(0, self.number, down_seconds=down_seconds))

    def _boot(self) -> None:
        process = self.process
        assert process is not None
        self._process_disk = ProcessDisk(self.disk, process, self.durable.synced)
        try:
            parts = Assembly(self._ground(process, self._process_disk))
        except WalCorrupted as error:
            self._refuse(error)
            return
        except OSError as error:
            self._failed(error)
            return
        require(not self.rotten, "rot is found", f"{self.name} starts on a damaged journal")
        if parts.log.wal.torn_bytes:
            self._around.milestones.reach("torn tail at restart")
        self.parts = parts
        parts.begin()

    def _ground(self, process: Process, disk: ProcessDisk) -> Ground:
        return Ground(
            self._around,
            self.name,
            process,
            disk,
            self.tables,
            self._transport(process),
            self._endpoint.sessions(process),
            self._catalog,
            Shipping(self, process, self._find_leader, self._shipping_delay),
            SteadyClock(self._wall_ms, lambda: process.now() * 1000),
            lambda group: partial(self._on_entries, group),
            self._failed,
        )

    def _transport(self, process: Process) -> Transport | None:
        settings = self._around.settings
        if settings.nodes == 1:
            return None
        transport = ProcessTransport(self._network.transport(CLUSTER, self.name), process, self._on_sent)
        for number in range(settings.nodes):
            if number != self.number:
                transport.connect(node_name(number), "")
        return transport

    def _failed(self, error: BaseException) -> None:
        """The node can't go on, and its process must end."""
        what = str(error).partition(INJECTED)[2].partition(":")[0].partition(";")[0].strip()
        if self.parts is None and isinstance(error, OSError) and error.errno == errno.ENOSPC:
            what = "a start without room"  # a damaged journal was set aside, and a new one has to be begun
        if not what:
            self._around.report(error)
            return
        self._note(f"fails at {what}")
        self._around.milestones.reach(f"ends after an error of {what}")
        process = self.process
        assert process is not None
        process.call_soon(lambda: self.crash(Crash(0, self.number)))

    def _refuse(self, error: WalCorrupted) -> None:
        """It does not start."""
        if INJECTED in str(error):  # it could not read now, which says nothing about later
            self._failed(error)
            return
        if not self.rotten:
            self._around.report(Violation("refuses to start", str(error)))
        self._note("refuses to start")
        self.refused = error
        self._end()

    def _end(self) -> None:
        assert self.process is not None
        assert self._process_disk is not None
        self.process.end()
        self._process_disk.release_handles()
        self.process, self.parts, self._process_disk = None, None, None

    # ------------------------------------------------------------ what goes wrong

    def arm(self, crash: Crash) -> None:
        """Let the process end at a named point."""
        self._armed.append((crash, crash.nth))

    def heal(self) -> None:
        """Nothing goes wrong any more; what is broken already has to be lived with."""
        self._armed = []
        self.disk.heal()
        self.empty_disk()
        self.hurry()
        for image in self.tables:
            image.broken = False
        if self.process is not None:
            self.process.resume()

    def fill_disk(self) -> None:
        if f"{DIRECTORY}/identity.json" not in self.disk.paths():
            return  # a node begins on a new disk only if there is room
        self.disk.capacity_bytes = self.disk.used_bytes()
        for image in self.tables:
            image.full = True

    def empty_disk(self) -> None:
        self.disk.capacity_bytes = CAPACITY_BYTES
        for image in self.tables:
            image.full = False

    def hurry(self) -> None:
        self.slow_seconds = 0.0

    def rot(self, place: float, bit: int) -> None:
        """Flip a bit of what is durable for sure (the last flush might pass for torn), and start from that."""
        here = set(self.disk.paths())
        flushes = [flush for flush in self.durable.flushes[:-1] if flush[0] in here]
        if not flushes:
            return
        self.crash(Crash(0, self.number))
        path, start, end = flushes[int(place * len(flushes))]
        self.disk.flip(path, start + bit // 8 % (end - start), bit % 8)
        if self._around.settings.nodes == 1:
            self.rotten = True
        else:
            self.durable.replaced(self.disk)  # the journal is set aside, and begins anew

    def backup(self) -> Backup:
        """The disk as it would be after a loss of power now."""
        disk = copy.deepcopy(self.disk)
        disk.crash()
        return Backup(disk, copy.deepcopy(self.tables), self.durable.copy())

    def replace_disk(self, backup: Backup | None, down_seconds: float) -> None:
        """By an empty one, or by one that was copied before."""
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
        disk.short_writes = self._around.settings.short_writes
        return disk

    # ------------------------------------------------------------ what the world decides

    def _wall_ms(self) -> int:
        return self._around.now_ms() + self.wall_offset_ms

    def _job_seconds(self, worker: str) -> float:
        settings, luck = self._around.settings, self._disk_dice.random()
        if worker == "tables":
            return settings.tables_ms * luck / 500
        return settings.disk_ms * luck / 500 + (self.slow_seconds if worker == "wal" else 0.0)

    def _shipping_delay(self) -> float:
        return self._around.settings.network_ms * self._shipping_dice.random() / 500

    def _on_point(self, point: str) -> None:
        for place, (crash, left) in enumerate(self._armed):
            if crash.point == point:
                self._armed[place] = (crash, left - 1)
                if left == 1:
                    del self._armed[place]
                    self._around.milestones.reach(f"crash at {point}")
                    self.crash(crash)
                    return

    # ------------------------------------------------------------ looking on

    def _check(self) -> None:
        if self.parts is None:
            return
        for number, group in self._around.groups.items():
            replica = self.parts.log.group(number)
            group.on_step(self.name, replica.raft)
            if replica.failure is not None and INJECTED not in str(replica.failure):
                self._around.report(replica.failure)
        for processor in self.processors:
            if processor.failure is not None and INJECTED not in str(processor.failure):
                self._around.report(processor.failure)

    def _on_record(self, number: int, before: DurableGroup, record: ScannedRecord, checksum: int) -> None:
        try:
            self._around.groups[number].on_record(self.name, before, record, checksum)
        except Violation as violation:  # the worker that syncs would take it for an error of the disk
            self._around.report(violation)

    def _on_sent(self, parcel: Parcel) -> None:
        self._around.groups[parcel.group].on_sent(parcel.message)

    def _on_entries(self, number: int, entries: Sequence[Entry], apply: Callable[[Sequence[Entry]], None]) -> None:
        """The log hands over: in pieces that end where tables are compared."""
        assert self.parts is not None
        group = self._around.groups[number]
        group.on_step(self.name, self.parts.log.group(number).raft)
        group.on_handed_over(self.name, entries)
        start = 0
        for position, entry in enumerate(entries):
            if number == LOG_GROUP:
                self._around.ledger.on_entry(entry)
                continue
            self._around.services.on_entry(number, entry)
            if entry.index % DIGEST_EVERY == 0:
                self._apply(entries[start : position + 1], apply)
                start = position + 1
                processor = self.processors[number]
                if processor.applied_index == entry.index:  # one that closes applies no more
                    self._around.services.compare(number, entry.index, processor.storage, self.name)
        if start < len(entries):
            self._apply(entries[start:], apply)

    def _apply(self, entries: Sequence[Entry], apply: Callable[[Sequence[Entry]], None]) -> None:
        process = self.process
        assert process is not None
        process.point("apply: before")
        apply(entries)
        process.point("apply: after")

    def _note(self, what: str) -> None:
        self._around.history.note(f"{self.name} {what}")
