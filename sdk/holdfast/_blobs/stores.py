"""The interface of a blob store, and its implementations for a folder and for memory. All methods block."""

from __future__ import annotations

import errno
import os
import secrets
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Protocol

from holdfast._blobs.file_names import file_name_for
from holdfast_proto.names.scratch import SCRATCH, STORE_VARIABLE
from holdfast_proto.system.disk_sync import sync_path
from holdfast_proto.system.wall_clock import wall_clock_ms

PIECE_BYTES = 4 * 1024 * 1024
"""The unit in which a blob is read, encoded and written, so that its size does not matter for memory."""
INCOMING = f"{SCRATCH}/incoming"
"""Holds uploads until they are complete. The sweep deletes those of processes that have died."""


class Missing(Exception):
    """The store exists, and has no file of this name."""


class Store(Protocol):
    """Files under one URL. Every method raises OSError if the store is missing, full or out of reach."""

    url: str

    def write(self, name: str, pieces: Iterable[bytes], *, size: int = 0, replaces: bool = True) -> bool:
        """Store a file whole or not at all, and durably. ``size`` is the expected one, if that is known.

        Without ``replaces``, return False if the name is taken when all pieces have been read.
        """
        ...

    def read(self, name: str) -> Iterator[bytes]:
        """Raises Missing."""
        ...

    def files(self, folder: str) -> Iterator[tuple[str, int]]:
        """Yield the name and size of each file in a folder and its subfolders, in any order."""
        ...

    def delete(self, names: Sequence[str]) -> None:
        """Delete those of the files that exist."""
        ...


def incoming_name() -> str:
    return f"{INCOMING}/{wall_clock_ms()}-{secrets.token_hex(12)}"


@contextmanager
def explaining_full_disk(place: str) -> Generator[None]:
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise OSError(error.errno, f"the disk is full, so a blob can't be written to {place}") from error
        raise


class FolderStore:
    """Needs a file system with hard links."""

    def __init__(self, root: Path, *, is_default: bool = False) -> None:
        """Only a default folder is created on first use. Any other may be a volume that is not mounted."""
        self.url = str(root)
        self._root = root
        self._is_default = is_default

    def write(self, name: str, pieces: Iterable[bytes], *, size: int = 0, replaces: bool = True) -> bool:
        self._check_root()
        target, incoming = self._path(name), self._root / incoming_name()
        if target.is_dir() and not target.is_symlink():
            raise IsADirectoryError(errno.EISDIR, "the blob's name is that of a folder, not of a file", str(target))
        with explaining_full_disk(self.url):
            incoming.parent.mkdir(parents=True, exist_ok=True)
            try:
                with incoming.open("xb") as file:
                    file.writelines(pieces)
                    file.flush()
                    os.fsync(file.fileno())
                target.parent.mkdir(parents=True, exist_ok=True)
                try:
                    (os.replace if replaces else os.link)(incoming, target)  # A link fails if the target exists.
                except FileExistsError:
                    return False
                finally:  # The writer of an existing file may have died before it got here.
                    for directory in target.parents[: name.count("/") + 1 + self._is_default]:
                        sync_path(directory)
            finally:
                incoming.unlink(missing_ok=True)
        return True

    def read(self, name: str) -> Iterator[bytes]:
        try:
            file = self._path(name).open("rb")
        except (FileNotFoundError, IsADirectoryError, NotADirectoryError):
            self._check_root()
            raise Missing from None
        with file:
            yield from iter(partial(file.read, PIECE_BYTES), b"")

    def files(self, folder: str) -> Iterator[tuple[str, int]]:
        self._check_root()
        with suppress(FileNotFoundError), os.scandir(self._root / folder) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    yield from self.files(f"{folder}/{entry.name}")
                else:
                    with suppress(FileNotFoundError):  # Another sweep has just deleted it.
                        yield f"{folder}/{entry.name}", entry.stat(follow_symlinks=False).st_size

    def delete(self, names: Sequence[str]) -> None:
        for name in names:
            self._path(name).unlink(missing_ok=True)
        for folder in {name.rpartition("/")[0] for name in names} - {INCOMING, ""}:
            with suppress(OSError):  # It has other files.
                (self._root / folder).rmdir()

    def _path(self, name: str) -> Path:
        if any(file_name_for(part) != part for part in name.split("/")):
            raise OSError(errno.EINVAL, f"the blob name {name!r} can't be that of a file on Windows")
        return self._root / name

    def _check_root(self) -> None:
        if not self._is_default and not self._root.is_dir():
            raise OSError(f"the blob store {self.url} does not exist: create or mount it, or correct {STORE_VARIABLE}")


class MemoryStore:
    """The store of a test engine."""

    def __init__(self) -> None:
        self.url = "the test engine's memory"
        self._files: dict[str, list[bytes]] = {}

    def write(self, name: str, pieces: Iterable[bytes], *, size: int = 0, replaces: bool = True) -> bool:
        content = list(pieces)
        if replaces:
            self._files[name] = content
        return replaces or self._files.setdefault(name, content) is content

    def read(self, name: str) -> Iterator[bytes]:
        if (content := self._files.get(name)) is None:
            raise Missing
        yield from content

    def files(self, folder: str) -> Iterator[tuple[str, int]]:
        for name, content in list(self._files.items()):
            if name.startswith(f"{folder}/"):
                yield name, sum(map(len, content))

    def delete(self, names: Sequence[str]) -> None:
        for name in names:
            self._files.pop(name, None)
