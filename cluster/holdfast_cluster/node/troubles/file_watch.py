"""Notices when files of a node's log or tables are deleted or replaced while it runs, and reports that as a trouble.

A node can go on writing to such a file, but its next start looks files up by name. So each open file is compared with
the one that has its name now. Link counts would not do: a copy made of hard links keeps them up, and some file systems
report none. The node keeps running, because what it holds open may be the only copy of its work.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
from collections.abc import Callable, Collection, Iterable, Iterator

from holdfast_log.node.log_node import LogNode
from holdfast_log.runtime.disk import file_id
from holdfast_log.runtime.files import FileId, OpenFile
from holdfast_log.runtime.scheduler import DiskExecutor
from holdfast_log.types import server_of
from holdfast_proto import admin_pb2 as pb

logger = logging.getLogger(__name__)

CHECK_SECONDS = 2.0
"""The pause between two checks. Each takes one ``stat`` for each segment and each partition."""
_ABSENT = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ESTALE})


class DataDirectory:
    """A node's directory, held open so that it is found after it was renamed. All methods block, and raise OSError."""

    def __init__(self, path: str) -> None:
        self.path = path
        self._handle = os.open(path, os.O_RDONLY)
        self._id = _look_up(".", self._handle)

    def close(self) -> None:
        os.close(self._handle)

    def missing(self, files: Iterable[OpenFile]) -> list[OpenFile]:
        return [file for file in files if not self._has(file)]

    def _has(self, file: OpenFile) -> bool:
        """A renamed directory still has its files, unless a copy or an empty directory has taken its place.

        Any other directory there may be the node's own, since it creates folders when it needs them.
        """
        if (found := _look_up(file.path)) is not None:
            return self._is_same(found, file.id)
        if os.path.isdir(self.path) and not os.listdir(self.path):
            return False
        found = _look_up(os.path.relpath(file.path, self.path), self._handle)
        return found is not None and self._is_same(found, file.id)

    def _is_same(self, found: FileId, known: FileId) -> bool:
        """If even the open directory has changed its number, the file system's numbers mean nothing."""
        return found == known or _look_up(".", self._handle) not in (self._id, None)


def _look_up(path: str, directory: int | None = None) -> FileId | None:
    try:
        return file_id(path, directory)
    except OSError as error:
        if error.errno not in _ABSENT:
            raise
        return None


class FileWatch:
    """Checks the files until `close`, in a thread of its own because the disk may hang."""

    def __init__(self, directory: DataDirectory, log: LogNode, *, node: str, connected: Collection[str]) -> None:
        """``connected`` always holds the nodes that this one reaches."""
        self._directory = directory
        self._log = log
        self._node = node
        self._connected = connected
        self._sources: list[Callable[[], Iterable[OpenFile]]] = [log.wal.open_files]
        self._missing: list[OpenFile] = []
        self._thread = DiskExecutor("files")
        self._task = asyncio.get_running_loop().create_task(self._watch())

    def add(self, source: Callable[[], Iterable[OpenFile]]) -> None:
        """Watch more files. ``source`` must cease to yield a file before the node itself removes or replaces it."""
        self._sources.append(source)

    def close(self) -> None:
        if not self._task.cancelling():
            self._task.cancel()
            self._thread.submit(self._directory.close)  # After a check that still uses it.
            self._thread.shutdown(wait=False)

    def find(self) -> Iterator[pb.Trouble]:
        if self._missing:
            first, more = self._missing[0].path, len(self._missing) - 1
            yield pb.Trouble(
                kind=pb.Trouble.FILES_GONE,
                reason=f"{first} {f'and {more} more were' if more else 'was'} deleted or replaced",
                circumstance=pb.Trouble.HAS_PEERS if self._has_peers() else pb.Trouble.ORDINARY,
            )

    def _has_peers(self) -> bool:
        """Return whether each group could fill this node again: from a majority, or from the other one of two."""
        others = {name for name in self._connected if server_of(name) != server_of(self._node)}
        groups = (self._log.group(number).members.voters.all() for number in self._log.hosted)
        return bool(others) and all(len(each & others) > (0 if len(each) == 2 else len(each) / 2) for each in groups)

    def _files(self) -> list[OpenFile]:
        return [file for source in self._sources for file in source()]

    async def _watch(self) -> None:
        loop, failure = asyncio.get_running_loop(), ""
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            try:
                missing = await loop.run_in_executor(self._thread, self._directory.missing, self._files())
            except OSError as error:
                if str(error) != failure:
                    logger.warning("whether the node's files still exist can't be checked: %s", error)
                failure = str(error)
            else:
                needed = set(self._files())  # The node may have removed some itself during the check.
                self._missing, failure = [file for file in missing if file in needed], ""
