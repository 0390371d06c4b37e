"""Creates a new data directory and its write-ahead log offline, for groups that continue from existing state.

A restore and a recovery both have tables but no usable log. They write a WAL in which each group starts after the last
entry that its tables have applied, with a membership of their choice.

A *restore* starts from a backup, and a *recovery* from the disks that survive the loss of a majority. The *tables* are
the state that a partition has built by applying its Raft log.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from holdfast_log.node.succession import GENERATION, PREDECESSORS
from holdfast_log.raft.membership import Configuration, encode_configuration
from holdfast_log.record import NO_PARTITION, Record, RecordKind
from holdfast_log.runtime.disk import FileDisk
from holdfast_log.runtime.files import Disk
from holdfast_log.runtime.ownership import inherit_owner
from holdfast_log.types import Entry, EntryKind, WrongDirectory
from holdfast_log.wal.identity import (
    RESTORED,
    UNFINISHED_RESTORE,
    NodeIdentity,
    claim_directory,
    lock_directory,
    mark_grown,
)
from holdfast_log.wal.wal import SEGMENT_BYTES, Wal

TERM_MARGIN = 1_000_000
"""The new groups start this many terms after the old ones, so that no old node can become their leader."""

_WRITTEN = ("partitions", "journal", "identity.json", GENERATION, PREDECESSORS, RESTORED)
_HARMLESS = {"lock", "lost+found"}


def check_empty(directory: Path) -> None:
    """Raise WrongDirectory unless the directory is missing, is empty, or holds an interrupted restore or recovery."""
    names = set(FileDisk().list_directory(str(directory))) - _HARMLESS if directory.exists() else set()
    if UNFINISHED_RESTORE in names:
        names = {name for name in names if name != UNFINISHED_RESTORE and not name.startswith(_WRITTEN)}
    if names:
        raise WrongDirectory(f"{directory} is not empty (it contains {min(names)}); Holdfast never overwrites data")


@contextmanager
def new_directory(directory: Path) -> Iterator[Path]:
    """Lock the directory and mark it while it is filled, so that no node starts on it and a later try may empty it."""
    check_empty(directory)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    disk, marker = FileDisk(), directory / UNFINISHED_RESTORE
    lock = lock_directory(disk, str(directory))
    try:
        check_empty(directory)
        marker.touch(mode=0o600)
        disk.sync_directory(str(directory))
        _delete_written(directory)
        try:
            yield directory
        except BaseException:
            _delete_written(directory)  # The marker stays: a node started here would found an empty cluster.
            raise
        finally:
            for path in directory.iterdir():
                if path.name != "lost+found":
                    inherit_owner(path)
        marker.unlink()
        disk.sync_directory(str(directory))
        disk.sync_directory(str(directory.absolute().parent))
    finally:
        disk.close(lock)


def _delete_written(directory: Path) -> None:
    for path in directory.iterdir():
        if path.name.startswith(_WRITTEN):
            shutil.rmtree(path) if path.is_dir() else path.unlink()


class NewWal:
    """Writes ``identity.json`` and ``journal/`` into a directory that has neither. The caller holds its lock.

    All methods block, and raise OSError. The directory is usable only after `finish`.
    """

    def __init__(
        self,
        disk: Disk,
        directory: str,
        identity: NodeIdentity,
        *,
        partitions: int,
        voters: Iterable[str],
        term: int,
        segment_bytes: int = SEGMENT_BYTES,
    ) -> None:
        """Every group gets ``voters`` as its members and starts in ``term``. Raises WrongDirectory.

        With several voters, each must be given identical state. It is simpler to name only this node: the cluster then
        adds the other nodes, which start on empty directories.
        """
        if existing := {"identity.json", "journal"} & set(disk.list_directory(directory)):
            raise WrongDirectory(f"{directory} already contains {' and '.join(sorted(existing))}")
        assert term > 0
        self._membership = encode_configuration(Configuration.of(voters))
        self._term = term
        claim_directory(disk, directory, identity, partitions)
        mark_grown(disk, directory, identity, partitions)  # The node may start alone, or as one of several founders.
        self._wal = Wal.open(f"{directory}/journal", disk=disk, identity=identity, segment_bytes=segment_bytes)

    def start_group(self, group: int, applied_index: int) -> None:
        """Create a group whose log starts after ``applied_index``."""
        term_of_last = self._term if applied_index else 0
        self._wal.write(
            [
                Record(group, RecordKind.SNAPSHOT, term_of_last, applied_index, self._membership),
                Record(group, RecordKind.HARD_STATE, self._term, applied_index),
            ]
        )

    def append(self, group: int, entries: Sequence[Entry]) -> None:
        """Append committed entries, as a public log needs them. Changes of the old membership become empty entries."""
        if not entries:
            return
        records = [
            Record(group, RecordKind.NORMAL, self._term, entry.index, entry.payload)
            if entry.kind is EntryKind.NORMAL
            else Record(group, RecordKind.EMPTY, self._term, entry.index)
            for entry in entries
        ]
        self._wal.write([*records, Record(group, RecordKind.HARD_STATE, self._term, entries[-1].index)])

    def finish(self) -> None:
        """Mark everything written as durable."""
        self._wal.write([Record(NO_PARTITION, RecordKind.CLOSED, term=0, index=0)])

    def close(self) -> None:
        self._wal.close()
