"""The row that marks a partition as paused. A cluster is paused when its partitions are.

`apply` does not read the mark: a paused partition accepts and applies every command. Its leader starts no attempt and
fires no timer, and both are derived from the tables again when the partition is resumed.
"""

from __future__ import annotations

from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import COMMAND_FORMATS
from holdfast_partition_processor.model.command import SetPartitionPaused

PAUSED = b"paused"
"""The key in META of the time at which the partition was paused. Without this row, it is not paused."""


def paused_since_ms(storage: t.TableReader) -> int | None:
    """Return the time at which the partition was paused, or None if it is not paused."""
    return storage.get(t.META, b"", PAUSED)


def mark_paused(storage: t.Storage, now_ms: int) -> None:
    """Pause the partition, unless it is paused already. Offline tools call this on the tables of a new cluster.

    The format is raised too, so that an earlier release refuses the tables instead of overlooking the mark.
    """
    if paused_since_ms(storage) is None:
        storage.put(t.META, b"", PAUSED, now_ms)
    if (storage.get(t.META, b"", t.FORMAT) or 0) < COMMAND_FORMATS[SetPartitionPaused]:
        storage.put(t.META, b"", t.FORMAT, COMMAND_FORMATS[SetPartitionPaused])
