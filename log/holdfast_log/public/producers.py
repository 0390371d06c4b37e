"""The deduplication state of a log: each producer's next sequence, and the offsets of its latest requests.

A repeated request is recognised by producer and sequence. Beyond `RANGES_MAX`, a producer's oldest range is dropped.

A producer whose id is *temporary* is forgotten when it has been idle for `TEMPORARY_MS`. Any other is kept, since the
log could not tell it from a new one, and its program would append everything again. Time comes from the entries, never
from a replica's clock, so that all replicas agree. Until its first dated entry, a log forgets by number instead.

A *producer* is a named writer that numbers its own records with *sequences*.
"""

from __future__ import annotations

import struct
from collections import OrderedDict
from collections.abc import Sequence

import msgspec

from holdfast_log.public.entry_format import RecordsHeader
from holdfast_proto.names.producers import TEMPORARY_PREFIX

PRODUCERS_MAX = 10_000
"""Producers that a log remembers until its first dated entry. This and the next two are part of the format: replicas
with different limits would diverge."""
TEMPORARY_MS = 3_600_000
"""Far longer than a client retries an append."""
STEP_MS_MAX = 60_000
"""The most by which one entry ages the producers. So neither an outage nor a wrong clock makes the log forget one whose
client is still retrying."""
RANGES_MAX = 16
"""Ranges remembered per producer. A client with at most this many requests in flight always gets their offsets."""
RANGE_RECORDS_MAX = 2**32 - 1
"""The largest range that a trim entry can encode. A log's only producer can reach it."""

_PRODUCER = struct.Struct("<BBQ")
_RANGE = struct.Struct("<QIQ")
_CLOCK = struct.Struct("<QQ")
_DATED_PRODUCER = struct.Struct("<Qqq")
_NO_CHECKSUM = -1
_TEMPORARY = TEMPORARY_PREFIX.encode()


class Appended(msgspec.Struct, frozen=True):
    """``count`` records from ``first_sequence`` on are stored at ``first_offset``, which is None if forgotten."""

    first_sequence: int
    count: int
    first_offset: int | None


class Producer:
    """One producer. ``ranges`` holds (first sequence, count, first offset), oldest first, up to ``next_sequence``."""

    __slots__ = ("first_checksum", "last_checksum", "next_sequence", "ranges")

    def __init__(self, next_sequence: int, ranges: list[tuple[int, int, int]]) -> None:
        self.next_sequence = next_sequence
        self.ranges = ranges
        # Of its records with the sequences 0 and `next_sequence` - 1, if those came in dated entries.
        self.first_checksum: int | None = None
        self.last_checksum: int | None = None

    def record_append(self, first_sequence: int, count: int, first_offset: int) -> None:
        if self.ranges:
            sequence, length, offset = self.ranges[-1]
            follows = sequence + length == first_sequence and offset + length == first_offset
            if follows and length + count <= RANGE_RECORDS_MAX:
                self.ranges[-1] = (sequence, length + count, offset)
                self.next_sequence = first_sequence + count
                return
        self.ranges.append((first_sequence, count, first_offset))
        if len(self.ranges) > RANGES_MAX:
            del self.ranges[0]
        self.next_sequence = first_sequence + count

    def find(self, first_sequence: int, count: int) -> list[Appended]:
        """Return where these sequences were stored, in order. All of them must have been appended."""
        end = first_sequence + count
        assert end <= self.next_sequence, "the sequences must have been appended"
        found, at = [], first_sequence
        for sequence, length, offset in self.ranges:
            start, stop = max(at, sequence), min(end, sequence + length)
            if start >= stop:
                continue
            if at < start:
                found.append(Appended(at, start - at, first_offset=None))
            found.append(Appended(start, stop - start, offset + start - sequence))
            at = stop
        if at < end:
            found.append(Appended(at, end - at, first_offset=None))
        return found


class Producers:
    """A log's producers in the order of their last appends."""

    def __init__(self) -> None:
        self._producers: dict[bytes, Producer] = {}
        self._time_ms: int | None = None  # that of the last dated entry
        self._age_ms = 0  # the sum of the steps between dated entries
        self._temporary: OrderedDict[bytes, int] = OrderedDict()  # `_age_ms` at the last append, oldest first

    @property
    def is_dated(self) -> bool:
        """Whether the log has had a dated entry. All later ones must be dated too."""
        return self._time_ms is not None

    def __len__(self) -> int:
        return len(self._producers)

    def get(self, producer_id: bytes) -> Producer | None:
        return self._producers.get(producer_id)

    def record_append(self, producer_id: bytes, first_sequence: int, count: int, first_offset: int) -> None:
        """Record one committed append."""
        producer = self._producers.pop(producer_id, None)
        if producer is not None:
            assert first_sequence == producer.next_sequence, "the leader admits neither gaps nor duplicates"
        else:
            producer = Producer(first_sequence, [])
            if not self.is_dated and len(self._producers) >= PRODUCERS_MAX:
                del self._producers[next(iter(self._producers))]
        self._producers[producer_id] = producer
        producer.record_append(first_sequence, count, first_offset)
        if self.is_dated and producer_id.startswith(_TEMPORARY):
            self._temporary[producer_id] = self._age_ms
            self._temporary.move_to_end(producer_id)

    def record_entry(self, header: RecordsHeader) -> None:
        """Record all appends of one entry."""
        if header.time_ms is not None:
            self._advance_to(header.time_ms)
        for append in header.appends:
            name = append.producer_id
            self.record_append(name, append.first_sequence, append.count, header.first_offset + append.start)
            if append.checksums is not None:
                producer = self._producers[name]
                first, producer.last_checksum = append.checksums
                if append.first_sequence == 0:
                    producer.first_checksum = first
        while self._temporary and self._age_ms - next(iter(self._temporary.values())) > TEMPORARY_MS:
            del self._producers[self._temporary.popitem(last=False)[0]]

    def _advance_to(self, time_ms: int) -> None:
        if self._time_ms is None:
            self._temporary.update((name, 0) for name in self._producers if name.startswith(_TEMPORARY))
        else:
            self._age_ms += max(0, min(time_ms - self._time_ms, STEP_MS_MAX))
        self._time_ms = time_ms

    def copy(self) -> Producers:
        return Producers.decode(self.encode(), is_dated=self.is_dated)

    def encode(self) -> bytes:
        """The form depends on `is_dated`."""
        parts = [] if self._time_ms is None else [_CLOCK.pack(self._time_ms, self._age_ms)]
        for name, producer in self._producers.items():
            parts += (_PRODUCER.pack(len(name), len(producer.ranges), producer.next_sequence), name)
            parts += [_RANGE.pack(*place) for place in producer.ranges]
            if self.is_dated:
                checksums = (producer.first_checksum, producer.last_checksum)
                stored = (_NO_CHECKSUM if each is None else each for each in checksums)
                parts.append(_DATED_PRODUCER.pack(self._temporary.get(name, 0), *stored))
        return b"".join(parts)

    @classmethod
    def decode(cls, data: bytes, *, is_dated: bool = False) -> Producers:
        found, at = cls(), 0
        if is_dated:
            found._time_ms, found._age_ms = _CLOCK.unpack_from(data)
            at = _CLOCK.size
        while at < len(data):
            length, count, next_sequence = _PRODUCER.unpack_from(data, at)
            at += _PRODUCER.size
            name = data[at : at + length]
            at += length
            ranges: Sequence[tuple[int, int, int]] = [
                _RANGE.unpack_from(data, at + number * _RANGE.size) for number in range(count)
            ]
            at += count * _RANGE.size
            producer = found._producers[name] = Producer(next_sequence, list(ranges))
            if is_dated:
                age_ms, *stored = _DATED_PRODUCER.unpack_from(data, at)
                at += _DATED_PRODUCER.size
                producer.first_checksum, producer.last_checksum = (None if n == _NO_CHECKSUM else n for n in stored)
                if name.startswith(_TEMPORARY):
                    found._temporary[name] = age_ms
        return found
