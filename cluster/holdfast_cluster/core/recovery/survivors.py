"""Opens the surviving data directories for reading, and ranks their replicas of each group.

They are what remains of a cluster that has lost its majority.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from holdfast_log.node.succession import read_generation, read_predecessors, read_successor
from holdfast_log.raft.membership import decode_configuration
from holdfast_log.raft.quorum import Vote
from holdfast_log.runtime.disk import FileDisk
from holdfast_log.types import PUBLIC_LOG_FIRST, WalCorrupted, group_name
from holdfast_log.wal.identity import UNFINISHED_RESTORE, NodeIdentity, lock_directory, read_identity
from holdfast_log.wal.partition_index import PartitionIndex
from holdfast_log.wal.reader import ReadOnlyDisk, WalReader


class RecoveryRefused(Exception):
    """The recovery can't be done as requested. The message names the cause and the remedy."""


@dataclass(frozen=True)
class Survivor:
    """One surviving data directory."""

    path: Path
    identity: NodeIdentity
    partitions: int
    wal: WalReader | None
    """None if the write-ahead log is missing or damaged. The tables are still a valid, slightly older state."""
    warnings: list[str]
    predecessors: tuple[str, ...]
    generation: int
    is_replaced: bool
    """Whether an earlier recovery or repartitioning has marked the directory."""

    def log(self, group: int) -> PartitionIndex | None:
        """Return the state of the group's log, or None if this node has never received any of it."""
        index = None if self.wal is None else self.wal.indexes.get(group)
        return index if index is not None and index.last and not index.dropped else None

    def tables(self, partition: int) -> Path:
        return self.path / "partitions" / str(partition) / "data.mdb"


class Survivors:
    """The surviving directories of one cluster."""

    def __init__(self, directories: Sequence[Survivor]) -> None:
        """Raises RecoveryRefused if the directories belong to different clusters."""
        self.directories = directories
        first = directories[0]
        self.cluster, self.partitions = first.identity.cluster, first.partitions
        for other in directories:
            if (other.identity.cluster, other.partitions) != (self.cluster, self.partitions):
                raise RecoveryRefused(
                    f"{first.path} belongs to cluster {self.cluster!r} with {self.partitions} partitions, but "
                    f"{other.path} to {other.identity.cluster!r} with {other.partitions}"
                )
        self.replaced_clusters = sorted({self.cluster}.union(*(each.predecessors for each in directories)))
        """This cluster, and those that it was recovered from."""
        indexes = [item for each in directories if each.wal is not None for item in each.wal.indexes.items()]
        self.term = max((index.term for _, index in indexes), default=0)
        self.public_logs = max([0, *(group - PUBLIC_LOG_FIRST + 1 for group, index in indexes if index.last)])

    def ranked(self, group: int) -> list[Survivor]:
        """Return the directories with a replica of the group, the most recent first.

        This is the order of a Raft election, so the first log contains every entry that any survivor has committed.
        Tables without a log come last, because their position is known only once they are opened.
        """

        def rank(survivor: Survivor) -> tuple[int, int]:
            log = survivor.log(group)
            return (0, 0) if log is None else (log.last_term, log.last)

        found = [each for each in self.directories if each.log(group) is not None or each.tables(group).exists()]
        return sorted(found, key=rank, reverse=True)


def require_quorum(group: int, replicas: Sequence[Survivor], warnings: Sequence[str]) -> None:
    """Raise RecoveryRefused unless the first of these ranked replicas is certain to have every acknowledged entry.

    That is so if the others could elect it. The error cites the ``warnings``, which may name the cause.
    """
    logs = {each.identity.node: log for each in replicas if (log := each.log(group)) is not None}
    memberships = next((log.memberships for log in logs.values()), [])
    needed = "a majority of its replicas"
    if memberships:
        voters = decode_configuration(memberships[-1][1]).voters
        if voters.result(dict.fromkeys(logs, True), {node for node, log in logs.items() if log.flagged}) is Vote.WON:
            return
        needed += f" ({', '.join(sorted(voters.all()))})"
    problems = "".join(f"\n  {warning}" for warning in warnings)
    raise RecoveryRefused(
        f"repartitioning could lose acknowledged work: {group_name(group)} needs {needed}, but the directories have "
        f"intact ones of {', '.join(sorted(logs)) or 'no node'}. Pass the data directories of all nodes. If they are "
        f"lost, recover without --partitions first, and then repartition the result{problems}"
    )


@contextmanager
def open_survivors(paths: Sequence[Path]) -> Iterator[Survivors]:
    """Lock and scan the directories, with those of their servers' further processes.

    Raises RecoveryRefused, LogError or OSError.
    """
    directories: dict[Path, Path] = {}  # By resolved path, so that a directory that is named twice is locked once.
    for path in paths:
        for each in (path, *_process_directories(path)):
            directories.setdefault(each.resolve(), each)
    with ExitStack() as stack:
        yield Survivors([_open(path, stack) for path in directories.values()])


def _process_directories(path: Path) -> list[Path]:
    """Return the directories of a server's further processes, except for retired ones and those that never started."""
    numbered = (each for each in path.glob("processes/*") if each.name.isdigit())
    return sorted(each for each in numbered if (each / "journal").exists() or (each / "partitions").exists())


def _open(path: Path, stack: ExitStack) -> Survivor:
    disk, warnings, wal = ReadOnlyDisk(), list[str](), None
    if not path.is_dir():
        raise RecoveryRefused(f"{path} is not a directory")
    if (path / UNFINISHED_RESTORE).exists():
        raise RecoveryRefused(f"{path} holds an unfinished restore or recovery, not the data of a node")
    identity, partitions = read_identity(disk, str(path))
    try:
        stack.callback(disk.close, lock_directory(FileDisk(), str(path)))
    except OSError as error:
        if error.errno != errno.EROFS:  # No node can run on a read-only file system.
            raise
    try:
        wal = WalReader(str(path / "journal"), identity)
        stack.callback(wal.close)
    except (WalCorrupted, FileNotFoundError) as error:
        warnings.append(f"the write-ahead log in {path} is unusable, so only its tables count: {error}")
    if successor := read_successor(disk, str(path)):
        warnings.append(f"{path} was already recovered as cluster {successor!r}, and has nothing that happened there")
    generation = read_generation(disk, str(path))
    predecessors = read_predecessors(disk, str(path))
    return Survivor(
        path=path,
        identity=identity,
        partitions=partitions,
        wal=wal,
        warnings=warnings,
        predecessors=predecessors,
        generation=generation,
        is_replaced=bool(successor),
    )
