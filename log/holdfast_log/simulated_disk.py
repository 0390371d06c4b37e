"""An in-memory counterpart of `FileDisk` that loses whatever a real disk may lose, and supports injected errors.

Each file has its durable content and the writes that await `fdatasync`. Creations, renames and removals
await `sync_directory`. `crash` loses everything unsynced, except for what the caller chooses to retain.
"""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Protocol

SECTOR_BYTES = 512

Write = tuple[int, bytes]
Survival = Callable[[list[Write]], list[Write]]
"""Given a file's unsynced writes, returns those that survive a crash."""


class Chance(Protocol):
    """The part of `random.Random` that is used here."""

    def randrange(self, stop: int, /) -> int: ...


def keep_nothing(writes: list[Write]) -> list[Write]:
    return []


def keep_everything(writes: list[Write]) -> list[Write]:
    return writes


def keep_first(count: int) -> Survival:
    """Return a Survival that retains the first ``count`` bytes written, tearing the write that crosses that point."""

    def survive(writes: list[Write]) -> list[Write]:
        kept, left = [], count
        for offset, data in writes:
            kept.append((offset, data[: max(0, left)]))
            left -= len(data)
        return kept

    return survive


def keep_some_sectors(chance: Chance) -> Survival:
    """Return a Survival that retains a random subset of sectors, like a reordering drive; the last may be torn."""

    def survive(writes: list[Write]) -> list[Write]:
        kept = []
        for offset, data in writes:
            pieces = [(offset + at, data[at : at + SECTOR_BYTES]) for at in range(0, len(data), SECTOR_BYTES)]
            chosen = [piece for piece in pieces if chance.randrange(2)]
            if chosen:
                start, last = chosen.pop()
                chosen.append((start, last[: chance.randrange(len(last) + 1)]))
            kept += chosen
        return kept

    return survive


class _File:
    def __init__(self) -> None:
        self.durable_content = bytearray()
        self.view = bytearray()  # the content that a read returns: the durable content plus unsynced writes
        self.unsynced: list[Write] = []

    def note(self, offset: int, data: bytes) -> None:
        """Record an unsynced write, merging it with the previous one if it continues that in the middle of a sector.

        A sector may be torn at any byte, but its end is never durable without its beginning.
        """
        if self.unsynced and offset % SECTOR_BYTES:
            start, before = self.unsynced[-1]
            if start + len(before) == offset:
                self.unsynced[-1] = (start, before + data)
                return
        self.unsynced.append((offset, data))


def _renamed(names: dict[str, _File], directory: str, new_directory: str) -> dict[str, _File]:
    prefix = f"{directory}/"
    return {
        (new_directory + name[len(directory) :] if name.startswith(prefix) else name): file
        for name, file in names.items()
    }


def _put(content: bytearray, offset: int, data: bytes) -> None:
    if len(content) < offset:
        content.extend(bytes(offset - len(content)))
    content[offset : offset + len(data)] = data


class SimulatedDisk:
    """A node's worker threads share one, so its methods iterate over copies of the names."""

    def __init__(self, capacity_bytes: int = 1 << 40) -> None:
        self.capacity_bytes = capacity_bytes
        self.foreign_bytes = 0
        """The size of other programs' files. They belong to the volume, but not to `capacity_bytes`."""
        self.calls: Counter[str] = Counter()
        self.short_writes = False
        """Whether each `pwritev` writes only half of its data (but at least one byte)."""
        self._names: dict[str, _File] = {}
        self._synced_names: dict[str, _File] = {}
        self._renamed: list[tuple[str, str]] = []  # directory renames that are not synced yet
        self._handles: dict[int, _File] = {}
        self._locks: dict[int, str] = {}
        self._next_handle = 3
        self._faults: dict[str, list[int]] = {}

    # ------------------------------------------------------------ fault injection and inspection

    def fail_next(self, call: str, error: int, times: int = 1) -> None:
        """Make the next ``times`` calls of the method ``call`` raise OSError with the errno ``error``."""
        self._faults.setdefault(call, []).extend([error] * times)

    def heal(self) -> None:
        """Cancel all pending injected errors."""
        self._faults.clear()

    def crash(self, survive: Survival = keep_nothing, *, keep_names: bool = False) -> None:
        """Simulate a power failure: release locks and handles, and lose the unsynced writes that ``survive`` omits."""
        for file in {id(file): file for file in [*self._names.values(), *self._synced_names.values()]}.values():
            for offset, data in survive(file.unsynced):
                _put(file.durable_content, offset, data)
            file.unsynced = []
            file.view = bytearray(file.durable_content)
        if keep_names:
            self._synced_names = dict(self._names)
        self._names = dict(self._synced_names)
        self._renamed = []
        self._handles.clear()
        self._locks.clear()

    def flip(self, path: str, offset: int, bit: int = 0) -> None:
        """Damage one bit of a file."""
        for content in (self._names[path].durable_content, self._names[path].view):
            content[offset] ^= 1 << bit

    def content(self, path: str) -> bytes:
        return bytes(self._names[path].view)

    def durable_content(self, path: str) -> bytes:
        """Return the content that the file would have if the power failed now and no unsynced write survived."""
        return bytes(self._names[path].durable_content)

    def paths(self) -> list[str]:
        return sorted(self._names)

    def used_bytes(self) -> int:
        return sum(len(file.view) for file in self._names.copy().values())

    # ------------------------------------------------------------ Disk

    def make_directory(self, path: str) -> None:
        self._enter("make_directory")

    def list_directory(self, path: str) -> list[str]:
        self._enter("list_directory")
        prefix = path.rstrip("/") + "/"
        names = {name[len(prefix) :].partition("/")[0] for name in self.paths() if name.startswith(prefix)}
        return sorted(names)

    def sync_directory(self, path: str) -> None:
        self._enter("sync_directory")
        for old, new in [pair for pair in self._renamed if pair[1].rpartition("/")[0] == path]:
            self._synced_names = _renamed(self._synced_names, old, new)
            self._renamed.remove((old, new))
        inside = {name: file for name, file in self._names.copy().items() if name.rpartition("/")[0] == path}
        others = {name: file for name, file in self._synced_names.items() if name.rpartition("/")[0] != path}
        self._synced_names = {**others, **inside}

    def free_bytes(self, path: str) -> int:
        self._enter("free_bytes")
        return max(0, self.capacity_bytes - self.used_bytes())

    def total_bytes(self, path: str) -> int:
        return self.capacity_bytes + self.foreign_bytes

    def create(self, path: str) -> int:
        self._enter("create")
        self._names[path] = _File()
        return self._handle(self._names[path])

    def open(self, path: str) -> int:
        self._enter("open")
        if path not in self._names:
            raise FileNotFoundError(errno.ENOENT, "no such simulated file", path)
        return self._handle(self._names[path])

    def close(self, handle: int) -> None:
        self._enter("close")
        if self._locks.pop(handle, None) is None:
            del self._handles[handle]

    def identify(self, path: str) -> tuple[int, int]:
        return 0, id(self._names[path])

    def size(self, handle: int) -> int:
        return len(self._handles[handle].view)

    def read(self, handle: int, size: int, offset: int) -> bytes:
        self._enter("read")
        return bytes(self._handles[handle].view[offset : offset + size])

    def pwritev(self, handle: int, buffers: Sequence[bytes], offset: int) -> int:
        self._enter("pwritev")
        file = self._handles[handle]
        data = b"".join(buffers)
        if self.short_writes:
            data = data[: max(1, len(data) // 2)]
        growth = max(0, offset + len(data) - len(file.view))
        if self.used_bytes() + growth > self.capacity_bytes:
            raise OSError(errno.ENOSPC, "the simulated disk is full")
        _put(file.view, offset, data)
        file.note(offset, data)
        return len(data)

    def allocate(self, handle: int, size: int) -> None:
        self._enter("allocate")
        file = self._handles[handle]
        growth = max(0, size - len(file.view))
        if self.used_bytes() + growth > self.capacity_bytes:
            raise OSError(errno.ENOSPC, "the simulated disk is full")
        file.unsynced.append((len(file.view), bytes(growth)))
        file.view.extend(bytes(growth))

    def fdatasync(self, handle: int) -> None:
        file = self._handles[handle]
        try:
            self._enter("fdatasync")
        except OSError:
            file.unsynced = []  # like Linux: the error is reported once, then the unwritten pages count as clean
            raise
        for offset, data in file.unsynced:
            _put(file.durable_content, offset, data)
        file.unsynced = []

    def write_synced(self, handle: int, buffers: Sequence[bytes], offset: int) -> None:
        data = b"".join(buffers)
        while data:
            written = self.pwritev(handle, [data], offset)
            data, offset = data[written:], offset + written
        self.fdatasync(handle)

    def rename(self, path: str, new_path: str) -> None:
        self._enter("rename")
        if path in self._names:
            self._names[new_path] = self._names.pop(path)
        else:
            self._names = _renamed(self._names, path, new_path)
            self._renamed.append((path, new_path))

    def unlink(self, path: str) -> None:
        self._enter("unlink")
        del self._names[path]

    def lock(self, path: str) -> int:
        self._enter("lock")
        if path in self._locks.values():
            raise BlockingIOError(errno.EWOULDBLOCK, "locked", path)
        handle = self._next_handle
        self._next_handle += 1
        self._locks[handle] = path
        return handle

    # ------------------------------------------------------------

    def _enter(self, call: str) -> None:
        self.calls[call] += 1
        faults = self._faults.get(call)
        if faults:
            raise OSError(faults.pop(0), f"injected into {call}")

    def _handle(self, file: _File) -> int:
        handle = self._next_handle
        self._next_handle += 1
        self._handles[handle] = file
        return handle
