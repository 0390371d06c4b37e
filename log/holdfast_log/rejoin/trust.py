"""Detects whether a node's disk still holds what the node promised to its group.

Raft assumes that a voter never forgets its votes or the entries that it acknowledged. A node whose disk was replaced,
or restored from an older copy (a backup, a virtual machine snapshot), has forgotten them without knowing it. Its peers
remember, however: which disk it had, the highest term that it used, and the highest entry that it acknowledged to them.

::

    node              peers
    Standing ───────▶ compare with what they remember about the node
             ◀─────── Verdict: trusted or not

* A node's standing precedes its votes and acknowledgements to any peer, which ignores them until it has judged the
  standing. That includes peers that the node does not know as members, since it may have lost the membership too.
* A node neither votes nor campaigns until all other voters have replied. Some may be down, so a node with data on its
  disk waits only for a grace period. A node with an empty disk waits for all of them, because it can't distinguish a
  new cluster from a lost disk. All initial members of a cluster must therefore be up at the same time once.
* During the grace period it does not acknowledge either. A deposed leader can't detect a copy that has everything
  from that leader's own term.
* A node that is not trusted records that in its WAL (it is *flagged*). It continues to follow but does not campaign,
  and its votes and acknowledgements don't count. The leader demotes it to a returning learner as soon as possible.
* The flagged node learns the membership by a linearizable read. Once it is not a voter, nothing relies on its earlier
  promises: it clears the flag, informs the leader, and is promoted again when it has caught up.
* In a group of two voters, each has every committed entry and every decision needs both. Nothing then depends on what
  just one of them remembers, so a flagged node still counts. That does not hold while a third voter joins or leaves
  (see `quorum`).
* A node on which the membership no longer relies is trusted, whatever it has lost. But an older copy of its disk holds
  an older membership, in which it could elect a leader with a lagging voter. So each verdict also names a committed
  entry, and the node supports no candidate that lacks it.

A peer also remembers the node's last start that it saw. A copy of the disk made before that start has no record of it,
so even a peer that never received a promise from the node detects the copy.

A peer writes starts and disk identities to its WAL immediately, and promises periodically. Its knowledge is exact while
it runs; after a crash it may lack the promises of the last second. An older copy goes undetected if its only witness is
unreachable. The alternative, waiting for all peers, would keep any node from starting while another is down.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from holdfast_log.network.hello import Hello, split_starts
from holdfast_log.network.messages import Standing, Verdict
from holdfast_log.raft.membership import Configuration
from holdfast_log.raft.message import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    Message,
    PreVoteReply,
    RequestVote,
    SnapshotReply,
    VoteReply,
)
from holdfast_log.record import PeerNote

GRACE_TICKS = 12
"""How long to wait for the verdicts of voters that may be down. Running nodes reconnect within this time."""


class DiskAtStart(msgspec.Struct, frozen=True):
    """The group's state on this node's disk when the process started."""

    term: int
    last_index: int
    last_term: int
    empty: bool
    """Whether the disk held nothing of the group, except perhaps its initial membership."""


class Trust:
    """Which members of one group are trusted, this node included.

    ``known`` holds the stored notes about the other members; ``flagged`` is whether this node has lost data.
    """

    def __init__(self, disk: DiskAtStart, known: Iterable[PeerNote], *, flagged: bool) -> None:
        self.flagged = flagged
        self.distrusted: set[str] = set()
        """Voters whose promises don't count."""
        self.ready: set[str] = set()
        """Peers that have reported that they are not flagged, and may therefore become voters."""
        self.unanswered: set[str] = set()
        """Connected peers that have sent no verdict yet. They are asked again, as the request may have been lost."""
        self.urgent = False
        """Whether the unsaved changes must be written immediately: a peer's new start or disk, which can't be learned
        again later, or a change of this node's flag.
        """
        self._disk = disk
        self._known = {note.node: note for note in known}
        self._unsaved: dict[str, PeerNote] = {}
        self._flag_unsaved = False
        self._hellos: dict[str, Hello] = {}
        self._voters_at_start: frozenset[str] = frozenset()
        self._awaited: set[str] = set()
        self._answered: set[str] = set()
        self._ticks = 0
        self._flag_cleared = False

    # ------------------------------------------------------------ this node

    @property
    def allowed(self) -> bool:
        """Whether this node may vote and campaign."""
        return not self.flagged and not self._awaited

    @property
    def forgetful(self) -> bool:
        """Whether this node's log is lost or empty, and therefore no basis for refusing a candidate."""
        return self.flagged or (bool(self._awaited) and self._disk.empty)

    @property
    def may_acknowledge(self) -> bool:
        """Whether the grace period is over. A forgetful node has none, because it must catch up to be readmitted."""
        return not self._awaited or self.forgetful

    @property
    def awaited(self) -> list[str]:
        """Voters whose verdict is missing."""
        return sorted(self._awaited)

    def await_verdicts(self, voters: Iterable[str]) -> None:
        """At startup, suspend voting until the other ``voters`` have sent their verdicts."""
        self._voters_at_start = frozenset(voters)
        self._awaited = set(self._voters_at_start)

    def shows_own_loss(self, message: Message) -> bool:
        """Return whether this node still waits to found the group, although the sender has joined it since.

        That sender may never have seen this node's previous disk. A founder leads the first term, so a message of that
        term comes from a node that merely lists other founders.
        """
        is_founding = self.forgetful and not self.flagged
        return is_founding and message.term > 1 and message.sender not in self._voters_at_start

    def standing(self, sender: str, to: str, *, wants_standing: bool) -> Standing:
        disk = self._disk
        return Standing(
            sender, to, disk.term, disk.last_index, disk.last_term, self.flagged, self._flag_cleared, wants_standing
        )

    def verdict(self, verdict: Verdict, *, has_committed: bool) -> bool:
        """Record a peer's verdict, and return whether it newly flags this node.

        ``has_committed`` is whether this node has any committed entry.
        """
        self._awaited.discard(verdict.sender)
        self._answered.add(verdict.sender)
        # An empty node that the group doesn't know was configured to found a group that already exists. If this node
        # has committed entries, it is the peer that founded a group of its own, on a new disk and without the others.
        founds_again = verdict.stranger and self._disk.empty and not has_committed
        if (verdict.trusted and not founds_again) or self.flagged or self._flag_cleared:
            return False
        self._flag(flagged=True)
        return True

    def lost(self) -> None:
        """Flag this node, because it has found out by itself that its disk lost data."""
        self._flag(flagged=True)

    def clear_flag(self) -> None:
        """Clear the flag, because nothing relies on this node's lost promises. Later negative verdicts are outdated."""
        self._flag(flagged=False)
        self._flag_cleared = True
        self._awaited.clear()

    def tick(self) -> None:
        if self._awaited and not self._disk.empty:
            self._ticks += 1
            if self._ticks >= GRACE_TICKS:
                self._awaited.clear()

    def _flag(self, *, flagged: bool) -> None:
        if flagged != self.flagged:
            self.flagged, self._flag_unsaved, self.urgent = flagged, True, True

    # ------------------------------------------------------------ the peers

    def connected(self, peer: Hello) -> None:
        """Note a new connection. The peer's `Standing` may follow other messages, or arrive only after a retry."""
        self._hellos[peer.node] = peer
        self.unanswered.add(peer.node)

    def disconnected(self, peer: str) -> None:
        self.unanswered.discard(peer)
        self._hellos.pop(peer, None)  # it may be readmitted with another disk before it connects again

    def _has_lost_data(self, hello: Hello, standing: Standing) -> bool:
        """Return whether the sender's disk lacks something that this node remembers about it."""
        known = self._known.get(hello.node)
        if known is None:
            return False
        if known.incarnation != hello.incarnation:
            return True
        start, *earlier = split_starts(hello.boot)
        if known.boot == start:
            return False
        is_less = self._is_less(standing, known)
        return (bool(known.boot) and known.boot not in earlier) or is_less

    def evaluate(self, hello: Hello, standing: Standing, settled: Configuration, configuration: Configuration) -> bool:
        """Evaluate a peer's standing and return whether its promises count. ``settled`` is the committed membership."""
        peer, known = hello.node, self._known.get(hello.node)
        self._hellos[peer] = hello
        joined = peer in settled.members | configuration.members  # a non-member's standing may change before it joins
        (self.ready.add if joined and not standing.flagged else self.ready.discard)(peer)
        has_lost_data = self._has_lost_data(hello, standing)
        # This node may have been down during the readmission, and a snapshot does not show it.
        missed_readmission = standing.readmitted and (has_lost_data or peer in self.distrusted)
        if missed_readmission or not _is_relied_on(peer, settled, configuration):
            self._reset_note(peer)  # nothing relies on its earlier promises
            self.distrusted.discard(peer)
        elif has_lost_data or standing.flagged:
            self.distrusted.add(peer)
        else:
            term = standing.term if known is None else max(known.term, standing.term)
            note = known or PeerNote(peer, hello.incarnation, b"")
            start = split_starts(hello.boot)[0]
            if known is None or known.boot != start:
                self._remember(msgspec.structs.replace(note, boot=start, term=term))
        return peer not in self.distrusted

    def record_promises(self, message: Message, index: int, entry_term: int | None) -> None:
        """Remember the promises in ``message``.

        ``index`` is `durable_at_sender` of the message, and ``entry_term`` is the term of that entry.
        """
        note, hello = self._known.get(message.sender), self._hellos.get(message.sender)
        if note is None or hello is None or message.sender in self.distrusted:
            return
        if not hello.boot.startswith(note.boot):
            return  # the restarted peer's standing must first be compared with its earlier promises
        if message.term > note.term and _has_durable_term(message):
            note.term = message.term
            self._unsaved[note.node] = note
        if entry_term is not None and (entry_term, index) > (note.acked_term, note.acked_index):
            note.acked_term, note.acked_index = entry_term, index
            self._unsaved[note.node] = note

    def settle(self, node: str, configuration: Configuration) -> None:
        """Forget the promises that the committed ``configuration`` no longer relies on: those of non-voters, and the
        lost ones of a voter in a pair.

        Called in order for each committed membership that this node sees. ``node`` is this node's name.
        """
        voters = configuration.voters
        forgiven = {peer for peer in self.distrusted if not configuration.relies_on(peer)}
        for peer in [peer for peer in self._known if peer in forgiven or peer not in voters.all()]:
            self._reset_note(peer)
        self.distrusted -= forgiven
        self.ready &= configuration.members  # a removed node may have dropped all its data before it returns
        if self._awaited:  # an empty disk knows only the initial members, which may be gone for good
            self._awaited = set(voters.all() - self._answered - {node})

    def _reset_note(self, peer: str) -> None:
        hello = self._hellos.get(peer)
        if hello is None:
            del self._known[peer]
            self._unsaved[peer] = PeerNote(peer, b"", b"")
        else:
            self._remember(PeerNote(peer, hello.incarnation, split_starts(hello.boot)[0]))

    def _remember(self, note: PeerNote) -> None:
        if note == self._known.get(note.node):
            return  # a learner repeats its standing twice a second
        self._known[note.node] = self._unsaved[note.node] = note
        self.urgent = True

    @staticmethod
    def _is_less(standing: Standing, known: PeerNote) -> bool:
        if standing.term < known.term:
            return True  # it may have voted in a later term
        # If the peer is in a later term, a leader may have replaced the entries that it acknowledged.
        acknowledged_since = standing.term == known.term
        return acknowledged_since and (standing.last_term, standing.last_index) < (known.acked_term, known.acked_index)

    # ------------------------------------------------------------ changes to write to the WAL

    @property
    def unsaved(self) -> bool:
        return self._flag_unsaved or bool(self._unsaved)

    def take_unsaved(self) -> tuple[list[PeerNote], bool | None]:
        """Return the changed notes, and the flag if it changed, and mark them as saved."""
        notes, self._unsaved = [msgspec.structs.replace(note) for note in self._unsaved.values()], {}
        flag, self._flag_unsaved = self.flagged if self._flag_unsaved else None, False
        self.urgent = False
        return notes, flag


def _is_relied_on(peer: str, settled: Configuration, configuration: Configuration) -> bool:
    return (configuration if peer in configuration.voters else settled).relies_on(peer)


def counts_towards_quorum(message: Message) -> bool:
    """Return whether ``message`` can help to elect a leader, to commit an entry or to confirm a read."""
    match message:
        case AppendReply():
            return not message.reject
        case VoteReply() | PreVoteReply():
            return message.granted
        case _:
            return isinstance(message, HeartbeatReply | SnapshotReply)


def durable_at_sender(message: Message) -> int:
    """Return the index up to which ``message`` claims that its sender's log is durable, or 0.

    A leader counts towards the quorum like any voter, so its heartbeats are promises too.
    """
    if type(message) is AppendReply:
        return 0 if message.reject else message.index
    return message.durable if type(message) is Heartbeat else 0


def _has_durable_term(message: Message) -> bool:
    """Return whether the sender's term was durable when it sent ``message``; other messages may precede the write."""
    match message:
        case AppendReply():
            return not message.reject
        case VoteReply():
            return message.granted
        case RequestVote() | Append() | Heartbeat():
            return True
        case _:
            return False
