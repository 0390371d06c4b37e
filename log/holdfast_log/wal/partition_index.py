"""The in-memory index of one partition in the WAL: each entry's location (20 bytes each) and the partition's state.

::

    trimmed   first                    last
    .........|=====|=====|=====|=======|
              terms, places and lengths at position index - first

Besides Raft's state, the index holds ``peers``, this node's notes of each member's disk and acknowledgements, and
``flagged``, which means that this disk has lost acknowledged data.

Before an old segment is deleted, its live entries are *moved*: copied to the current one. Each segment starts with a
BOUNDS record of the log's extent and terms, so that recovery knows which entries to expect.
"""

from __future__ import annotations

from array import array
from bisect import insort
from collections.abc import Iterator
from itertools import accumulate

import msgspec

from holdfast_log.record import ENTRY_KIND_MAX, FLAG_MOVED, Bounds, PeerNote, Record, RecordKind, peer_record

MISSING = 0
"""Location of an entry that exists in a segment but that the recovery scan has not found yet."""

_UNKNOWN_TERM = 0
_SEGMENT_SHIFT = 32  # a location is segment << 32 | offset; segments are far smaller than 4 GiB


class LiveBytes(dict[int, int]):
    """Bytes of entries that are still needed, by segment, summed over all partitions."""

    releases = 0
    """Counter that increases whenever entries are released."""


class PartitionIndex:
    """The durable state of one partition. ``live_bytes`` is shared by all partitions."""

    def __init__(self, live_bytes: LiveBytes) -> None:
        self.first = 1
        self.trimmed_term = 0
        self.term = 0
        self.vote = ""
        self.commit = 0
        self.bytes = 0  # total size of the partition's entries in the segments
        self.memberships: list[tuple[int, bytes]] = []
        """(index, payload) of the CONFIG entries in order, including the last trimmed one; see `membership_at`."""

        self.peers: dict[str, PeerNote] = {}
        self.flagged = False
        self.dropped = False
        """Whether this node hosted the group and has dropped it."""

        self._live = live_bytes
        self._terms = array("Q")
        self._places = array("Q")
        self._lengths = array("I")
        self._runs: list[tuple[int, int]] = []
        """(index, term) at the start of each run of entries of one term. The first may start before ``first``."""

    @property
    def last(self) -> int:
        return self.first + len(self._places) - 1

    @property
    def first_index(self) -> int:
        return self.first

    @property
    def last_index(self) -> int:
        return self.first + len(self._places) - 1

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry or of the last trimmed entry, or None if unknown. Implements `LogView`."""
        position = index - self.first
        if 0 <= position < len(self._terms):
            return self._terms[position]
        return self.trimmed_term if position == -1 else None

    @property
    def last_term(self) -> int:
        return self._terms[-1] if self._terms else self.trimmed_term

    def locate(self, index: int) -> tuple[int, int, int, int]:
        """Return (term, segment, offset, length) of an entry between ``first`` and ``last``."""
        position = index - self.first
        place = self._places[position]
        return self._terms[position], place >> _SEGMENT_SHIFT, place & 0xFFFFFFFF, self._lengths[position]

    def membership_at(self, index: int) -> bytes:
        """Return the encoded membership as of entry ``index``; empty if unknown."""
        return next((payload for at, payload in reversed(self.memberships) if at <= index), b"")

    def tail_start(self, bytes_max: int, entries_max: int) -> int:
        """Return the first index of the longest tail of the log that is within both limits.

        Examines at most ``entries_max`` entries, as a public log may retain many millions.
        """
        position = max(0, len(self._lengths) - entries_max)
        if position < entries_max:  # the usual case, as each trim removes the excess
            size = self.bytes - sum(self._lengths[:position])
        else:
            size = sum(self._lengths[position:])
        while size > bytes_max:
            size -= self._lengths[position]
            position += 1
        return self.first + position

    def bytes_up_to(self, index: int) -> int:
        """Return the total size of the entries from the first up to ``index``."""
        return sum(self._lengths[: index - self.first + 1])

    # ------------------------------------------------------------ records

    def apply_record(self, record: Record, segment: int, offset: int, length: int) -> None:
        """Update the index with ``record``, which is durable at the given location."""
        kind = record.kind
        if kind <= ENTRY_KIND_MAX:
            put = self.move if record.flags & FLAG_MOVED else self.append
            if put(record.term, record.index, segment, offset, length) and kind == RecordKind.CONFIG:
                self._note_membership(record.index, record.payload)
        elif kind == RecordKind.HARD_STATE:
            self.term, self.commit, self.vote = record.term, record.index, record.payload.decode()
        elif kind == RecordKind.TRIM:
            self.trim(record.index, record.term, record.payload)
        elif kind == RecordKind.BOUNDS:
            self._apply_bounds(record)
        elif kind == RecordKind.SNAPSHOT:
            self.reset(record.index, record.term, record.payload)
        elif kind == RecordKind.PEER:
            note = msgspec.msgpack.decode(record.payload, type=PeerNote)
            self.peers.pop(note.node, None)
            if note.incarnation:
                self.peers[note.node] = note
        elif kind == RecordKind.FLAG:
            self.flagged = bool(record.index)
        elif kind == RecordKind.DROPPED:
            self._drop(record)

    def append(self, term: int, index: int, segment: int, offset: int, length: int) -> bool:
        """Add an entry after ``last``, or replace an entry and all that follow it (Ongaro's dissertation, section 3.5).

        Returns False if the entry is already trimmed.
        """
        position = index - self.first
        if position < 0:
            return False  # trimmed while its flush was in flight
        assert position <= len(self._places), f"entry {index} follows entry {self.last}"
        if position < len(self._places):
            self._cut(position)
        if not self._runs or self._runs[-1][1] != term:
            self._runs.append((index, term))
        self._terms.append(term)
        self._places.append(segment << _SEGMENT_SHIFT | offset)
        self._lengths.append(length)
        self._live[segment] = self._live.get(segment, 0) + length
        self.bytes += length
        return True

    def append_run(self, term: int, index: int, segment: int, offset: int, lengths: list[int]) -> None:
        """Like `append`, for consecutive entries from ``index`` on that are adjacent in the segment."""
        position = index - self.first
        if position < 0:
            for number, length in enumerate(lengths):
                self.append(term, index + number, segment, offset, length)
                offset += length
            return
        assert position <= len(self._places), f"entry {index} follows entry {self.last}"
        if position < len(self._places):
            self._cut(position)
        if not self._runs or self._runs[-1][1] != term:
            self._runs.append((index, term))
        self._terms.extend(array("Q", (term,)) * len(lengths))
        self._places.extend(accumulate(lengths[:-1], initial=segment << _SEGMENT_SHIFT | offset))
        self._lengths.extend(lengths)
        size = sum(lengths)
        self._live[segment] = self._live.get(segment, 0) + size
        self.bytes += size

    def move(self, term: int, index: int, segment: int, offset: int, length: int) -> bool:
        """Record an entry's new location. Return False, changing nothing, if the log no longer has the entry."""
        position = index - self.first
        if not 0 <= position < len(self._places) or self._terms[position] not in (term, _UNKNOWN_TERM):
            return False  # trimmed, or replaced by another entry after the copy was made
        self._release(position, position + 1)
        self._terms[position] = term
        self._places[position] = segment << _SEGMENT_SHIFT | offset
        self._lengths[position] = length
        self._live[segment] = self._live.get(segment, 0) + length
        self.bytes += length
        return True

    def trim(self, index: int, term: int, membership: bytes = b"") -> None:
        """Forget the entries up to and including ``index``."""
        if index < self.first:
            return
        count = min(index - self.first + 1, len(self._places))
        self._release(0, count)
        del self._terms[:count], self._places[:count], self._lengths[:count]
        self.first = index + 1
        self.trimmed_term = term
        while len(self._runs) > 1 and self._runs[1][0] <= self.first:
            del self._runs[0]
        if not self._terms:
            self._runs.clear()
        self._rebase_memberships(index, membership or self.membership_at(index))

    def reset(self, index: int, term: int, membership: bytes) -> None:
        """Discard the log and restart it after ``index``; a snapshot covers the entries up to there."""
        self._cut(0)
        self.first = index + 1
        self.trimmed_term = term
        self.commit = max(self.commit, index)
        self.memberships = [(index, membership)]

    def _drop(self, record: Record) -> None:
        """Forget the group except for its term and vote: a node that rejoins must not vote twice in a term."""
        self._cut(0)
        self.first, self.trimmed_term, self.commit = 1, 0, 0
        self.term, self.vote = record.term, record.payload.decode()
        self.memberships, self.peers, self.flagged, self.dropped = [], {}, False, True

    # ------------------------------------------------------------ state repeated at the head of each segment

    def state_records(self, partition: int) -> list[Record]:
        """Return the records that describe the partition's whole state except for the entries themselves."""
        if self.dropped:
            return [self.drop_record(partition, self.term, self.vote)]
        return [
            Record(partition, RecordKind.HARD_STATE, self.term, self.commit, self.vote.encode()),
            Record(partition, RecordKind.BOUNDS, self.trimmed_term, self.first - 1, self.bounds().encode()),
            *([Record(partition, RecordKind.FLAG, term=0, index=1)] if self.flagged else []),
            *[peer_record(partition, note) for note in self.peers.values()],
        ]

    @staticmethod
    def drop_record(partition: int, term: int, vote: str) -> Record:
        return Record(partition, RecordKind.DROPPED, term, index=0, payload=vote.encode())

    def bounds(self) -> Bounds:
        runs = [(max(start, self.first), term) for start, term in self._runs]
        return Bounds(self.last, tuple(runs), self.membership_at(self.first - 1))

    def _apply_bounds(self, record: Record) -> None:
        """Make the index agree with a BOUNDS record.

        All entries in the bounds were written before the record, but the scan may have missed some (their segments were
        removed) or found obsolete ones. The flag and the peer notes are reset; their current records follow this one.
        """
        bounds = Bounds.decode(record.payload)
        self.dropped = False  # a dropped group was opened again
        self.peers, self.flagged = {}, False
        self.trim(record.index, record.term)
        self.trimmed_term = record.term
        self._rebase_memberships(record.index, bounds.membership)
        if bounds == self.bounds():
            return
        self._cut(max(0, bounds.last_index + 1 - self.first))
        while self.last < bounds.last_index:
            self._terms.append(_UNKNOWN_TERM)
            self._places.append(MISSING)
            self._lengths.append(0)
        ends = [*(start for start, _ in bounds.runs[1:]), bounds.last_index + 1]
        for (start, term), end in zip(bounds.runs, ends, strict=False):  # an empty log has no runs
            for position in range(start - self.first, end - self.first):
                if self._terms[position] != term:
                    self._expect(position, term)
        self._runs = list(bounds.runs)

    def first_missing(self) -> int | None:
        try:
            return self.first + self._places.index(MISSING)
        except ValueError:
            return None

    def entries_in(self, segment: int) -> Iterator[int]:
        """Yield the indexes of the entries that are stored in ``segment``."""
        low, high = segment << _SEGMENT_SHIFT, (segment + 1) << _SEGMENT_SHIFT
        for position, place in enumerate(self._places):
            if low <= place < high:
                yield self.first + position

    # ------------------------------------------------------------

    def _expect(self, position: int, term: int) -> None:
        """Mark the entry at ``position`` as missing: the one that the scan found is obsolete, and the right one
        follows.
        """
        self._release(position, position + 1)
        self._terms[position], self._places[position], self._lengths[position] = term, MISSING, 0
        self.memberships = [known for known in self.memberships if known[0] != self.first + position]

    def _note_membership(self, index: int, payload: bytes) -> None:
        self.memberships = [known for known in self.memberships if known[0] != index]
        insort(self.memberships, (index, payload))

    def _rebase_memberships(self, index: int, payload: bytes) -> None:
        """Replace all memberships up to ``index`` with ``payload``, unless that is empty."""
        if payload:
            later = [known for known in self.memberships if known[0] > index]
            self.memberships = [(index, payload), *later]

    def _cut(self, position: int) -> None:
        """Forget the entries from ``position`` on."""
        index = self.first + position
        self._release(position, len(self._places))
        del self._terms[position:], self._places[position:], self._lengths[position:]
        while self._runs and self._runs[-1][0] >= index:
            self._runs.pop()
        if not self._terms:
            self._runs.clear()
        if self.memberships and self.memberships[-1][0] >= index:
            self.memberships = [known for known in self.memberships if known[0] < index]

    def _release(self, start: int, end: int) -> None:
        live = self._live
        live.releases += 1
        for place, length in zip(self._places[start:end], self._lengths[start:end], strict=True):
            if place != MISSING:
                live[place >> _SEGMENT_SHIFT] -= length
        self.bytes -= sum(self._lengths[start:end])
