"""Deletes the objects of a group that no time within the retention period needs."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain, islice, takewhile

from holdfast_cluster.core.backup.archive import GroupArchive, SnapshotId

DELETED_AT_ONCE = 1_000
SNAPSHOTS_BEFORE_HORIZON = 2


def expired(snapshots: Sequence[SnapshotId], horizon_ms: int) -> int:
    """Return how many of the oldest snapshots are not needed to restore any time from ``horizon_ms`` on.

    Two snapshots from before the horizon stay, because the newer one may be ahead of the other partitions at that time.
    """
    older = sum(1 for _ in takewhile(lambda id: id.time_ms <= horizon_ms, snapshots))
    return max(0, older - SNAPSHOTS_BEFORE_HORIZON)


def delete_expired(group: GroupArchive, horizon_ms: int) -> bool:
    """Delete one batch of expired objects, and return whether there may be more. Blocks. Raises BackupError.

    Snapshots are deleted before their parts and chunks, so that an interruption leaves no snapshot without its data.
    """
    snapshots = group.snapshots()
    if not snapshots:
        return False
    count = expired(snapshots, horizon_ms)
    oldest = snapshots[count]
    needed_from = group.snapshot(oldest).chunk_first
    old_chunks = takewhile(lambda first: first < needed_from, (first for first, _ in group.chunks()))
    keys = chain(
        map(group.snapshot_key, snapshots[:count]),
        group.part_keys_before(oldest.applied_index),
        map(group.chunk_key, old_chunks),
    )
    # While there are expired snapshots, a batch holds only those.
    batch = list(islice(keys, min(count, DELETED_AT_ONCE) or DELETED_AT_ONCE))
    if batch:
        group.archive.store.delete(batch)
    return bool(batch)
