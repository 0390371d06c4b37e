"""Reads the write-ahead log of a node that is not running, without changing any file."""

from __future__ import annotations

import os
from collections.abc import Iterator

from holdfast_log.runtime.disk import FileDisk
from holdfast_log.types import Entry
from holdfast_log.wal.identity import NodeIdentity
from holdfast_log.wal.recovery import Recovery
from holdfast_log.wal.segment import (
    SEGMENT_SUFFIX,
    EntryLocation,
    close_segments,
    fetch_entries,
    nonce_seed,
    open_segments,
    read_content,
)

BATCH_BYTES = 4 * 1024 * 1024


class ReadOnlyDisk(FileDisk):
    """Opens files for reading only. It hides unfinished segments, which `open_segments` would delete."""

    def open(self, path: str) -> int:
        return self._open(path, os.O_RDONLY)

    def list_directory(self, path: str) -> list[str]:
        return [name for name in super().list_directory(path) if not name.endswith(f"{SEGMENT_SUFFIX}.new")]


class WalReader:
    """All methods block. A torn tail is ignored, as a starting node would discard it."""

    def __init__(self, directory: str, identity: NodeIdentity) -> None:
        """Scan the segments in ``directory``. Raises WalCorrupted, FormatTooNew, WrongDirectory, OSError."""
        self._disk = ReadOnlyDisk()
        segments, nonce = open_segments(self._disk, directory, identity.cluster, identity.node)
        self._segments = {segment.sequence: segment for segment in segments}
        self._seed = nonce_seed(nonce)
        recovery = Recovery(self._seed)
        try:
            for segment in segments:
                recovery.scan(segment.path, segment.sequence, read_content(self._disk, segment), segment.size)
            recovery.finish()
        except BaseException:
            self.close()
            raise
        self.indexes = recovery.indexes
        """The state of each group that the WAL mentions."""

    def entries(self, group: int, start: int) -> Iterator[list[Entry]]:
        """Yield the group's entries from ``start`` on, in batches. Raises WalCorrupted, OSError."""
        index, locations, size = self.indexes[group], list[EntryLocation](), 0
        assert start >= index.first, (start, index.first)
        for number in range(start, index.last + 1):
            _, sequence, offset, length = index.locate(number)
            locations.append(EntryLocation(group, number, self._segments[sequence], offset, length))
            size += length
            if size >= BATCH_BYTES or number == index.last:
                yield fetch_entries(self._disk, locations, self._seed)
                locations, size = [], 0

    def close(self) -> None:
        close_segments(self._disk, list(self._segments.values()))
