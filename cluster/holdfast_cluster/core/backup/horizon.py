"""Tells the programs that clean up after invocations how far back a restore can go."""

from __future__ import annotations

from holdfast_proto.admin_pb2 import BackupStatus


def restore_horizon_ms(now_ms: int, retention_ms: int, backup: BackupStatus) -> int:
    """The retention also applies without a backup, for copies of data directories."""
    horizon_ms = max(0, now_ms - retention_ms)
    # The oldest snapshot is older than the retention, and is 0 while it is unknown.
    return min(horizon_ms, backup.oldest_snapshot_ms) if backup.enabled else horizon_ms
