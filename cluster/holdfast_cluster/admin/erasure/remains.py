"""Finds the files that may still hold the values of deleted rows, on a node and in the backup, and replaces a node's.

*Marks* are a log index for each partition. A file counts as a copy unless it is known to begin after its mark.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from holdfast_cluster.admin.node_methods import NodeMethod, as_msgpack
from holdfast_cluster.core.backup.archive import Archive, GroupArchive, open_store
from holdfast_log.node.log_node import LogNode
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.tables.store import LmdbStore

Marks = tuple[int, ...]

_OTHER_COPIES = {
    "journal.damaged-*": "is a log that was set aside; delete it",
    "partitions/*/incoming.mdb": "is left from an interrupted snapshot; delete it",
    "snapshots/*/*": "is a snapshot in transit; delete it if it stays",
    "backup/*": "is a snapshot on its way to the backup",
}


SCRUB_NODE = NodeMethod("ScrubNode", as_msgpack(Marks), as_msgpack(list[str]))


class NodeScrubber:
    """Replaces this node's files. It stores nothing, so after a restart it replaces them again."""

    def __init__(self, log: LogNode, processors: Mapping[int, PartitionProcessor], directory: Path) -> None:
        self._log = log
        self._processors = processors
        self._directory = directory
        self._retired_for: tuple[Marks, list[int]] | None = None  # With the groups that were hosted at that time.

    async def serve(self, marks: Marks) -> list[str]:
        """Handle SCRUB_NODE: start what is due, and describe what is left."""
        others = await asyncio.to_thread(self._other_copies, set(map(str, self._processors)))
        return [*filter(None, (self._advance_tables(marks), self._advance_log(marks))), *others]

    def _advance_tables(self, marks: Marks) -> str:
        for partition, processor in sorted(self._processors.items()):  # One at a time, to save disk space.
            store = processor.storage
            assert isinstance(store, LmdbStore), "only simulations have other stores"
            if not store.scrub(marks[partition]):
                problem = f": {store.compaction_problem}" if store.compaction_problem else ""
                return f"the tables of partition {partition} are not compacted yet{problem}"
        return ""

    def _advance_log(self, marks: Marks) -> str:
        log = self._log
        for partition in log.hosted:
            if partition < len(marks) and log.group(partition).first_index <= marks[partition]:
                self._retired_for = None
                return f"the log of partition {partition} is not trimmed yet"
        if self._retired_for != (marks, log.hosted) and log.retire_segments():
            self._retired_for = marks, log.hosted
        if self._retired_for == (marks, log.hosted) and log.poll_retirement():
            return ""
        return "the write-ahead log is not rewritten yet" + (f": {log.full}" if log.full else "")

    def _other_copies(self, hosted: set[str]) -> list[str]:
        found = [(path, what) for pattern, what in _OTHER_COPIES.items() for path in self._directory.glob(pattern)]
        for path in self._directory.glob("partitions/*/data.mdb"):
            if path.parent.name not in hosted:
                found.append((path, "belongs to no replica of this node; delete it if it stays"))
        return [f"{path.relative_to(self._directory)} {what}" for path, what in found]


class Oldest(NamedTuple):
    """The indexes of a partition's oldest objects in the backup; None if it has no such object."""

    chunk: int | None
    part: int | None

    def may_hold(self, deleted: int, scrubbed: int) -> bool:
        """A snapshot is a copy of pages, so it has remains until the tables are scrubbed."""
        return (self.chunk is not None and self.chunk <= deleted) or (self.part is not None and self.part < scrubbed)


def oldest_objects(group: GroupArchive) -> Oldest:
    """List the store, rather than trust the retention to have worked. Blocks. Raises BackupError."""
    return Oldest(next((first for first, _ in group.chunks()), None), group.oldest_part())


def other_archives(url: str, own: Archive) -> list[str]:
    """Return the names of the other archives at ``url``. Blocks. Raises BackupError."""
    return [name for name in open_store(url).folders() if Archive.NAME.fullmatch(name) and f"{url}/{name}" != own.url]
