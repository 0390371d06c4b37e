"""Snapshot files: `SnapshotCopy` is served to peers in chunks, and `SnapshotFetch` downloads one.

::

    request ──▶ peer ──▶ take ──▶ worker: check, write, sync periodically ──▶ request more ... ──▶ sync ──▶ ended
     └── ahead of the writes, as far as the `snapshot_window` allows

A download is complete only when the whole file is durable. After a lost connection or a crash it resumes from the
partial file. Each chunk's checksum also covers all earlier chunks, so data from a different copy is detected, and the
download restarts.
"""

from __future__ import annotations

import errno
from collections.abc import Callable

import google_crc32c
import msgspec

from holdfast_log.network.messages import CHUNK_BYTES, SnapshotChunk
from holdfast_log.raft.membership import SnapshotMeta
from holdfast_log.runtime.files import Disk, with_filename, write_all
from holdfast_log.runtime.scheduler import Submit
from holdfast_log.types import LogError


class SnapshotDamaged(LogError):
    """A chunk of a snapshot has the wrong size or checksum."""


class SnapshotCopy(msgspec.Struct, frozen=True):
    """A durable snapshot file that peers can fetch."""

    meta: SnapshotMeta
    path: str
    handle: int
    checksums: list[int]
    """CRC32C of everything up to the end of each chunk."""

    def checksum_at(self, offset: int) -> int:
        """Return the checksum of the file up to the end of the chunk at ``offset``."""
        return self.checksums[offset // CHUNK_BYTES]

    def read(self, disk: Disk, offset: int) -> bytes:
        """Return the chunk at ``offset``, a multiple of CHUNK_BYTES (any thread). Raises OSError, SnapshotDamaged."""
        with with_filename(self.path):
            content = disk.read(self.handle, CHUNK_BYTES, offset)
        chunk = offset // CHUNK_BYTES
        before = self.checksums[chunk - 1] if chunk else 0
        if google_crc32c.extend(before, content) != self.checksum_at(offset):
            raise SnapshotDamaged(f"{self.path} is damaged at offset {offset}")
        return content


def measure(disk: Disk, path: str) -> tuple[int, int, list[int]]:
    """Sync a snapshot file and return its handle, size and chunk checksums (any thread). Raises OSError."""
    handle = disk.open(path)
    try:
        with with_filename(path):
            disk.fdatasync(handle)
            size = disk.size(handle)
            checksums, crc = [], 0
            for offset in range(0, size, CHUNK_BYTES):
                crc = google_crc32c.extend(crc, disk.read(handle, CHUNK_BYTES, offset))
                checksums.append(crc)
    except BaseException:
        disk.close(handle)
        raise
    return handle, size, checksums


SYNC_CHUNKS = 16
"""Chunks written between two syncs. One large sync would delay the WAL's flushes."""


class SnapshotUnavailable(LogError):
    """The peer no longer has the snapshot that it offered."""


class SnapshotFetch:
    """One download. ``ask`` requests the chunk at an offset. ``ended`` is called once, with an error or None.

    ``progressed`` is called whenever `ask_next` may be due.
    """

    def __init__(
        self,
        disk: Disk,
        submit: Submit,
        path: str,
        meta: SnapshotMeta,
        *,
        ask: Callable[[int], None],
        progressed: Callable[[], None],
        ended: Callable[[BaseException | None], None],
    ) -> None:
        self.meta = meta
        self.path = path
        self.resumed_at = 0
        """Bytes that an earlier download had already written."""
        self._disk = disk
        self._submit = submit
        self._ask = ask
        self._progressed = progressed
        self._ended: Callable[[BaseException | None], None] | None = ended
        self._handle = -1
        self._crc = 0  # checksum of the written bytes; owned by the worker
        self._written = 0
        self._taken = 0  # bytes passed to the worker
        self._asked = 0
        self._gap_at = -1  # offset of the last chunk that was requested again because a later one came first
        self._is_open = False
        self._restarted = False

    @property
    def missing_bytes(self) -> int:
        return self.meta.size - self._taken

    @property
    def pending_chunks(self) -> int:
        """The number of chunks that are requested and not yet written."""
        return -((self._written - self._asked) // CHUNK_BYTES) if self._is_open else 0

    @property
    def awaits_chunk(self) -> bool:
        return self._is_open and self._asked > self._taken

    def start(self) -> None:
        self._submit(self._open, self._opened)

    def take(self, chunk: SnapshotChunk) -> None:
        """Write the next chunk. Any other is ignored, but a later one shows that the next was lost."""
        if self._ended is None or chunk.index != self.meta.index:
            return
        if chunk.refused:
            self._end(SnapshotUnavailable(chunk.refused))
            return
        if chunk.offset > self._taken != self._gap_at:
            self._gap_at = self._taken
            self.forget_requests()
            self._progressed()
        if chunk.offset != self._taken or not self._is_open:
            return
        if chunk.size != self.meta.size or len(chunk.content) != min(CHUNK_BYTES, self.meta.size - chunk.offset):
            self._end(SnapshotDamaged(f"the chunk at {chunk.offset} of snapshot {chunk.index} has the wrong size"))
            return
        self._taken += len(chunk.content)
        self._asked = max(self._asked, self._taken)
        self._submit(lambda: self._write(chunk), self._wrote)

    def ask_next(self) -> bool:
        """Request one more chunk. Return False if there is none to request now."""
        if not self._is_open or self._asked == self.meta.size:
            return False
        self._ask(self._asked)
        self._asked = min(self.meta.size, self._asked + CHUNK_BYTES)
        return True

    def forget_requests(self) -> None:
        """Let `ask_next` continue with the first chunk that has not arrived."""
        self._asked = self._taken

    def cancel(self) -> None:
        """Stop without calling ``ended``. The partial file remains, so that a later download can resume."""
        self._ended = None
        self._submit(self._close, lambda _, error: None)

    # ------------------------------------------------------------ on the loop

    def _opened(self, _: object, error: BaseException | None) -> None:
        if error is not None:
            self._end(error)
            return
        self._is_open = True
        self.resumed_at = self._taken = self._asked = self._written
        self._continue()

    def _wrote(self, _: object, error: BaseException | None) -> None:
        if isinstance(error, SnapshotDamaged) and self.resumed_at and not self._restarted:
            self._restarted = True
            self._is_open = False  # ignore chunks that were requested before the restart
            self._submit(self._start_over, self._opened)
        elif error is not None:
            self._end(error)
        else:
            self._continue()

    def _continue(self) -> None:
        if self._ended is None:
            return
        if self._written == self.meta.size:
            self._submit(self._finish, lambda _, error: self._end(error))
        self._progressed()

    def _end(self, error: BaseException | None) -> None:
        ended, self._ended = self._ended, None
        if ended is not None:
            self._submit(self._close, lambda _, __: None)
            ended(error)

    # ------------------------------------------------------------ in the worker

    def _open(self) -> None:
        directory, _, name = self.path.rpartition("/")
        self._disk.make_directory(directory)
        is_there = name in self._disk.list_directory(directory)
        self._handle = self._disk.open(self.path) if is_there else self._disk.create(self.path)
        with with_filename(self.path):
            self._check_space(directory)
            if is_there:
                self._read_through()

    def _check_space(self, directory: str) -> None:
        """Refuse a snapshot that does not fit, as a partial file would use up the space that other groups need."""
        missing, free = self.meta.size - self._disk.size(self._handle), self._disk.free_bytes(directory)
        if missing > free:
            raise OSError(errno.ENOSPC, f"{missing} more bytes are needed, {free} bytes are free")

    def _read_through(self) -> None:
        """Count the complete chunks in the file as written. The sender's next checksum verifies them."""
        size = min(self._disk.size(self._handle), self.meta.size)
        while self._written < size:
            content = self._disk.read(self._handle, min(CHUNK_BYTES, self.meta.size - self._written), self._written)
            if len(content) < min(CHUNK_BYTES, self.meta.size - self._written):
                return
            if self._written + len(content) == self.meta.size:
                return  # always fetch the last chunk again: its checksum verifies the whole file
            self._crc = google_crc32c.extend(self._crc, content)
            self._written += len(content)

    def _start_over(self) -> None:
        """Restart from offset 0, because the existing bytes belong to a different copy."""
        self._written = self._crc = 0

    def _write(self, chunk: SnapshotChunk) -> None:
        if chunk.offset != self._written:
            return  # queued before the download restarted
        crc = google_crc32c.extend(self._crc, chunk.content)
        if crc != chunk.checksum:
            raise SnapshotDamaged(f"the chunk at {chunk.offset} of snapshot {chunk.index} has the wrong checksum")
        with with_filename(self.path):
            write_all(self._disk, self._handle, [chunk.content], chunk.offset)
            if chunk.offset // CHUNK_BYTES % SYNC_CHUNKS == SYNC_CHUNKS - 1:
                self._disk.fdatasync(self._handle)
        self._crc = crc
        self._written += len(chunk.content)

    def _finish(self) -> None:
        with with_filename(self.path):
            self._disk.fdatasync(self._handle)
        self._disk.sync_directory(self.path.rpartition("/")[0])

    def _close(self) -> None:
        if self._handle >= 0:
            self._disk.close(self._handle)
            self._handle = -1
