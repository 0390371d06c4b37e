"""`Ready`, the value in which the consensus core returns the IO that its caller must perform."""

from __future__ import annotations

import msgspec

from holdfast_log.raft.membership import SnapshotMeta
from holdfast_log.raft.message import Message
from holdfast_log.types import Entry


class HardState(msgspec.Struct, frozen=True):
    """A member's durable term and vote, without which it could vote twice in a term.

    ``commit`` only saves work after a restart, and may lag.
    """

    term: int = 0
    vote: str = ""
    commit: int = 0


class EntriesWanted(msgspec.Struct, frozen=True):
    """``peer`` needs the entries ``start`` to ``end`` (exclusive), which are no longer in memory.

    Read one batch of at least one entry and pass it to `Raft.entries_read`; pass none if they were trimmed meanwhile.
    """

    peer: str
    start: int
    end: int


class SnapshotOffer(msgspec.Struct, frozen=True):
    """``sender`` has a snapshot for this node. Fetch it, then call `Raft.start_install`. Offers are repeated."""

    sender: str
    meta: SnapshotMeta


class ReadConfirmed(msgspec.Struct, frozen=True):
    """The read ``context`` may be answered as soon as the entries up to ``index`` are applied here."""

    context: int
    index: int


class Ready(msgspec.Struct, frozen=True):
    """Work for the caller of the core; the `raft` module describes the order in which to do it.

    It is a msgspec struct because one is created each time a group is driven, and a frozen dataclass of this size takes
    ten times as long to create.
    """

    number: int = 0
    """Sequence number among the Readys that have something to write; 0 if this one has nothing."""

    snapshot: SnapshotMeta | None = None
    """An installed snapshot, after which the log restarts. Write it, with its configuration, before ``entries``."""

    hard_state: HardState | None = None
    entries: tuple[Entry, ...] = ()
    messages: tuple[Message, ...] = ()
    """Messages to send immediately, regardless of pending writes. The core holds back those that need durability."""

    committed: tuple[Entry, ...] = ()
    catch_up: range | None = None

    entries_wanted: tuple[EntriesWanted, ...] = ()
    snapshots_wanted: tuple[str, ...] = ()
    """Peers that need trimmed entries. Take a snapshot, then call `Raft.offer_snapshot`. Requests are repeated."""

    snapshot_offer: SnapshotOffer | None = None
    reads_confirmed: tuple[ReadConfirmed, ...] = ()
    reads_lost: tuple[int, ...] = ()
    """Contexts of reads that will never be confirmed because leadership changed. They may be retried."""
