"""What may never be true of a replicated log, asked at every step against all that is known of all nodes.

The rules, by the names that a Violation carries:

==================  ====================================================================================================
one leader          at most one node leads a group in a term
one vote            a node votes for one candidate in a term, over all its restarts
promise             what a message or an answer claims is durable at whoever makes the claim, when it leaves
log matching        an index and a term say which entry it is, and the term of the one before it
leader complete     a new leader has every entry that was committed in an earlier term
same entries        everybody is handed the same entry at an index
majority            what is committed is durable on a majority when that is first known; nobody ever cuts it off
never back          term, vote and commit index never go back on a node, over its restarts neither
==================  ====================================================================================================
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import TypeAlias

from holdfast_log.network.messages import Content
from holdfast_log.raft.message import AppendReply, Message, ReadIndexReply, RequestVote, SnapshotReply, VoteReply
from holdfast_log.raft.quorum import Vote
from holdfast_log.raft.raft import Raft
from holdfast_log.record import ENTRY_KIND_MAX, Bounds, RecordKind, ScannedRecord
from holdfast_log.simulation.durable_log import DurableEntry, DurableGroup
from holdfast_log.simulation.history import Milestones, require
from holdfast_log.types import Entry

State: TypeAlias = tuple[int, int, str, bool, int, str]
"""Term, commit index, vote and whether it leads, as a node believes; term and vote on its disk."""

NOTHING_SEEN: State = (0, 0, "", False, 0, "")


def durable_form(entry: Entry) -> DurableEntry:
    return DurableEntry(entry.term, entry.index, entry.kind, zlib.crc32(entry.payload))


@dataclass(slots=True)
class GroupChecks:
    """One group on all its nodes. ``disks`` says what each has on its platter."""

    number: int
    disks: Mapping[str, DurableGroup]
    milestones: Milestones
    committed: list[DurableEntry] = field(default_factory=list)
    """The one and only history, as far as any leader knows it."""

    _committed_in: list[int] = field(default_factory=list)  # the term in which it was, for each
    _leaders: dict[int, str] = field(default_factory=dict)
    _votes: dict[tuple[str, int], str] = field(default_factory=dict)
    _entries: dict[tuple[int, int], tuple[DurableEntry, int]] = field(default_factory=dict)
    _lost_disks: dict[str, DurableGroup] = field(default_factory=dict)  # as they were
    _seen: dict[str, State] = field(default_factory=dict)  # of the nodes that run

    # ------------------------------------------------------------ what arrives on a disk

    def on_record(self, node: str, group: DurableGroup, record: ScannedRecord, checksum: int) -> None:
        """``group`` is as it was before."""
        if record.kind <= ENTRY_KIND_MAX:
            self._on_entry(node, group, DurableEntry(record.term, record.index, record.kind, checksum))
        elif record.kind == RecordKind.HARD_STATE:
            self._on_state(node, group, record)
        elif record.kind in (RecordKind.TRIM, RecordKind.SNAPSHOT):
            if record.kind == RecordKind.SNAPSHOT:
                self.milestones.reach("snapshot installed")
            known = record.index <= len(self.committed)
            require(known, "majority", f"{node} trims up to {record.index} of {self}, which is not committed")
        elif record.kind == RecordKind.BOUNDS:
            self._on_cut(node, group, Bounds.decode(record.payload).last_index + 1)

    def _on_entry(self, node: str, group: DurableGroup, entry: DurableEntry) -> None:
        if entry.index < group.first:
            return
        if entry.index <= group.last:
            self._on_cut(node, group, entry.index)
        previous = group.term_at(entry.index - 1)
        require(previous is not None, "log matching", f"{node} writes {entry} of {self} behind a gap")
        assert previous is not None
        known = self._entries.setdefault((entry.index, entry.term), (entry, previous))
        same = known == (entry, previous)
        require(same, "log matching", f"{node} has {entry} of {self} behind term {previous}, others {known}")

    def _on_cut(self, node: str, group: DurableGroup, start: int) -> None:
        for index in range(max(start, group.first), group.last + 1):
            lost = index <= len(self.committed) and group.term_at(index) == self.committed[index - 1].term
            require(not lost, "majority", f"{node} cuts off entry {index} of {self}, which is committed")

    def _on_state(self, node: str, group: DurableGroup, record: ScannedRecord) -> None:
        require(record.term >= group.term, "never back", f"the term of {node} in {self} goes back to {record.term}")
        vote = record.payload.decode()
        if vote:
            earlier = self._votes.setdefault((node, record.term), vote)
            require(earlier == vote, "one vote", f"{node} votes for {earlier} and {vote} in term {record.term}")

    def lose_disk(self, node: str) -> None:
        """What ``node`` has acknowledged still counts: the answer may be on its way. Not its votes: it may vote again,
        which counts only among two."""
        disk = self.disks[node]
        self._lost_disks[node] = replace(disk, entries=list(disk.entries))
        self._votes = {(voter, term): vote for (voter, term), vote in self._votes.items() if voter != node}

    # ------------------------------------------------------------ what a node says

    def on_sent(self, message: Content) -> None:
        disk, term = self.disks[message.sender], message.term
        match message:
            case VoteReply(granted=True):
                mine = (disk.term, disk.vote)
                require(mine == (term, message.to), "promise", f"{message} leaves while {mine} is durable")
            case RequestVote():
                mine = (disk.term, disk.vote)
                require(mine == (term, message.sender), "promise", f"{message} leaves while {mine} is durable")
            case AppendReply(reject=False):
                require(disk.term == term, "promise", f"{message} leaves while term {disk.term} is durable")
                self._require_durable(disk, message.index, message)
            case SnapshotReply(ok=True):
                self._require_durable(disk, message.index, message)
            case ReadIndexReply():
                known = message.index <= len(self.committed)
                require(known, "same entries", f"{message} of {self} names what is not committed")
            case _:
                pass

    def _require_durable(self, disk: DurableGroup, index: int, message: Message) -> None:
        require(disk.last >= index, "promise", f"{message} of {self} leaves while the log ends at {disk.last}")

    # ------------------------------------------------------------ what a node believes

    def on_step(self, node: str, raft: Raft) -> None:
        """Something happened in ``node``, most often in another group."""
        disk = self.disks[node]
        now = (raft.term, raft.commit_index, raft.vote, raft.is_leader, disk.term, disk.vote)
        before = self._seen.get(node, NOTHING_SEEN)
        if now == before:
            return
        self._seen[node] = now
        back = raft.term < before[0] or raft.commit_index < before[1]
        require(not back, "never back", f"{node} in {self}: term, commit index and vote were {before}, now {now}")
        forgotten = raft.term < disk.term or (raft.term == disk.term and disk.vote not in ("", raft.vote))
        require(not forgotten, "never back", f"{node} in {self} forgets that it voted for {disk.vote} in {disk.term}")
        if raft.is_leader and self._leaders.get(raft.term) != node:
            self._on_election(node, raft)
        if raft.commit_index > len(self.committed):
            self._on_commit(node, raft)

    def on_started(self, node: str) -> None:
        """The process of ``node`` begins: what was only in memory is forgotten."""
        self._seen.pop(node, None)

    def on_handed_over(self, node: str, entries: Iterable[Entry]) -> None:
        for entry in entries:
            known = entry.index <= len(self.committed)
            require(known, "same entries", f"{node} is handed entry {entry.index} of {self}, which is not committed")
            same = self.committed[entry.index - 1] == durable_form(entry)
            require(same, "same entries", f"{node} is handed {durable_form(entry)}, others another one")

    def _on_election(self, node: str, raft: Raft) -> None:
        other = self._leaders.setdefault(raft.term, node)
        require(other == node, "one leader", f"{node} and {other} lead {self} in term {raft.term}")
        if len(self._leaders) > 1:
            self.milestones.reach("another leader")
        for entry in reversed(self.committed):
            if entry.index < raft.log.first_index:
                break
            if self._committed_in[entry.index - 1] >= raft.term:
                continue  # elected late: it was paused while it counted its votes, and others were elected since
            has = raft.log.term_at(entry.index) == entry.term
            require(has, "leader complete", f"{node} leads {self} without the committed {entry}")

    def _on_commit(self, node: str, raft: Raft) -> None:
        """It is the first to know that more is committed."""
        for index in range(len(self.committed) + 1, raft.commit_index + 1):
            term = raft.log.term_at(index)
            known = self._entries.get((index, term or 0))
            require(known, "majority", f"{node} commits entry {index} of {self}, which is on nobody's disk")
            assert known is not None
            self.committed.append(known[0])
            self._committed_in.append(raft.term)
        last = self.committed[-1]
        holders = {name: self._holds(disk, last) for name, disk in self.disks.items()}
        holders |= {name: True for name, disk in self._lost_disks.items() if self._holds(disk, last)}
        voters = raft.configuration.voters
        enough = voters.result(holders) is Vote.WON
        require(enough, "majority", f"{node} commits {last} of {self}, which is durable only on {holders}")
        if voters.outgoing:
            self.milestones.reach("commit by a joint majority")
        if len(holders) > 1 and sum(holders.values()) < len(holders):
            self.milestones.reach("commit without everybody")

    def _holds(self, disk: DurableGroup, entry: DurableEntry) -> bool:
        return disk.first > entry.index or disk.term_at(entry.index) == entry.term

    def __str__(self) -> str:
        return f"group {self.number}"
