"""Checks every object of an archive, including those that only a restore to an earlier time would read."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from typing import NamedTuple

from holdfast_cluster.core.backup.archive import GroupArchive
from holdfast_cluster.core.backup.chunk_stream import AHEAD_BYTES_MAX, read_chunks
from holdfast_cluster.core.backup.downloads import LARGE, Downloads
from holdfast_cluster.core.backup.object_store import BadObject, read_unlisted
from holdfast_cluster.core.backup.record import Chain
from holdfast_log.types import group_name


class Damage(NamedTuple):
    message: str
    spoiled_until_ms: int
    """The time of the next snapshot that does not need the object; 0 if there is none yet."""


def bad_objects(group: GroupArchive, progress: Callable[[str], None], chain: Chain | None = None) -> Iterator[Damage]:
    """Yield each damaged or missing object of a group, whose record has ``chain``. Raises StoreUnavailable."""
    with closing(Downloads()) as downloads:
        yield from _bad_objects(group, progress, downloads, chain)


def _bad_objects(
    group: GroupArchive, progress: Callable[[str], None], downloads: Downloads, chain: Chain | None
) -> Iterator[Damage]:
    recorded, known_last = (None, 0) if chain is None else (chain.snapshot, chain.last)
    name, snapshots = group_name(group.number), downloads.call(partial(group.snapshots, recorded))
    starts: list[tuple[int, int]] = []  # The first chunk and the time of each snapshot.
    for id in snapshots:
        try:
            snapshot = downloads.call(partial(group.snapshot, id))
            starts.append((snapshot.chunk_first, id.time_ms))
            for part in range(snapshot.parts):
                progress(f"{name}: checking the snapshot after entry {id.applied_index:,}")
                downloads.call(partial(group.part, id, part), LARGE)
        except BadObject as error:
            if id in downloads.call(group.snapshots):  # Otherwise the retention has deleted it meanwhile.
                yield Damage(str(error), next((later.time_ms for later in snapshots if later > id), 0))

    def of_chunk(first: int, error: BadObject) -> Damage:
        return Damage(str(error), next((time_ms for start, time_ms in starts if start > first), 0))

    expected: int | None = min((start for start, _ in starts), default=1)
    for first, download in read_chunks(group, expected or 1, downloads, AHEAD_BYTES_MAX, known_last):
        progress(f"{name}: checking the log at entry {first:,}")
        if expected is not None and first > expected:
            yield of_chunk(expected, group.archive.bad(group.chunk_key(expected), "is missing"))
        try:
            expected = download().last + 1
        except BadObject as error:
            expected = None
            yield of_chunk(first, error)


def missing_end(group: GroupArchive, archived_index: int, chain: Chain | None = None) -> str | None:
    """Return a message if the log does not reach the entry that its leader has uploaded. Raises StoreUnavailable."""
    snapshots = group.snapshots(None if chain is None else chain.snapshot)
    try:
        start = group.snapshot(snapshots[-1]).chunk_first if snapshots else 1
        first = max((first for first, _ in group.chunks(start)), default=None)
        expected = start if first is None else group.chunk(first).last + 1
        while expected <= archived_index:  # Only a read shows that a chunk is missing; see `read_chunks`.
            if (chunk := read_unlisted(partial(group.chunk, expected))) is None:
                raise group.archive.bad(group.chunk_key(expected), "is missing")
            expected = chunk.last + 1
    except BadObject as error:
        return str(error)
    return None
