"""Reads the archived log of one group after a snapshot, and notices where it is incomplete."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import islice

from holdfast_cluster.core.backup.archive import Chunk, GroupArchive, Snapshot, SnapshotId
from holdfast_cluster.core.backup.chunk_stream import read_chunks
from holdfast_cluster.core.backup.downloads import Downloads
from holdfast_cluster.core.backup.object_store import BadObject
from holdfast_log.types import Entry, EntryKind, group_name
from holdfast_partition_processor.model.command import Batch
from holdfast_partition_processor.model.log_encoding import UnknownCommand, decode_batch

_EPOCH = datetime.fromtimestamp(0, UTC)


def format_time(time_ms: int) -> str:
    """Format a time exactly, in a form that ``--until`` accepts."""
    return (_EPOCH + timedelta(milliseconds=time_ms)).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def archived_end(group: GroupArchive, start: int) -> tuple[int, int]:
    """Return the index and the commit time of the archive's last entry, as far as its chunks from ``start`` on tell."""
    first = max((first for first, _ in group.chunks(start)), default=None)
    if first is None:
        return 0, 0
    try:
        chunk = group.chunk(first)
    except BadObject:
        return first, 0
    return chunk.last, chunk.commit_times[-1][1] if chunk.commit_times else 0


class ArchivedLog:
    """Reading ends at the archive's end, or at the first gap or bad object, which `problem` then describes."""

    def __init__(
        self,
        group: GroupArchive,
        snapshot_id: SnapshotId,
        snapshot: Snapshot,
        until_ms: int | None,
        downloads: Downloads,
        ahead_bytes: int,
        recorded_last: int = 0,
    ) -> None:
        """``recorded_last`` is the last entry that was in the archive according to its record."""
        self.snapshot_id = snapshot_id
        self.snapshot = snapshot
        self.problem = ""
        self.entry_ms = 0
        """The time of the last restored entry, or 0. For a partition, the caller sets it after the replay."""
        self.term = 0
        """The highest term that was read."""
        self.index = snapshot_id.applied_index
        """The last entry that was read."""
        self.passed_until = False
        """Whether `entries_until_cut` has stopped at an entry after the time to restore."""
        self.has_unknown_times = False
        """Whether that cut rests on commit times that are estimates."""
        self._group = group
        self._recorded_last = recorded_last
        self._until_ms = until_ms
        self._downloads = downloads
        self._ahead_bytes = ahead_bytes

    @property
    def time_ms(self) -> int:
        """The time up to which the group is restored."""
        return max(self.snapshot_id.time_ms, self.entry_ms)

    @property
    def lacks_required_entries(self) -> bool:
        """Whether `problem` has ended the log before the entries that the snapshot itself needs."""
        return bool(self.problem) and self.index < self.snapshot.required_index

    def batches(self) -> Iterator[tuple[int, Batch]]:
        """Yield the commands of a partition's log, with the index of their entry."""
        for chunk, entries in self._chunks():
            for entry in entries:
                if entry.kind is EntryKind.NORMAL:
                    try:
                        batch = decode_batch(entry.payload)
                    except UnknownCommand as error:
                        self.problem = str(self._group.archive.bad(self._group.chunk_key(chunk.first), f"({error})"))
                        self.index = entry.index - 1
                        return
                    yield entry.index, batch

    def entries_until_cut(self) -> Iterator[list[Entry]]:
        """Yield the entries of a public log that were committed by the time to restore, a chunk at a time."""
        for chunk, entries in self._chunks():
            last = self.snapshot.required_index
            for index, time_ms in chunk.commit_times:
                if self._until_ms is not None and time_ms > self._until_ms:
                    break
                last, self.entry_ms = max(last, index), max(self.entry_ms, time_ms)
            if self._until_ms is not None and self._until_ms < chunk.times_unknown_until_ms:
                self.has_unknown_times = chunk.last > self.snapshot.required_index
            elif last >= chunk.first:  # An entry from before the cut shows that all earlier ones are too.
                self.has_unknown_times = False
            if included := [entry for entry in entries if entry.index <= last]:
                yield included
            if last < chunk.last:
                self.passed_until = True
                return

    def _chunks(self) -> Iterator[tuple[Chunk, list[Entry]]]:
        """Yield each chunk that has entries after the snapshot, with those entries."""
        group, expected = self._group, self.snapshot.chunk_first
        damage: BadObject | None = None  # It matters only if no later chunk continues the log.
        known_last = max(self.snapshot.required_index, self._recorded_last)
        try:
            for first, download in read_chunks(group, expected, self._downloads, self._ahead_bytes, known_last):
                if first > self.index + 1:
                    raise damage or group.archive.bad(group.chunk_key(expected), "is missing")
                try:
                    chunk, damage = download(), None
                except BadObject as error:
                    damage = error
                    continue
                expected = chunk.last + 1
                self.term = max(self.term, chunk.entries[-1].term if chunk.entries else 0)
                if chunk.last <= self.index:
                    continue
                if not chunk.entries:
                    self.problem = (
                        f"the backup of {group_name(group.number)} has a gap: entries {chunk.first} to {chunk.last} "
                        "were never uploaded or were lost from the store, and the log no longer had them"
                        f"{self._end_of_gap(chunk)}"
                    )
                    return
                numbered = islice(enumerate(chunk.entries, first), self.index + 1 - first, None)
                self.index = chunk.last
                yield chunk, [Entry(entry.term, index, entry.kind, entry.payload) for index, entry in numbered]
            if damage or expected <= known_last:
                raise damage or group.archive.bad(group.chunk_key(expected), "is missing")
        except BadObject as error:
            self.problem = str(error)

    def _end_of_gap(self, gap: Chunk) -> str:
        closing = [id for id in self._downloads.call(self._group.snapshots) if id.applied_index >= gap.last]
        return f", and the next snapshot is of {format_time(closing[0].time_ms)}" if closing else ""
