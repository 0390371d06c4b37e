"""Checks every object of an archive, including those that only a restore to an earlier time would read."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from holdfast_cluster.backup.archive import GroupArchive
from holdfast_cluster.backup.log_reader import DOWNLOADS_MAX, read_chunks
from holdfast_cluster.backup.object_store import BadObject
from holdfast_log.types import group_name


def bad_objects(group: GroupArchive, progress: Callable[[str], None]) -> Iterator[str]:
    """Yield a message for each damaged or missing object of a group. Raises StoreUnavailable."""
    name, starts = group_name(group.number), []
    for id in group.snapshots():
        try:
            snapshot = group.snapshot(id)
            starts.append(snapshot.chunk_first)
            for part in range(snapshot.parts):
                progress(f"{name}: checking the snapshot after entry {id.applied_index:,}")
                group.part(id, part)
        except BadObject as error:
            if id in group.snapshots():  # Otherwise the retention has deleted it meanwhile.
                yield str(error)
    expected: int | None = min(starts, default=1)
    with ThreadPoolExecutor(DOWNLOADS_MAX, thread_name_prefix="verify") as downloads:
        for first, download in read_chunks(group, expected or 1, downloads, DOWNLOADS_MAX):
            progress(f"{name}: checking the log at entry {first:,}")
            if expected is not None and first > expected:
                yield str(group.archive.bad(group.chunk_key(expected), "is missing"))
            try:
                expected = download.result().last + 1
            except BadObject as error:
                expected = None
                yield str(error)


def missing_end(group: GroupArchive, archived_index: int) -> str | None:
    """Return a message if the log ends before the entry that its leader has uploaded. Raises BackupError."""
    snapshots = group.snapshots()
    start = group.snapshot(snapshots[-1]).chunk_first if snapshots else 1
    first = max((first for first, _ in group.chunks(start)), default=None)
    expected = start if first is None else group.chunk(first).last + 1
    return str(group.archive.bad(group.chunk_key(expected), "is missing")) if expected <= archived_index else None
