"""A simulated node that gets more partitions whenever it is restarted."""

from __future__ import annotations

from collections import Counter
from contextlib import closing
from random import Random
from typing import Any, ClassVar

from msgspec.structs import replace

from holdfast.testing._node import DIRECTORY, NAME, SEGMENT_BYTES
from holdfast_log.node.founding import NewWal
from holdfast_log.simulated_disk import SimulatedDisk
from holdfast_log.wal.identity import NodeIdentity, lock_directory
from holdfast_partition_processor.machine.repartition import deliver_messages, divide
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.division import Family
from holdfast_partition_processor.tables.memory_store import MemoryStorage, MemoryStore, decode_tables, encode_tables
from tests.programs.pairs.rig import Rig

PARTITIONS_MAX = 18
SHARED = (t.META, t.DEDUP, t.LIMIT_RULE_BOOK, t.RUN_COUNTS, t.PRODUCER_GAPS, t.JOBS, t.JOB_PARTS)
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
        index = max(deliver_messages(parents, index, self._clock.now_ms()), default=index)
        self._images = []
        for number, parent in enumerate(parents):
            family = Family(number, len(parents), partitions)
            children = {child: MemoryStorage() for child in family.children}
            list(divide(parent, family, children))
            self._check_rows(parent, list(children.values()))
            self._images += [encode_tables(child, index) for child in children.values()]
        self._scenario = replace(self._scenario, partitions=partitions)
        self._disk = disk = SimulatedDisk()
        disk.close(lock_directory(disk, DIRECTORY))
        options: dict[str, Any] = {"partitions": partitions, "term": index, "segment_bytes": SEGMENT_BYTES}
        with closing(NewWal(disk, DIRECTORY, NodeIdentity(NAME, NAME), voters=[NAME], **options)) as wal:
            for partition in range(partitions):
                wal.start_group(partition, index)
            wal.finish()

    def _check_rows(self, parent: t.TableReader, children: list[MemoryStorage]) -> None:
        for table in t.ALL_TABLES:
            before = rows_of(parent, table)
            self.divided[table.name] += len(before)
            if table not in SHARED:
                after = sorted((row for child in children for row in rows_of(child, table)), key=lambda row: row[:2])
                assert after == [row for row in before if not _is_idle_timer(parent, table, row[1])], table.name


def rows_of(storage: t.TableReader, table: t.Table[Any]) -> list[tuple[bytes, bytes, Any]]:
    return [(group, sub, row) for group in storage.scan_groups(table, b"") for sub, row in storage.scan(table, group)]


def _is_idle_timer(parent: t.TableReader, table: t.Table[Any], sub: bytes) -> bool:
    """Return whether the row is the timer of a value that has expired earlier."""
    return table is t.TIMERS and sub[8] == t.TimerKind.EXPIRE_STATE and parent.get(t.EXPIRING, b"", sub[8:]) is None
