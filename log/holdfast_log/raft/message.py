"""The messages that the members of a Raft group exchange.

Every message carries its sender's term, with two exceptions: a `PreVote` and a granting `PreVoteReply` carry the
proposed term, and never change the receiver's term.

They are msgspec structs because a busy group creates several per flush, and a frozen dataclass with seven fields takes
ten times as long to create.
"""

from __future__ import annotations

import msgspec

from holdfast_log.raft.membership import SnapshotMeta
from holdfast_log.types import Entry


class Envelope(msgspec.Struct, frozen=True, gc=False):
    sender: str
    to: str
    term: int


class PreVote(Envelope, frozen=True, gc=False):
    """Asks whether the receiver would vote for the sender in ``term``, which it has not entered yet (section 9.6)."""

    last_index: int
    last_term: int


class PreVoteReply(Envelope, frozen=True, gc=False):
    """``term`` is the proposed term if granted, otherwise the sender's own. For ``forgetful`` see `VoteReply`."""

    granted: bool
    forgetful: bool = False


class RequestVote(Envelope, frozen=True, gc=False):
    """Requests a vote. It is sent only after the sender's own vote is durable.

    ``transfer`` means that the leader requested this election, so voters in contact with it need not refuse (section
    4.2.3).
    """

    last_index: int
    last_term: int
    transfer: bool = False


class VoteReply(Envelope, frozen=True, gc=False):
    """If ``granted``, the sender has durably voted for the receiver in ``term``.

    ``forgetful`` means that its disk may have lost an earlier vote, so this one counts only among two voters.
    """

    granted: bool
    forgetful: bool = False


class Append(Envelope, frozen=True, gc=False):
    """``entries`` follow the entry ``prev_index`` of ``prev_term``. Entries up to ``commit`` are committed."""

    prev_index: int
    prev_term: int
    entries: tuple[Entry, ...]
    commit: int


class AppendReply(Envelope, frozen=True, gc=False):
    """Acknowledges that the sender durably holds the leader's log up to ``index``.

    With ``reject``, the sender lacks the entry ``index`` that an Append was to follow, and the logs can't match beyond
    ``hint_index``, where the sender's entry has ``hint_term``.
    """

    index: int
    reject: bool = False
    hint_index: int = 0
    hint_term: int = 0


class Heartbeat(Envelope, frozen=True, gc=False):
    """Asserts leadership. ``commit`` is capped at what the receiver has acknowledged; ``round`` numbers read rounds.

    ``quiesce`` means that the group is idle, and an up-to-date receiver may stop its election timer. ``durable`` is how
    much of ``commit`` is on the sender's own disk, which the receiver remembers (see `trust`).
    """

    commit: int
    round: int
    quiesce: bool = False
    durable: int = 0


class HeartbeatReply(Envelope, frozen=True, gc=False):
    """The reply to a `Heartbeat`.

    ``behind`` means that the sender needs an Append to verify its log up to the commit index. ``quiesced`` means that
    it has stopped its election timer.
    """

    round: int
    behind: bool = False
    quiesced: bool = False


class InstallSnapshot(Envelope, frozen=True, gc=False):
    """Offers a snapshot, because the entries that the receiver needs are trimmed. The data is fetched separately."""

    meta: SnapshotMeta


class SnapshotReply(Envelope, frozen=True, gc=False):
    """If ``ok``, the sender durably has the state up to ``index``. Otherwise fetching or installing failed."""

    index: int
    ok: bool


class TimeoutNow(Envelope, frozen=True, gc=False):
    """Asks the receiver to start an election immediately, to transfer leadership to it (section 3.10)."""


class ReadIndex(Envelope, frozen=True, gc=False):
    """Asks the leader for the index that must be applied before a read may be served. ``context`` identifies it."""

    context: int


class ReadIndexReply(Envelope, frozen=True, gc=False):
    context: int
    index: int


Message = (
    PreVote
    | PreVoteReply
    | RequestVote
    | VoteReply
    | Append
    | AppendReply
    | Heartbeat
    | HeartbeatReply
    | InstallSnapshot
    | SnapshotReply
    | TimeoutNow
    | ReadIndex
    | ReadIndexReply
)
