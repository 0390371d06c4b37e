"""Makes the disk of a real node hang or slow down while its process and its network work, as a cloud volume does. ::

    disk = BadDisk(directory, "node-1")
    node.environment = disk.environment()     # before the node starts
    with disk.hung():
        ...
    with disk.slow(0.08, only=TABLES):
        ...

A library that is loaded with LD_PRELOAD delays the node's syncs, also those of LMDB and of its child processes. It
needs Linux with glibc, and a C compiler.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

EVERYTHING, LOG, TABLES, COORDINATION = "/", "/journal/", "/partitions/", "/coordination/"
"""The parts of a data directory that a fault can be limited to."""

_LIBRARY = "bad_disk.so"
_UNTIL_REPAIRED = -1


class BadDisk:
    """The disk of one node. Several may share ``directory``, which gets the library and their rules."""

    def __init__(self, directory: Path, name: str) -> None:
        self._directory = directory.absolute()
        self._rule = self._directory / f"{name}.bad-disk"
        if not (directory / _LIBRARY).exists():
            source = Path(__file__).with_suffix(".c")
            command = ["cc", "-std=gnu11", "-shared", "-fPIC", "-o", str(directory / _LIBRARY), str(source), "-ldl"]
            subprocess.run(command, check=True, timeout=120)

    def environment(self, mounted_at: str | None = None) -> dict[str, str]:
        """Return the variables for the node. ``mounted_at`` is the directory's path in the node's sandbox."""
        directory = mounted_at or self._directory
        return {"LD_PRELOAD": f"{directory}/{_LIBRARY}", "BAD_DISK_RULE": f"{directory}/{self._rule.name}"}

    def hung(self, *, only: str = EVERYTHING) -> AbstractContextManager[None]:
        """Return a context in which no sync returns."""
        return self._delayed(_UNTIL_REPAIRED, only)

    def slow(self, seconds: float, *, only: str = EVERYTHING) -> AbstractContextManager[None]:
        """Return a context in which each sync takes this much longer."""
        return self._delayed(round(seconds * 1000), only)

    @contextmanager
    def _delayed(self, ms: int, only: str) -> Iterator[None]:
        self._rule.write_text(f"{ms} {only}\n")
        try:
            yield
        finally:
            self._rule.unlink()
