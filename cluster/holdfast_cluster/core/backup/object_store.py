"""The interface of an object store, and its implementation for a folder. All methods block."""

from __future__ import annotations

import os
import secrets
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple, Protocol, TypeVar

from holdfast_proto.notation.quantity import format_size
from holdfast_proto.system.disk_sync import sync_path

FREE_BYTES_MIN = 512 * 1024 * 1024
"""Disk space that a backup leaves free, because a node's data may be on the same disk."""
ABANDONED_SECONDS = 3_600
"""Age at which a temporary file is taken to belong to an upload that was interrupted."""

_INCOMING = ".incoming"

T = TypeVar("T")


class BackupError(Exception):
    """A backup or a restore can't proceed. The message is suitable for operators."""


class StoreUnavailable(BackupError):
    """The store did not perform a request. A write may have been stored nevertheless."""


class StoreBusy(StoreUnavailable):
    """The store has answered with an HTTP ``status`` that asks for a later attempt."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(message)
        self.status = status


class BadObject(BackupError):
    """An object is missing, truncated or damaged."""

    def __init__(self, url: str, problem: str) -> None:
        super().__init__(f"{url} {problem}")


class Listed(NamedTuple):
    key: str
    size_bytes: int


class ObjectStore(Protocol):
    """Immutable objects under one URL. Keys are relative to it. Every method raises StoreUnavailable."""

    url: str

    def prepare(self) -> None:
        """Make the location ready for `create`."""

    def create(self, key: str, content: bytes) -> bool:
        """Store an object atomically. Return False, changing nothing, if the key exists."""

    def read(self, key: str, bytes_max: int) -> bytes:
        """Return an object's content. Raises BadObject if it is missing or larger than ``bytes_max``."""

    def objects(self, folder: str, after: str = "") -> Iterator[Listed]:
        """Yield the objects in ``folder`` whose keys sort after the key ``after``, in ascending order."""

    def folders(self, folder: str = "") -> list[str]:
        """Return the names of the folders directly in ``folder``."""

    def delete(self, keys: Sequence[str]) -> None:
        """Delete those of the objects that exist."""


def require_free_space(path: Path, size_bytes: int) -> None:
    """Raise StoreUnavailable if writing ``size_bytes`` would leave too little of the disk free. Raises OSError."""
    if shutil.disk_usage(path).free - size_bytes < FREE_BYTES_MIN:
        raise StoreUnavailable(f"the disk of {path} is full: a backup leaves {format_size(FREE_BYTES_MIN)} free")


class FolderStore:
    """Implements `ObjectStore` on a file system with hard links. Only the owner can read the files."""

    def __init__(self, url: str, root: Path) -> None:
        self.url = url
        self._root = root

    def prepare(self) -> None:
        with self._translating_errors():
            _make_directories(self._root / _INCOMING, below=Path("/"))
            for path in (self._root / _INCOMING).iterdir():
                with suppress(FileNotFoundError):  # Another node has just finished this upload.
                    if time.time() - path.stat().st_mtime > ABANDONED_SECONDS:
                        path.unlink()

    def create(self, key: str, content: bytes) -> bool:
        target, temporary = self._root / key, self._root / _INCOMING / secrets.token_hex(12)
        with self._translating_errors():
            require_free_space(self._root, len(content))
            try:
                with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                    file.write(content)
                    file.flush()
                    os.fsync(file.fileno())
                _make_directories(target.parent, below=self._root)
                try:
                    os.link(temporary, target)  # Unlike a rename, a link fails if the target exists.
                except FileExistsError:
                    return False
                sync_path(target.parent)
            finally:
                temporary.unlink(missing_ok=True)
        return True

    def read(self, key: str, bytes_max: int) -> bytes:
        with self._translating_errors():
            try:
                with (self._root / key).open("rb") as file:
                    size = os.fstat(file.fileno()).st_size
                    if size > bytes_max:
                        raise BadObject(f"{self.url}/{key}", f"has {size:,} bytes, the limit is {bytes_max:,}")
                    return file.read(size)
            except FileNotFoundError:
                raise BadObject(f"{self.url}/{key}", "is missing") from None

    def objects(self, folder: str, after: str = "") -> Iterator[Listed]:
        with self._translating_errors():
            for name in self._names(folder):
                if (key := f"{folder}/{name}") > after:
                    with suppress(FileNotFoundError):  # The retention has just deleted it.
                        yield Listed(key, (self._root / key).stat().st_size)

    def folders(self, folder: str = "") -> list[str]:
        with self._translating_errors():
            return [name for name in self._names(folder) if (self._root / folder / name).is_dir()]

    def delete(self, keys: Sequence[str]) -> None:
        with self._translating_errors():
            for key in keys:
                (self._root / key).unlink(missing_ok=True)

    def _names(self, folder: str) -> list[str]:
        try:
            return sorted(os.listdir(self._root / folder))
        except FileNotFoundError:
            return []

    @contextmanager
    def _translating_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise StoreUnavailable(f"{error.filename or self._root}: {error.strerror}") from error


def _make_directories(path: Path, below: Path) -> None:
    """Create ``path`` and its missing parents durably, but not ``below``: a folder that has vanished is an error."""
    if path != below and not path.is_dir():
        _make_directories(path.parent, below)
        path.mkdir(mode=0o700, exist_ok=True)
        sync_path(path.parent)


def read_unlisted(read: Callable[[], T]) -> T | None:
    """Try to read an object that a listing has omitted. Return None if that confirms nothing. Raises StoreBusy.

    Any refusal leaves the listing standing, because a store may answer 403 for an absent object."""
    try:
        return read()
    except StoreBusy:
        raise
    except BackupError:
        return None
