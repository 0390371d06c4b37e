"""An independent model of what a node's WAL durably holds, read from the simulated disk.

A check that a promise is durable must not rely on the node that made it. This module decodes each flush once it is
synced, with the WAL's own decoders, into one plain list per group.
"""

from __future__ import annotations

import copy
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field

from holdfast_log.record import (
    ENTRY_KIND_MAX,
    FLAG_MOVED,
    NO_PARTITION,
    RECORD_HEADER_BYTES,
    BadRecord,
    Bounds,
    RecordKind,
    ScannedRecord,
    decode_records,
)
from holdfast_log.simulated_disk import SimulatedDisk
from holdfast_log.wal.flush import FLUSH_HEADER_BYTES, SECTOR_BYTES, decode_flush_header, flush_span
from holdfast_log.wal.segment import SEGMENT_SUFFIX, BadHeader, decode_segment_header, nonce_seed


@dataclass(frozen=True, slots=True)
class DurableEntry:
    term: int
    index: int
    kind: int
    checksum: int  # The payload's checksum.


@dataclass(slots=True)
class DurableGroup:
    term: int = 0
    vote: str = ""
    first: int = 1
    trimmed_term: int = 0
    entries: list[DurableEntry] = field(default_factory=list)

    @property
    def last(self) -> int:
        return self.first + len(self.entries) - 1

    def term_at(self, index: int) -> int | None:
        if index == self.first - 1:
            return self.trimmed_term
        return self.entries[index - self.first].term if self.first <= index <= self.last else None

    def trim(self, index: int, term: int) -> None:
        if index >= self.first:
            del self.entries[: index + 1 - self.first]
            self.first, self.trimmed_term = index + 1, term


Watch = Callable[[int, DurableGroup, ScannedRecord, int], None]
"""Receives the group's number, the group before the record is applied, the record, and its payload's checksum."""


# The groups, the flushes, the next flush's number, and the read position in each segment.
DurableState = tuple[dict[int, DurableGroup], list[tuple[str, int, int]], int, dict[str, int]]


class DurableLog:
    def __init__(self, disk: SimulatedDisk, directory: str, watch: Watch) -> None:
        self.groups: dict[int, DurableGroup] = {}
        self.flushes: list[tuple[str, int, int]] = []
        """For each flush, its segment and the start and end of the bytes that its checksums cover."""

        self._disk = disk
        self._prefix = f"{directory}/"
        self._watch = watch
        self._next_flush = 1
        self._positions: dict[str, int] = {}  # by segment, the offset after the last flush read
        self._seed: int | None = None  # The checksum seed of the current WAL, which identifies it.
        self._abandoned_seeds: set[int | None] = set()

    def group(self, number: int) -> DurableGroup:
        found = self.groups.get(number)
        if found is None:
            found = self.groups[number] = DurableGroup()
        return found

    def synced(self, path: str) -> None:
        """Read the flushes that have become durable in ``path``."""
        if path.startswith(self._prefix) and path.endswith(SEGMENT_SUFFIX):
            self._read(path)

    def power_lost(self) -> None:
        """Read all segments after a power failure, as unsynced writes may have survived it."""
        for path in self._disk.paths():
            self.synced(path)

    def copy(self) -> DurableState:
        """Return a copy of the state, to pass to `replaced` later."""
        return copy.deepcopy((self.groups, self.flushes, self._next_flush, self._positions))

    def replaced(self, disk: SimulatedDisk, state: DurableState | None = None) -> None:
        """Switch to another disk, which is empty or holds ``state``."""
        self._disk = disk
        groups, self.flushes, self._next_flush, self._positions = state or ({}, [], 1, {})
        for number, group in self.groups.items():  # update in place, as the checks hold references to these objects
            now = groups.get(number, DurableGroup())
            group.term, group.vote, group.first = now.term, now.vote, now.first
            group.trimmed_term, group.entries = now.trimmed_term, now.entries

    def abandon(self) -> None:
        """Forget the current WAL, which is damaged. Its segments are ignored until the node has set them aside."""
        self._abandoned_seeds.add(self._seed)
        self.replaced(self._disk)

    def _read(self, path: str) -> None:
        data = self._disk.durable_content(path)
        try:
            seed = nonce_seed(decode_segment_header(data[:SECTOR_BYTES]).nonce)
        except BadHeader:
            return  # a damaged header, which the node detects by itself
        if seed in self._abandoned_seeds:
            return
        self._seed = seed
        position = self._positions.get(path, SECTOR_BYTES)
        while (header := decode_flush_header(data, position, seed)) is not None:
            span = flush_span(header.body_bytes)
            start = position + FLUSH_HEADER_BYTES
            if header.number != self._next_flush or position + span > len(data):
                break
            try:
                found, _ = decode_records(data, start, start + header.body_bytes, None, seed)
            except BadRecord:
                break  # torn
            for record in found:
                self._take(record, data)
            self.flushes.append((path, position, start + header.body_bytes))
            self._next_flush += 1
            position += span
        self._positions[path] = position

    def _take(self, record: ScannedRecord, data: bytes) -> None:
        if record.partition == NO_PARTITION or record.flags & FLAG_MOVED:
            return
        group = self.group(record.partition)
        body = record.offset + RECORD_HEADER_BYTES
        checksum = zlib.crc32(data[body : record.offset + record.size])
        self._watch(record.partition, group, record, checksum)
        if record.kind <= ENTRY_KIND_MAX:
            if record.index >= group.first:
                del group.entries[record.index - group.first :]
                group.entries.append(DurableEntry(record.term, record.index, record.kind, checksum))
        elif record.kind == RecordKind.HARD_STATE:
            group.term, group.vote = record.term, record.payload.decode()
        elif record.kind == RecordKind.TRIM:
            group.trim(record.index, record.term)
        elif record.kind == RecordKind.BOUNDS:
            group.trim(record.index, record.term)
            del group.entries[max(0, Bounds.decode(record.payload).last_index + 1 - group.first) :]
        elif record.kind == RecordKind.SNAPSHOT:
            group.entries.clear()
            group.first, group.trimmed_term = record.index + 1, record.term
