"""The deduplication state of a log: each producer's next sequence, and the offsets of its latest requests.

A repeated request is recognised by producer and sequence. The state is bounded, and eviction depends only on the log,
never on a clock, so that all replicas agree. Beyond `PRODUCERS_MAX` the producer with the oldest last append is
evicted; beyond `RANGES_MAX`, a producer's oldest range.

A *producer* is a named writer that numbers its own records with *sequences*.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

import msgspec

from holdfast_log.public.entry_format import RecordsHeader

PRODUCERS_MAX = 10_000
"""Producers remembered per log. This is part of the format: replicas with different limits would diverge."""
RANGES_MAX = 16
"""Ranges remembered per producer. A client with at most this many requests in flight always gets their offsets."""
RANGE_RECORDS_MAX = 2**32 - 1
"""The largest range that a trim entry can encode. A log's only producer can reach it."""

_PRODUCER = struct.Struct("<BBQ")
_RANGE = struct.Struct("<QIQ")


class Appended(msgspec.Struct, frozen=True):
    """``count`` records from ``first_sequence`` on are stored at ``first_offset``, which is None if forgotten."""

    first_sequence: int
    count: int
    first_offset: int | None


class Producer:
    """One producer. ``ranges`` holds (first sequence, count, first offset), oldest first, up to ``next_sequence``."""

    __slots__ = ("next_sequence", "ranges")

    def __init__(self, next_sequence: int, ranges: list[tuple[int, int, int]]) -> None:
        self.next_sequence = next_sequence
        self.ranges = ranges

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
    """A log's producers in the order of their last appends, so that the first is the next to be evicted."""

    def __init__(self) -> None:
        self._producers: dict[bytes, Producer] = {}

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
            if len(self._producers) >= PRODUCERS_MAX:
                del self._producers[next(iter(self._producers))]
        self._producers[producer_id] = producer
        producer.record_append(first_sequence, count, first_offset)

    def record_entry(self, header: RecordsHeader) -> None:
        """Record all appends of one entry."""
        for append in header.appends:
            self.record_append(
                append.producer_id, append.first_sequence, append.count, header.first_offset + append.start
            )

    def copy(self) -> Producers:
        copied = Producers()
        for name, producer in self._producers.items():
            copied._producers[name] = Producer(producer.next_sequence, list(producer.ranges))
        return copied

    def encode(self) -> bytes:
        parts: list[bytes] = []
        for name, producer in self._producers.items():
            parts += (_PRODUCER.pack(len(name), len(producer.ranges), producer.next_sequence), name)
            parts += [_RANGE.pack(*place) for place in producer.ranges]
        return b"".join(parts)

    @classmethod
    def decode(cls, data: bytes) -> Producers:
        found, at = cls(), 0
        while at < len(data):
            length, count, next_sequence = _PRODUCER.unpack_from(data, at)
            at += _PRODUCER.size
            name = data[at : at + length]
            at += length
            ranges: Sequence[tuple[int, int, int]] = [
                _RANGE.unpack_from(data, at + number * _RANGE.size) for number in range(count)
            ]
            at += count * _RANGE.size
            found._producers[name] = Producer(next_sequence, list(ranges))
        return found
