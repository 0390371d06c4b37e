"""The write-ahead log (WAL): the logs of all of a node's partitions in one sequence of segment files.

Each flush goes through three steps, in the order in which the flushes were started:

1. `start_flush` (event loop) assigns its position and encodes it. It returns None if the flush needs a new segment that
   is not prepared yet, or while earlier flushes to the old segment are in flight; call it again after the next `adopt`
   or `finish_flush`.
2. `write_flush` (disk thread) does one write and one fdatasync. After an OSError the node must stop.
3. `finish_flush` (event loop) adds its records, which are durable now, to the index.

A second thread runs `prepare` for the next segment, `remove` for the segments that `take_dead` returns, and `fetch`.

::

      removed      live entries, or none      being written      prepared
    . . . . . .  [ seg 7 ] [ seg 9 ] [ seg 10 ]  [ seg 11 ==>   ]  [ seg 12 ]
"""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import suppress

import msgspec

from holdfast_log.record import FLAG_MOVED, NO_PARTITION, NORMAL, RECORD_HEADER_BYTES, Record, encode_records, run_end
from holdfast_log.runtime.files import Disk, OpenFile, with_filename, write_all
from holdfast_log.runtime.latency import LatencyCounts
from holdfast_log.types import Entry, Trimmed
from holdfast_log.wal.flush import (
    FLUSH_HEADER_BYTES,
    SECTOR_BYTES,
    FlushHeader,
    encode_flush_header,
    flush_padding,
    flush_span,
)
from holdfast_log.wal.identity import NodeIdentity
from holdfast_log.wal.partition_index import LiveBytes, PartitionIndex
from holdfast_log.wal.recovery import Recovery
from holdfast_log.wal.segment import (
    FORMAT_VERSION,
    EntryLocation,
    Segment,
    SegmentHeader,
    SegmentPlan,
    close_segments,
    create_segment,
    fetch_entries,
    nonce_seed,
    open_segments,
    read_content,
)

SEGMENT_BYTES = 64 * 1024 * 1024

LARGE_FLUSH_BYTES = 64 * 1024
"""When flushes average this size, the next segment is only allocated instead of zero-filled. Zero-filling saves little
time relative to such a flush, and would use half of the disk's write bandwidth.
"""


class Flush(msgspec.Struct, frozen=True):
    """An encoded flush and its position in a segment."""

    segment: Segment
    offset: int
    span: int
    buffers: list[bytes]
    records: Sequence[Record]
    sizes: list[int]


class Wal:
    """The segments of one node, and an in-memory index of each partition's entries in them."""

    def __init__(
        self, directory: str, disk: Disk, identity: NodeIdentity, segment_bytes: int, reserve_bytes: int
    ) -> None:
        self.is_new = False
        """Whether the directory held no WAL when this one was opened."""
        self.torn_bytes = 0
        """Bytes of an unfinished flush that the recovery scan discarded."""
        self.flush_latency = LatencyCounts()
        """Duration of each write and fdatasync, measured in the disk thread."""
        self.is_retiring = False
        """Set it to end the current segment early, and to retire it with all before it. That flush clears it."""
        self._retired_through = 0  # segments up to this sequence are rewritten, however much of them is live
        self._directory = directory
        self._disk = disk
        self._identity = identity
        self._segment_bytes = _whole_sectors(segment_bytes)
        self._reserve_bytes = reserve_bytes
        self._nonce = b""
        self._seed = 0
        self._segments: dict[int, Segment] = {}  # segments with content, ordered by sequence
        self._current: Segment  # the segment being written, the last in _segments
        self._prepared: Segment | None = None
        self._discarded: list[Segment] = []  # prepared segments that turned out to be too small
        self._head_is_durable = True  # whether the state records at the head of the current segment are durable
        self._roll_waits = False  # a flush waits for a new segment of at least `_wanted_bytes`
        self._wanted_bytes = self._segment_bytes
        self._next_sequence = 1
        self._next_flush = 1
        self._mark = (1, 0)  # (next flush number, position) when this process started writing the current segment
        self._chain = 0  # the checksum of the last record
        self._write_error: OSError | None = None
        self._in_flight: deque[Flush] = deque()
        self._indexes: dict[int, PartitionIndex] = {}
        self._live_bytes = LiveBytes()
        # The value of `_liveness_version` at the last scan that found nothing. A scan follows each flush and there may
        # be thousands of segments, so it is skipped until that value changes.
        self._none_dead: tuple[int, int] | None = None
        self._none_mostly_dead: tuple[tuple[int, int], int, float] | None = None

    @classmethod
    def open(
        cls,
        directory: str,
        *,
        disk: Disk,
        identity: NodeIdentity,
        segment_bytes: int = SEGMENT_BYTES,
        reserve_bytes: int = 0,
    ) -> Wal:
        """Scan the segments in ``directory``, or create the first one if it has none.

        Creating a segment leaves ``reserve_bytes`` of the disk free. Raises WalCorrupted, FormatTooNew, WrongDirectory,
        OSError.
        """
        wal = cls(directory, disk, identity, segment_bytes, reserve_bytes)
        disk.make_directory(directory)
        segments, wal._nonce = open_segments(disk, directory, identity.cluster, identity.node)
        try:
            wal._recover(segments)
        except BaseException:
            close_segments(disk, segments)
            raise
        return wal

    def close(self) -> None:
        """Close the files. Write a CLOSED record first, to mark everything before it as durable."""
        prepared = [self._prepared] if self._prepared else []
        close_segments(self._disk, [*self._segments.values(), *prepared, *self._discarded])
        self._segments.clear()

    def index(self, partition: int) -> PartitionIndex:
        index = self._indexes.get(partition)
        if index is None:
            assert 0 <= partition < NO_PARTITION
            index = self._indexes[partition] = PartitionIndex(self._live_bytes)
        return index

    @property
    def incarnation(self) -> bytes:
        """Random bytes, chosen when this WAL was created, that distinguish it from any other."""
        return self._nonce

    @property
    def segment_count(self) -> int:
        """Number of segments with content, including the one being written."""
        return len(self._segments)

    @property
    def file_bytes(self) -> int:
        """The size of all segments, including the prepared one."""
        return sum(each.size for each in self._segments.values()) + (self._prepared.size if self._prepared else 0)

    def open_files(self) -> list[OpenFile]:
        """Return the segments that a start needs, and the prepared one, which it will need soon."""
        prepared = [self._prepared] if self._prepared else []
        return [OpenFile(each.path, each.id) for each in (*self._segments.values(), *prepared)]

    @property
    def flush_waits(self) -> bool:
        """Whether a flush does not fit until another segment is prepared."""
        return self._roll_waits

    def live_bytes_in(self, segment: Segment) -> int:
        return self._live_bytes.get(segment.sequence, 0)

    # ------------------------------------------------------------ writing

    def start_flush(self, records: Sequence[Record], body_bytes: int = 0) -> Flush | None:
        """Assign ``records`` their position as one flush, or return None if they must wait for a new segment.

        ``body_bytes`` is their encoded size, if the caller already knows it.
        """
        if not body_bytes:
            body_bytes = _body_bytes(records)
        span = flush_span(body_bytes)
        retires = self.is_retiring and self._can_retire(records)
        if retires or self._current.position + span > self._current.size:
            if self._in_flight:
                return None  # the state repeated at the head of a new segment must be durable first
            state = self._state_records()
            body_bytes += _body_bytes(state)
            span = flush_span(body_bytes)
            if not self._roll(span):
                return None
            records = [*state, *records]
            if retires:
                self.is_retiring, self._retired_through = False, self._current.sequence - 1
        number, segment = self._next_flush, self._current
        parts, sizes, self._chain = encode_records(records, self._chain, self._seed)
        head = encode_flush_header(FlushHeader(number, body_bytes, len(records), self._chain), self._seed)
        buffers = [head, *parts, flush_padding(body_bytes)]
        flush = Flush(segment, segment.position, span, buffers, records, sizes)
        segment.position += span
        self._next_flush += 1
        self._in_flight.append(flush)
        return flush

    def _can_retire(self, records: Sequence[Record]) -> bool:
        """No flush waits for a retirement. Moved entries stay in the old segment, since they may be trimmed by now."""
        return self._prepared is not None and not self._in_flight and not any(r.flags & FLAG_MOVED for r in records)

    def write_flush(self, flush: Flush) -> None:
        """Write ``flush`` and make it durable (disk thread).

        Raises OSError. Never retry, as the content of the disk is unknown after a failure. Flushes queued behind a
        failed one fail too: on the disk they would be taken as proof that the failed one was durable.
        """
        if self._write_error is not None:
            raise self._write_error
        started = time.perf_counter()
        try:
            with with_filename(flush.segment.path):
                self._disk.write_synced(flush.segment.handle, flush.buffers, flush.offset)
        except OSError as error:
            self._write_error = error
            raise
        self.flush_latency.observe(time.perf_counter() - started)

    def finish_flush(self, flush: Flush) -> None:
        """Add the records of ``flush``, which is durable, to the index."""
        oldest = self._in_flight.popleft()
        assert oldest is flush, "flushes become durable in the order in which they were started"
        self._head_is_durable = True
        sequence = flush.segment.sequence
        offset = flush.offset + FLUSH_HEADER_BYTES
        records, sizes, indexes = flush.records, flush.sizes, self._indexes
        position, count = 0, len(records)
        while position < count:
            record, end = records[position], position + 1
            if end < count and records[end].kind <= NORMAL:
                end = run_end(records, position)
            if end > position + 1:
                run = sizes[position:end]
                self.index(record.partition).append_run(record.term, record.index, sequence, offset, run)
                offset += sum(run)
            else:
                if record.partition != NO_PARTITION:
                    index = indexes.get(record.partition) or self.index(record.partition)
                    index.apply_record(record, sequence, offset, sizes[position])
                offset += sizes[position]
            position = end

    def write(self, records: Sequence[Record]) -> Flush:
        """Run all three steps of a flush, creating a new segment if needed. Blocks. Raises OSError."""
        while (flush := self.start_flush(records)) is None:
            assert not self._in_flight, "blocking writes must not be mixed with flushes in a thread"
            self.adopt(self.prepare(self.plan_segment()))
        self.write_flush(flush)
        self.finish_flush(flush)
        return flush

    def _state_records(self) -> list[Record]:
        """Return each partition's state, which a new segment repeats so that older segments can be deleted."""
        records = []
        for partition, index in sorted(self._indexes.items()):
            records += index.state_records(partition)
        return records

    # ------------------------------------------------------------ segments

    @property
    def housekeeping_idle(self) -> bool:
        """Whether there is only one segment and it is at most half full, the usual state under light load."""
        few = len(self._segments) == 1 and not self._discarded and not self.is_retiring
        return few and not self._roll_waits and self._current.position <= self._current.size // 2

    def needs_segment(self) -> bool:
        """Return whether to prepare the next segment: the current one is half full or retiring, or a flush waits."""
        is_wanted = self._roll_waits or self.is_retiring or self._current.position > self._current.size // 2
        return self._prepared is None and is_wanted

    def oldest_retired(self) -> Segment | None:
        """Return a retired segment that `take_dead` has not detached yet."""
        oldest = next(iter(self._segments.values()))
        return oldest if oldest.sequence <= self._retired_through else None

    def available_bytes(self) -> int:
        """Return how many bytes can be written without creating another segment."""
        return self._current.size - self._current.position + (self._prepared.size if self._prepared else 0)

    def plan_segment(self) -> SegmentPlan:
        identity = self._identity
        header = SegmentHeader(FORMAT_VERSION, self._next_sequence, self._nonce, identity.cluster, identity.node)
        self._next_sequence += 1
        written = self._flush_bytes() < LARGE_FLUSH_BYTES
        return SegmentPlan(self._directory, header, self._wanted_bytes, self._reserve_bytes, written)

    def _flush_bytes(self) -> int:
        """Return the average size of a flush into the current segment, or 0 if there was none."""
        flush, position = self._mark
        return (self._current.position - position) // (self._next_flush - flush) if self._next_flush > flush else 0

    def prepare(self, plan: SegmentPlan) -> Segment:
        """Create the planned segment (any thread). Raises OSError; ENOSPC leaves the directory unchanged."""
        return create_segment(self._disk, plan)

    def adopt(self, segment: Segment) -> None:
        """Use the prepared ``segment`` when the current one is full."""
        assert self._prepared is None
        self._prepared = segment

    def take_dead(self) -> list[Segment]:
        """Detach and return the segments that hold no live entries, for the caller to pass to `remove`."""
        dead, self._discarded = self._discarded, []
        if len(self._segments) > 1 and self._head_is_durable and self._none_dead != self._liveness_version:
            self._none_dead = self._liveness_version
            for sequence in [number for number in self._segments if not self._live_bytes.get(number)]:
                if sequence != self._current.sequence:
                    dead.append(self._segments.pop(sequence))
                    self._live_bytes.pop(sequence, None)
        return dead

    def remove(self, segments: Iterable[Segment]) -> None:
        """Close and delete ``segments``. Raises OSError."""
        for segment in segments:
            self._disk.close(segment.handle)
            with suppress(FileNotFoundError):  # Somebody else has deleted it, which does no harm any more.
                self._disk.unlink(segment.path)
        self._disk.sync_directory(self._directory)

    def mostly_dead(self, segments_behind: int, live_share_max: float) -> Segment | None:
        """Return a segment worth rewriting: at least ``segments_behind`` old, and at most ``live_share_max`` live.

        A rewrite must gain space, so the live entries must fit twice beside the state that each segment repeats.
        Otherwise every rewrite could begin a new segment, and thereby make the previous one due for a rewrite.
        """
        scan = (self._liveness_version, segments_behind, live_share_max)
        if self._none_mostly_dead == scan:
            return None
        head_bytes = 0
        for sequence, segment in self._segments.items():
            if sequence > self._current.sequence - segments_behind:
                break
            live_bytes = self.live_bytes_in(segment)
            if live_bytes <= segment.size * live_share_max:
                head_bytes = head_bytes or SECTOR_BYTES + flush_span(_body_bytes(self._state_records()))
                if head_bytes + 2 * flush_span(live_bytes) <= segment.size:
                    return segment
        self._none_mostly_dead = scan
        return None

    @property
    def _liveness_version(self) -> tuple[int, int]:
        """A value that changes whenever a segment may have become dead or mostly dead."""
        return self._live_bytes.releases, self._current.sequence

    def locations_in(self, segment: Segment) -> list[EntryLocation]:
        """Return the locations of all live entries in ``segment``."""
        locations = []
        for partition, index in sorted(self._indexes.items()):
            locations += [self._location_of(partition, number) for number in index.entries_in(segment.sequence)]
        return locations

    def _roll(self, span: int) -> bool:
        """Switch to the prepared segment if ``span`` bytes fit after its header. Return whether it switched."""
        needed = SECTOR_BYTES + span
        self._roll_waits = False
        if self._prepared is not None and self._prepared.size < needed:
            self._discarded.append(self._prepared)
            self._prepared = None
        if self._prepared is None:
            self._roll_waits = True
            self._wanted_bytes = max(self._segment_bytes, _whole_sectors(needed))
            return False
        self._current, self._prepared = self._prepared, None
        self._mark = (self._next_flush, self._current.position)
        self._segments[self._current.sequence] = self._current
        self._head_is_durable = False
        self._wanted_bytes = self._segment_bytes
        return True

    # ------------------------------------------------------------ reading

    def read(self, partition: int, start: int, end: int, bytes_max: int) -> list[Entry]:
        """Return the entries ``start`` to ``end`` (exclusive): as many as fit ``bytes_max``, but at least one if any
        exist. Blocks. Raises Trimmed, WalCorrupted, OSError.
        """
        return self.fetch(self.locate(partition, start, end, bytes_max))

    def locate(self, partition: int, start: int, end: int, bytes_max: int) -> list[EntryLocation]:
        """Return the locations of the entries that `read` would return, valid until the next `take_dead`. Raises
        Trimmed.
        """
        index = self.index(partition)
        if start < index.first:
            raise Trimmed(start, index.first)
        locations: list[EntryLocation] = []
        size = 0
        for number in range(start, min(end, index.last + 1)):
            location = self._location_of(partition, number)
            size += location.length
            if locations and size > bytes_max:
                break
            locations.append(location)
        return locations

    def _location_of(self, partition: int, index: int) -> EntryLocation:
        _, sequence, offset, length = self._indexes[partition].locate(index)
        return EntryLocation(partition, index, self._segments[sequence], offset, length)

    def fetch(self, locations: Sequence[EntryLocation]) -> list[Entry]:
        """Read entries back (any thread). Raises WalCorrupted, OSError."""
        return fetch_entries(self._disk, locations, self._seed)

    # ------------------------------------------------------------ recovery

    def _recover(self, segments: list[Segment]) -> None:
        if not segments:
            self.is_new = True
            self._nonce = os.urandom(16)
            self._seed = nonce_seed(self._nonce)
            segments.append(self.prepare(self.plan_segment()))
            self._current = self._segments[segments[0].sequence] = segments[0]
            return
        self._seed = nonce_seed(self._nonce)
        recovery = Recovery(self._seed)
        for segment in segments:
            data = read_content(self._disk, segment)
            segment.position = recovery.scan(segment.path, segment.sequence, data, segment.size)
        recovery.finish()
        self._indexes, self._live_bytes = recovery.indexes, recovery.live_bytes
        self._next_flush, self._chain = recovery.next_flush, recovery.chain
        self._next_sequence = segments[-1].sequence + 1
        self._make_durable(segments, recovery)
        self._select_current(segments, recovery)
        self._mark = (self._next_flush, self._current.position)

    def _make_durable(self, segments: list[Segment], recovery: Recovery) -> None:
        """Rewrite and sync the last flush, and sync the directory.

        The scan may have read data that exists only in the page cache: the previous process was killed between write
        and sync, or its sync failed, after which the kernel treats the pages as clean. This can affect only the file
        names and the last flush, since each flush starts after the previous one is durable.
        """
        last = recovery.last_flush
        if last is not None:
            segment = next(segment for segment in segments if segment.sequence == last.sequence)
            with with_filename(segment.path):
                flush = self._disk.read(segment.handle, last.end - last.start, last.start)
                write_all(self._disk, segment.handle, [flush], last.start)
                self._disk.fdatasync(segment.handle)
        self._disk.sync_directory(self._directory)

    def _select_current(self, segments: list[Segment], recovery: Recovery) -> None:
        """Choose the segment to write next, and erase a torn tail.

        Writing continues in the last segment with a complete flush, because a segment's first flush repeats the state
        from older segments. Segments prepared after it stay next in line.
        """
        written = [segment for segment in segments if segment.position > SECTOR_BYTES]
        self._current = written[-1] if written else segments[0]
        self._head_is_durable = self._current.position > SECTOR_BYTES
        later = [s for s in segments if s.sequence > self._current.sequence]
        self._segments = {s.sequence: s for s in segments if s not in later}
        if later:
            self._prepared, *self._discarded = later
        torn = recovery.torn
        if torn is not None:
            # Zero the torn flush, so that its remains can never be mistaken for part of a later one.
            [handle] = [segment.handle for segment in segments if segment.sequence == torn.sequence]
            with with_filename(torn.path):
                write_all(self._disk, handle, [bytes(torn.end - torn.start)], torn.start)
                self._disk.fdatasync(handle)
            self.torn_bytes = torn.end - torn.start


def _body_bytes(records: Sequence[Record]) -> int:
    return sum([len(record.payload) for record in records]) + RECORD_HEADER_BYTES * len(records)


def _whole_sectors(size: int) -> int:
    return -(-size // SECTOR_BYTES) * SECTOR_BYTES
