"""What runs in one process of a node: the production parts, put together as a node does it, on simulated ground."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from holdfast_log.network.transport import Transport
from holdfast_log.node.log_node import LogNode
from holdfast_log.node.options import LogOptions
from holdfast_log.node.replica import Replica
from holdfast_log.public.options import PublicLogOptions
from holdfast_log.public.public_log import PublicLog
from holdfast_log.raft.membership import Configuration
from holdfast_log.raft.options import RaftOptions
from holdfast_log.simulation.process import Process, VirtualExecutor
from holdfast_log.simulation.process_io import ProcessDisk
from holdfast_log.types import Entry, LogConsumer, PartitionLog, ReadableLog, SnapshotHooks, public_log_group
from holdfast_log.wal.identity import NodeIdentity
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.invoker.host import Sessions
from holdfast_partition_processor.invoker.invoker import Invoker
from holdfast_partition_processor.invoker.options import InvokerOptions
from holdfast_partition_processor.leader.leadership import LeaderDuties, LeaderHost
from holdfast_partition_processor.leader.ordered_sender import Courier
from holdfast_partition_processor.leader.processor import PartitionProcessor, ProcessorOptions
from holdfast_partition_processor.model.counts import AttemptCounts
from holdfast_partition_processor.simulation.plan import Settings
from holdfast_partition_processor.simulation.surroundings import Surroundings
from holdfast_partition_processor.simulation.tables_file import TablesFile, TablesImage
from holdfast_partition_processor.tables.store import LmdbStore, StoreOptions
from holdfast_partition_processor.tables.store_file import StoreFile
from holdfast_partition_processor.tables.write_back import WriteBackOptions

DIRECTORY = "/data"
CLUSTER = "simulation"
LOG_GROUP = public_log_group(0)


def node_name(number: int) -> str:
    return f"n{number}"


def log_options(settings: Settings) -> LogOptions:
    alone = settings.nodes == 1
    return LogOptions(
        segment_bytes=settings.segment_bytes,
        flushes_in_flight_max=settings.flushes_in_flight_max,
        flush_bytes_max=settings.flush_bytes_max,
        replay_batch_bytes=settings.replay_batch_bytes,
        rewrite_segments_behind=settings.rewrite_segments_behind,
        disk_reserve_bytes=0,
        full_retry_seconds=0.1,
        tick_seconds=settings.tick_seconds,
        tail_bytes_max=settings.log_tail_bytes,
        raft=RaftOptions(
            election_ticks_min=settings.election_ticks,
            append_bytes_max=settings.append_bytes_max,
            inflight_messages_max=settings.inflight_messages_max,
            tail_bytes_max=settings.memory_tail_bytes,
            quiesce_ticks=0 if alone else settings.quiesce_ticks,
        ),
    )


@dataclass
class Ground:
    """What a process of a node finds, and whom it tells."""

    around: Surroundings
    name: str
    process: Process
    disk: ProcessDisk
    tables: list[TablesImage]
    transport: Transport | None
    sessions: Sessions
    catalog: Catalog
    courier: Courier
    clock_ms: Callable[[], int]
    on_entries: Callable[[int], OnEntries]
    """By group."""

    failed: Callable[[BaseException], None]


class Assembly:
    """Raises what opening the log raises."""

    def __init__(self, ground: Ground) -> None:
        self._ground = ground
        settings = ground.around.settings
        everybody = Configuration.of([node_name(number) for number in range(settings.voters)])
        newcomer = Configuration.of(())
        founder = ground.name in everybody.members
        self.log = LogNode.recover(
            DIRECTORY,
            identity=NodeIdentity(CLUSTER, ground.name),
            partitions=settings.partitions,
            public_logs=1,
            options=log_options(settings),
            disk=ground.disk,
            scheduler=ground.process,
            transport=ground.transport,
            members=lambda group: everybody if founder else newcomer,
        )
        self.log.on_fatal = ground.failed

        self._counts = AttemptCounts()
        self.processors = [self._processor(number) for number in range(settings.partitions)]
        group = WatchedLog(self.log.group(LOG_GROUP), ground.on_entries(LOG_GROUP))
        self.public_log = PublicLog(
            0,
            cast(ReadableLog, group),
            PublicLogOptions(recent_bytes=settings.replay_batch_bytes, entry_bytes=settings.flush_bytes_max),
            disk=ground.disk,
            call_soon=ground.process.call_soon,
        )

    def begin(self) -> None:
        for processor in self.processors:
            processor.start()
        self.public_log.start()
        self.log.activate()

    async def close(self) -> None:
        """In an orderly way."""
        self.public_log.close()
        for processor in self.processors:
            await processor.close()
        await self.log.close()

    def _processor(self, number: int) -> PartitionProcessor:
        ground, settings = self._ground, self._ground.around.settings
        file = TablesFile(ground.tables[number], number, ground.process, ground.disk)
        executor = VirtualExecutor(ground.process, "tables")
        store = LmdbStore(cast(StoreFile, file), StoreOptions(retry_seconds_min=0.05), executor)
        write_back = WriteBackOptions(
            seconds=settings.checkpoint_seconds,
            pending_bytes=settings.checkpoint_bytes,
            log_tail_entries=settings.log_tail_entries,
        )
        return PartitionProcessor(
            cast(PartitionLog, WatchedLog(self.log.group(number), ground.on_entries(number))),
            store,
            partitions=settings.partitions,
            clock_ms=ground.clock_ms,
            duties=self._duties,
            on_deployments=lambda _: None,
            on_fatal=ground.failed,
            options=ProcessorOptions(write_back=write_back),
        )

    def _duties(self, processor: PartitionProcessor) -> LeaderDuties:
        ground = self._ground
        return LeaderDuties(
            processor,
            invoker=partial(self._invoker, processor.partition),
            courier=ground.courier,
            catalog=lambda: ground.catalog,
        )

    def _invoker(self, partition: int, host: LeaderHost) -> Invoker:
        ground = self._ground
        options = InvokerOptions(concurrent_attempts_max=ground.around.settings.attempts_max, tick_seconds=0.1)
        dice = ground.around.dice("invoker", ground.name, partition)
        return Invoker(host, ground.sessions, lambda: ground.catalog, options, dice, counts=self._counts)


OnEntries = Callable[[Sequence[Entry], Callable[[Sequence[Entry]], None]], None]


class WatchedLog:
    """Stands before a `Replica`, which its consumer sees as ever; what is handed over goes through ``on_entries``."""

    def __init__(self, replica: Replica, on_entries: OnEntries) -> None:
        self._replica = replica
        self._on_entries = on_entries

    def start(self, consumer: LogConsumer, applied_index: int, snapshots: SnapshotHooks | None = None) -> None:
        self._replica.start(WatchedConsumer(consumer, self._on_entries), applied_index, snapshots)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._replica, name)


class WatchedConsumer:
    def __init__(self, consumer: LogConsumer, on_entries: OnEntries) -> None:
        self._consumer = consumer
        self._on_entries = on_entries

    def on_committed(self, entries: Sequence[Entry]) -> None:
        self._on_entries(entries, self._consumer.on_committed)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._consumer, name)
