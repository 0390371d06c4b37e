"""The rows of a partition that only backup, restore and recovery need.

They record which outbox messages and deployments were deleted, and the name of the backup archive. A *history* is one
continuous run of a cluster's logs. A restore or a recovery starts a new one, in which the same log indexes hold other
entries, so it must not write to the old archive.
"""

from __future__ import annotations

from holdfast_partition_processor.model import tables as t

BACKUP_FORMAT = 3
"""The log format from which `apply` writes the rows below. A snapshot for a backup needs them."""

ARCHIVE_DOCUMENT = "backup/archive"
"""The document of partition 0 that holds the name of this history's backup archive."""
FRESH_START_DOCUMENT = "backup/fresh-start"
"""The document of partition 0 that names the archives beside which it began empty, until an operator accepts that."""
HISTORY_START = b"history start"
"""The key in META of the time at which this history began. It is absent in a cluster's first history."""
OUTBOX_COUNTER = b"outbox"
"""The key in META of the last sequence number that the partition has given to a message."""
SHIPPED_PREFIX = b"shipped to "


def shipped_key(target: int) -> bytes:
    """Return the key in META of the highest sequence number that was deleted from the outbox for ``target``."""
    return SHIPPED_PREFIX + b"%d" % target


def removed_key(deployment: str) -> bytes:
    """Return the key in partition 0's META which records that a deployment existed and was removed."""
    return b"removed " + deployment.encode()


def start_new_history(storage: t.Storage, partitions: int, now_ms: int) -> None:
    """Prepare one partition's tables for a new cluster, which must not continue the old cluster's archive."""
    previous_ms = storage.get(t.META, b"", HISTORY_START) or 0
    storage.put(t.META, b"", HISTORY_START, max(now_ms, previous_ms + 1))  # It also identifies the history.
    storage.delete(t.DOCUMENTS, b"", ARCHIVE_DOCUMENT.encode())
    storage.delete(t.DOCUMENTS, b"", FRESH_START_DOCUMENT.encode())
    storage.delete(t.CLOSED_NAMESPACES, b"", t.CLOSED)  # Its job may be lost. If not, that closes it again.
    for target in range(partitions):
        storage.delete(t.META, b"", shipped_key(target))
