"""Reads the archived log of one group after a snapshot, and notices where it is incomplete.

A *group* is the Raft group of a partition or of a public log (an append-only log that clients use directly). Its log is
stored as *chunks*, objects with consecutive entries. A chunk without entries records a *gap*: they were trimmed before
they could be uploaded.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from concurrent.futures import Executor, Future
from datetime import UTC, datetime, timedelta
from itertools import islice

from holdfast_cluster.backup.archive import Chunk, GroupArchive, Snapshot, SnapshotId
from holdfast_cluster.backup.object_store import BadObject
from holdfast_log.types import Entry, EntryKind, group_name
from holdfast_partition_processor.model.command import Batch
from holdfast_partition_processor.model.log_encoding import UnknownCommand, decode_batch

DOWNLOADS_MAX = 8

_EPOCH = datetime.fromtimestamp(0, UTC)


def format_time(time_ms: int) -> str:
    """Format a time exactly, in a form that ``--until`` accepts."""
    return (_EPOCH + timedelta(milliseconds=time_ms)).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def read_chunks(
    group: GroupArchive, start: int, downloads: Executor, ahead: int
) -> Iterator[tuple[int, Future[Chunk]]]:
    """Yield the first index and the download of each chunk from ``start`` on, with ``ahead`` downloads in progress."""
    started = ((first, downloads.submit(group.chunk, first)) for first, _ in group.chunks(start))
    window = deque(islice(started, ahead))
    while window:
        yield window.popleft()
        window.extend(islice(started, 1))


class ArchivedLog:
    """Reading ends at the archive's end, or at the first gap or bad object, which `problem` then describes."""

    def __init__(
        self,
        group: GroupArchive,
        snapshot_id: SnapshotId,
        snapshot: Snapshot,
        until_ms: int | None,
        downloads: Executor,
        read_ahead: int,
    ) -> None:
        self.snapshot_id = snapshot_id
        self.snapshot = snapshot
        self.problem = ""
        self.time_ms = snapshot_id.time_ms
        """The time up to which the group is restored. For a partition, the caller raises it after the replay."""
        self.term = 0
        """The highest term that was read."""
        self._group = group
        self._until_ms = until_ms
        self._downloads = downloads
        self._read_ahead = read_ahead
        self._index = snapshot_id.applied_index  # The last entry that was read.

    @property
    def restorable_until_ms(self) -> int:
        """The latest time that `problem` does not affect; -1 if the snapshot itself needs the missing entries."""
        return self.time_ms if self._index >= self.snapshot.required_index else -1

    @property
    def is_short(self) -> bool:
        """Whether a problem has ended the log before the time to restore."""
        return bool(self.problem) and (self._until_ms is None or self._until_ms > self.restorable_until_ms)

    def batches(self) -> Iterator[tuple[int, Batch]]:
        """Yield the commands of a partition's log, with the index of their entry."""
        for chunk, entries in self._chunks():
            for entry in entries:
                if entry.kind is EntryKind.NORMAL:
                    try:
                        batch = decode_batch(entry.payload)
                    except UnknownCommand as error:
                        self.problem = str(self._group.archive.bad(self._group.chunk_key(chunk.first), f"({error})"))
                        return
                    yield entry.index, batch

    def entries_until_cut(self) -> Iterator[list[Entry]]:
        """Yield the entries of a public log that were committed by the time to restore, a chunk at a time."""
        for chunk, entries in self._chunks():
            last = self.snapshot.required_index
            for index, time_ms in chunk.commit_times:
                if self._until_ms is not None and time_ms > self._until_ms:
                    break
                last, self.time_ms = max(last, index), max(self.time_ms, time_ms)
            if included := [entry for entry in entries if entry.index <= last]:
                yield included
            if last < chunk.last:
                return

    def _chunks(self) -> Iterator[tuple[Chunk, list[Entry]]]:
        """Yield each chunk that has entries after the snapshot, with those entries."""
        group, expected = self._group, self.snapshot.chunk_first
        damage: BadObject | None = None  # It matters only if no later chunk continues the log.
        try:
            for first, download in read_chunks(group, expected, self._downloads, self._read_ahead):
                if first > self._index + 1:
                    raise damage or group.archive.bad(group.chunk_key(expected), "is missing")
                try:
                    chunk, damage = download.result(), None
                except BadObject as error:
                    damage = error
                    continue
                expected = chunk.last + 1
                self.term = max(self.term, chunk.entries[-1].term if chunk.entries else 0)
                if chunk.last <= self._index:
                    continue
                if not chunk.entries:
                    self.problem = (
                        f"the backup of {group_name(group.number)} has a gap: entries {chunk.first} to {chunk.last} "
                        f"were trimmed before they could be uploaded{self._end_of_gap(chunk)}"
                    )
                    return
                numbered = islice(enumerate(chunk.entries, first), self._index + 1 - first, None)
                self._index = chunk.last
                yield chunk, [Entry(entry.term, index, entry.kind, entry.payload) for index, entry in numbered]
            if damage or expected <= self.snapshot.required_index:
                raise damage or group.archive.bad(group.chunk_key(expected), "is missing")
        except BadObject as error:
            self.problem = str(error)

    def _end_of_gap(self, gap: Chunk) -> str:
        closing = [id for id in self._group.snapshots() if id.applied_index >= gap.last]
        return f", and the next snapshot is of {format_time(closing[0].time_ms)}" if closing else ""
