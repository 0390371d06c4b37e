"""A simulated node that gets more partitions whenever it is restarted."""

from __future__ import annotations

import asyncio
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any, ClassVar

from msgspec.structs import replace

from holdfast_cluster.core.backup.repartition import repartition
from holdfast_cluster.embedding.in_memory.node import DIRECTORY, NAME, SEGMENT_BYTES
from holdfast_log.node.founding import NewWal
from holdfast_log.simulated_disk import SimulatedDisk
from holdfast_log.wal.identity import NodeIdentity, lock_directory
from holdfast_partition_processor.machine.repartition import deliver_messages
from holdfast_partition_processor.machine.retention.kept_failures import total_bytes
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.simulation.queue_checks import queue_faults
from holdfast_partition_processor.tables.memory_store import MemoryStorage, MemoryStore
from holdfast_partition_processor.tables.store import LmdbStore
from tests.partition_processor.tables.memory_snapshots import decode_tables, encode_tables
from tests.programs.pairs.rig import Rig

PARTITIONS_MAX = 18
SHARED = (t.META, t.DEDUP, t.LIMIT_RULE_BOOK, t.RUN_COUNTS, t.PRODUCER_GAPS, t.JOBS, t.JOB_PARTS)
SHARED += (t.FAILURE_RULES, t.KEPT_FAILURE_BYTES, t.QUEUES, t.QUEUE_KEYS, t.QUEUE_TURNS)
"""The tables whose rows are not in exactly one child."""


class DividingRig(Rig):
    divided: ClassVar[Counter[str]] = Counter()
    """The rows that all rigs have met at their cuts, by table."""

    _images: list[bytes] | None = None

    def _start_node(self) -> None:
        if hasattr(self, "_node"):
            parents = len(self._node.processors)
            factor = Random(self._scenario.seed + parents).choice((2, 3, 4))
            if parents * factor <= PARTITIONS_MAX:
                self._repartition(parents * factor)
        super()._start_node()

    def _tables(self, partition: int) -> MemoryStore:
        store = MemoryStore()
        if self._images is not None:
            store.durable_index = decode_tables(self._images[partition], store)
        return store

    def _repartition(self, partitions: int) -> None:
        """Found a new node on what the stopped one had applied. That is a consistent cut, with all it acknowledged."""
        processors = self._node.processors.values()
        parents = [each.storage for each in processors]
        self.divided[t.OUTBOX.name] += sum(len(rows_of(parent, t.OUTBOX)) for parent in parents)
        index = max(each.applied_index for each in processors) + 1
        now_ms, factor = self.clock.now_ms(), partitions // len(parents)
        with ThreadPoolExecutor(1) as pool, TemporaryDirectory() as directory:  # This thread's loop has virtual time.
            in_files = through_files(Path(directory), parents, partitions, index, now_ms)
            last_index, children = pool.submit(asyncio.run, in_files).result()
        assert last_index == max(deliver_messages(parents, index, now_ms), default=index)
        for number, parent in enumerate(parents):
            self._check_rows(parent, children[number * factor : (number + 1) * factor])
        index = last_index
        self._images = [encode_tables(child, index) for child in children]
        self._scenario = replace(self._scenario, partitions=partitions)
        self._disk = disk = SimulatedDisk()
        disk.close(lock_directory(disk, DIRECTORY))
        options: dict[str, Any] = {"partitions": partitions, "term": index, "segment_bytes": SEGMENT_BYTES}
        with closing(NewWal(disk, DIRECTORY, NodeIdentity(NAME, NAME), voters=[NAME], **options)) as wal:
            for partition in range(partitions):
                wal.start_group(partition, index)
            wal.finish()

    def _check_rows(self, parent: t.TableReader, children: list[MemoryStorage]) -> None:
        for child in children:
            assert total_bytes(child) == sum(size for _, size in child.scan(t.KEPT_FAILURES, b""))
            assert not list(queue_faults(child))
        for table in t.ALL_TABLES:
            before = rows_of(parent, table)
            self.divided[table.name] += len(before)
            if table not in SHARED:
                after = sorted((row for child in children for row in rows_of(child, table)), key=lambda row: row[:2])
                assert after == [row for row in before if not _is_idle_timer(parent, table, row[1])], table.name


async def through_files(
    directory: Path, parents: list[t.Storage], partitions: int, index: int, now_ms: int
) -> tuple[int, list[MemoryStorage]]:
    """Repartition a copy of the tables in real files, and return the last index and the new partitions' tables."""

    def open_tables(number: int) -> LmdbStore:
        return LmdbStore.open(directory / "partitions" / str(number), partition=number)

    stores = [open_tables(number) for number in range(len(parents))]
    for parent, store in zip(parents, stores, strict=True):
        decode_tables(encode_tables(parent, index), store)
        await store.flush(index)
    index = await repartition(directory, stores, partitions, index=index, now_ms=now_ms, progress=lambda text: None)
    children = [MemoryStorage() for _ in range(partitions)]
    for number, child in enumerate(children):
        store = open_tables(number)
        assert decode_tables(encode_tables(store, store.durable_index), child) == index
        await store.close()
    return index, children


def rows_of(storage: t.TableReader, table: t.Table[Any]) -> list[tuple[bytes, bytes, Any]]:
    return [(group, sub, row) for group in storage.scan_groups(table, b"") for sub, row in storage.scan(table, group)]


def _is_idle_timer(parent: t.TableReader, table: t.Table[Any], sub: bytes) -> bool:
    """Return whether the row is the timer of a value that has expired earlier."""
    return table is t.TIMERS and sub[8] == t.TimerKind.EXPIRE_STATE and parent.get(t.EXPIRING, b"", sub[8:]) is None
