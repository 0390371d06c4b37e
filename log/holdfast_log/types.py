"""The nouns of the log, and the seam between a log group and whoever consumes it.

A *partition* of the log is one Raft group. Its log is a sequence of entries, each with the *term* of the leader
that appended it and an *index* that counts from 1 without gaps::

      trimmed          first_index            commit_index      last_index
    ....................|=======================|----------------|
                          handed to the consumer  not yet durable on a quorum

The consumer proposes payloads on the leader and is handed every committed entry, in order, exactly once per run
of the process, on every replica. It says what may be trimmed once it has made the effects durable elsewhere.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import Protocol

import msgspec

PAYLOAD_BYTES_MAX = 40 * 1024 * 1024
"""Largest payload of one entry: a journal frame of 32 MiB with what surrounds it."""


class EntryKind(IntEnum):
    EMPTY = 0  # a new leader's first entry, no payload; by committing it the leader commits what came before
    NORMAL = 1
    CONFIG = 2  # membership of the group


class Entry(msgspec.Struct, frozen=True, gc=False):
    """A struct of msgspec, as one is made for each proposal: a frozen dataclass takes five times as long to make."""

    term: int
    index: int
    kind: EntryKind
    payload: bytes


Fetched = Callable[[Sequence[Entry] | None, BaseException | None], None]
"""Entries that were read back, or why they could not be."""


PUBLIC_LOG_FIRST = 0x8000
"""Groups from here on are public logs, below are the partitions of the processors."""
PUBLIC_LOGS_MAX = 4_096


def public_log_group(log: int) -> int:
    """The number of the group that public log ``log`` is made of."""
    assert 0 <= log < PUBLIC_LOGS_MAX
    return PUBLIC_LOG_FIRST + log


def group_name(group: int) -> str:
    """For messages."""
    return f"partition {group}" if group < PUBLIC_LOG_FIRST else f"log {group - PUBLIC_LOG_FIRST}"


class LogError(Exception):
    """A proposal or read that the log refuses. The message is for people; nothing was changed."""


class NotLeader(LogError):
    def __init__(self, partition: int, leader: str | None) -> None:
        where = f"its leader is {leader}" if leader else "its leader is not known"
        super().__init__(f"this node does not lead {group_name(partition)}; {where}")
        self.partition = partition
        self.leader = leader


class LogFull(LogError):
    """The disk is (nearly) full: proposals are refused until space returns, reads go on."""


class Overloaded(LogError):
    """More uncommitted bytes than the group's limit; try again when the consumer is told so."""


class PayloadTooLarge(LogError):
    def __init__(self, size: int, limit: int) -> None:
        super().__init__(f"payload of {size} bytes, the limit is {limit} (PAYLOAD_BYTES_MAX)")


class Trimmed(LogError):
    def __init__(self, index: int, first_index: int) -> None:
        super().__init__(f"index {index} was trimmed, the log begins at {first_index}")
        self.first_index = first_index


class LogBehind(LogError):
    """The consumer has applied entries that the log does not hold: the log's directory was replaced or is older."""

    def __init__(self, partition: int, applied_index: int, last_index: int) -> None:
        super().__init__(
            f"the tables of partition {partition} have applied entry {applied_index}, but the log ends at "
            f"{last_index}: the journal was removed or is an older copy"
        )


class LogClosed(LogError):
    """The log is closing or has failed; nothing is taken any more."""


class WalCorrupted(LogError):
    """Something that was durable can't be read any more. Nothing was changed on the disk."""

    def __init__(self, path: str, offset: int, what: str) -> None:
        super().__init__(f"journal segment {path} is damaged at offset {offset}: {what}")
        self.path = path
        self.offset = offset


class FormatTooNew(LogError):
    """A newer release wrote this data."""


class WrongDirectory(LogError):
    """The directory belongs to another node or cluster, or has another number of partitions."""


class DirectoryInUse(LogError):
    """Another process works on the directory."""


class LogConsumer(Protocol):
    """What a log group calls, always on the event loop's thread and never from inside `propose`."""

    def on_committed(self, entries: Sequence[Entry]) -> None:
        """The next committed entries, in order. On the first call they follow the index given to `start`."""

    def on_leader(self, term: int) -> None:
        """This replica leads from now on. Its EMPTY entry of ``term`` is committed later: only when `on_committed`
        has handed that over does the consumer know everything that earlier leaders acknowledged."""

    def on_follower(self, term: int, leader: str | None) -> None:
        """This replica does not lead (any more). What it proposed may or may not be committed by others."""

    def on_writable(self) -> None:
        """Proposals are taken again after `PartitionLog.writable` was False."""


class SnapshotHooks(Protocol):
    """How a consumer copies all that its entries did, and takes such a copy over. Without them a member that lacks
    what is trimmed can't be helped. Both report on the event loop's thread."""

    def take_snapshot(self, path: str, done: Callable[[int | None, BaseException | None], None]) -> None:
        """Write a consistent copy into a new file at ``path``, and say up to which entry: one that may be trimmed, or
        later. It need not be durable yet."""

    def install_snapshot(self, path: str, index: int, done: Callable[[BaseException | None], None]) -> None:
        """Replace everything by the copy at ``path``, which holds what the entries up to ``index`` did. Durable when
        ``done`` is called, and atomic: after a crash either all of it is there or nothing. The file may be moved
        away. No entry is handed over meanwhile; the next one is ``index`` + 1."""


class PartitionLog(Protocol):
    """One replica of one log group."""

    @property
    def partition(self) -> int: ...
    @property
    def term(self) -> int: ...
    @property
    def is_leader(self) -> bool: ...
    @property
    def first_index(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    @property
    def commit_index(self) -> int: ...

    @property
    def alone(self) -> bool:
        """The group has no other member."""

    @property
    def writable(self) -> bool:
        """Back-pressure: False while two flushes are on their way to the disk or the uncommitted bytes are at
        their limit. A consumer gathers what arrives meanwhile and proposes it as one payload when told
        `on_writable`; proposing all the same is allowed up to the hard limit, then raises Overloaded."""

    def start(self, consumer: LogConsumer, applied_index: int, snapshots: SnapshotHooks | None = None) -> None:
        """Begin handing over committed entries after ``applied_index``. Raises Trimmed when they are gone. Raises
        LogBehind when the log ends before that index, but not in a group with other members: they help."""

    def propose(self, payload: bytes) -> tuple[int, int]:
        """Append on the leader; returns (term, index) at once. It is acknowledged when `on_committed` hands over
        that index with that term; another term at that index means that it was lost.
        Raises NotLeader, LogFull, Overloaded, PayloadTooLarge, LogClosed; then nothing was taken."""

    def confirm_read(self, done: Callable[[LogError | None], None]) -> None:
        """``done`` when this replica has handed over everything that was acknowledged before this call: also on a
        follower. Raises NotLeader when no leader is known, Overloaded."""

    def stop(self, error: LogError) -> None:
        """This replica takes no part any more; the group's others go on."""

    def trim(self, up_to_index: int) -> None:
        """Entries up to and including this index are durable elsewhere and may be dropped (they need not be)."""


class ReadableLog(PartitionLog, Protocol):
    """A replica whose consumer also looks back."""

    @property
    def leader(self) -> str | None:
        """The name of the node that leads the group, as far as this replica knows."""

    def read(self, start: int, end: int, bytes_max: int, done: Fetched) -> None:
        """Read committed entries ``start`` to ``end`` (exclusive) back, off the event loop: at least one, then as many
        as fit ``bytes_max``. ``done`` is called later, also with an error that is the reader's own, such as damage.
        Raises Trimmed at once, NotLeader when the node keeps the group no more. ``start`` was handed over before."""
