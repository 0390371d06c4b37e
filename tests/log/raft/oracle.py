"""Checks each step of a group's members against the invariants of consensus.

The invariants, by the numbers that their failures carry:

1. at most one leader per term
2. one vote per member and term, across restarts
3. a promise is durable when it is sent
4. log matching: an index and a term determine the entry, and the term of its predecessor
5. leader completeness: a newly elected leader has every committed entry
6. state machine safety: every member is delivered the same entry at an index
7. an entry is durable on a majority when it is committed, and no member truncates it later
8. a member's commit index, applied index and term never decrease

In addition, a leader commits only entries of its own term by counting (section 3.6.2; the situation of figure 3.7 is
too rare to arise by chance), a linearizable read includes everything committed before it was requested, and all members
eventually have all entries.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from holdfast_log.raft.membership import SnapshotMeta
from holdfast_log.raft.message import (
    Append,
    AppendReply,
    Message,
    ReadIndexReply,
    RequestVote,
    SnapshotReply,
    VoteReply,
)
from holdfast_log.raft.quorum import Vote
from holdfast_log.raft.ready import Ready
from holdfast_log.types import Entry
from tests.log.raft.world import Host, Image


class Violated(AssertionError):
    """An invariant does not hold; the message starts with its number."""


def require(condition: bool, what: str) -> None:
    if not condition:
        raise Violated(what)


@dataclass
class Oracle:
    """The global state of a group, against which each member's steps are checked."""

    images: dict[str, Image]
    leaders: dict[int, str] = field(default_factory=dict)
    votes: dict[tuple[str, int], str] = field(default_factory=dict)
    entries: dict[tuple[int, int], tuple[Entry, int]] = field(default_factory=dict)
    appended: dict[tuple[int, int], int] = field(default_factory=dict)
    """By (leader's term, index), the term of that leader's entry at the index."""

    committed: list[Entry] = field(default_factory=list)
    reached: set[str] = field(default_factory=set)
    """The interesting states that the run reached. A test that never reaches them proves little."""

    _seen: dict[str, tuple[int, int, int]] = field(default_factory=dict)

    # ------------------------------------------------------------ durable writes

    def written(self, name: str, before: Image, ready: Ready) -> None:
        """``ready`` is about to become durable at ``name``, whose disk is ``before``."""
        state = ready.hard_state
        if state is not None:
            require(state.term >= before.state.term, f"8 the term of {name} went back")
            if state.vote:
                earlier = self.votes.setdefault((name, state.term), state.vote)
                require(earlier == state.vote, f"2 {name} voted for {earlier} and {state.vote} in term {state.term}")
        last = before.last_index if ready.snapshot is None else ready.snapshot.index
        for entry in ready.entries:
            if entry.index <= last:
                self._cut_off(name, before, entry.index)
                last = entry.index - 1
            self._matches(name, before, ready, entry)
            last = max(last, entry.index)

    def _cut_off(self, name: str, before: Image, start: int) -> None:
        for index in range(max(start, before.first_index), before.last_index + 1):
            if index <= len(self.committed):
                same = before.term_at(index) == self.committed[index - 1].term
                require(not same, f"7 {name} cuts off entry {index}, which is committed")

    def _matches(self, name: str, before: Image, ready: Ready, entry: Entry) -> None:
        known = {e.index: e.term for e in ready.entries}
        if ready.snapshot is not None:
            known[ready.snapshot.index] = ready.snapshot.term
        previous = known[entry.index - 1] if entry.index - 1 in known else before.term_at(entry.index - 1)
        assert previous is not None
        at = (entry.index, entry.term)
        require(self.entries.setdefault(at, (entry, previous)) == (entry, previous), f"4 {name} has another entry {at}")

    # ------------------------------------------------------------ sent messages

    def sent(self, host: Host, message: Message) -> None:
        image, term = host.image, message.term
        match message:
            case VoteReply(granted=True):
                mine = (image.state.term, image.state.vote)
                require(mine == (term, message.to), f"3 {message} leaves while {mine} is durable")
            case RequestVote():
                mine = (image.state.term, image.state.vote)
                require(mine == (term, host.name), f"3 {message} leaves while {mine} is durable")
            case AppendReply(reject=False):
                require(image.state.term == term, f"3 {message} leaves while term {image.state.term} is durable")
                self._has(image, message.index, f"3 {message}")
                here, there = image.term_at(message.index), self.appended.get((term, message.index))
                same = here is None or there is None or here == there
                require(same, f"3 {message} leaves while its entry there is of term {here}, the leader's of {there}")
            case Append():
                self.appended[term, message.prev_index] = message.prev_term
                self.appended.update({(term, entry.index): entry.term for entry in message.entries})
            case SnapshotReply(ok=True):
                self._has(image, message.index, f"3 {message}")
            case ReadIndexReply():
                require(message.index <= len(self.committed), f"6 {message} names what is not committed")
            case _:
                pass

    def _has(self, image: Image, index: int, what: str) -> None:
        require(image.last_index >= index, f"{what} but the disk ends at {image.last_index}")

    # ------------------------------------------------------------ after every step

    def check(self, host: Host) -> None:
        raft, name = host.raft, host.name
        if raft.is_leader and self.leaders.get(raft.term) != name:
            require(raft.term not in self.leaders, f"1 {name} and {self.leaders.get(raft.term)} lead term {raft.term}")
            self.leaders[raft.term] = name
            self._is_complete(host)
        if raft.commit_index > len(self.committed):
            self._commit(host)
        term, commit, applied = self._seen.get(name, (0, 0, 0))
        require(raft.term >= term and raft.commit_index >= commit, f"8 {name} went back from {term}, {commit}")
        require(raft.applied_index >= applied, f"8 {name} had applied {applied}, now {raft.applied_index}")
        self._seen[name] = (raft.term, raft.commit_index, raft.applied_index)

    def restarted(self, host: Host) -> None:
        self._seen[host.name] = (host.image.state.term, host.image.state.commit, host.image.applied)

    def _is_complete(self, host: Host) -> None:
        log = host.raft.log
        for entry in reversed(self.committed):
            if entry.index < log.first_index:
                return
            require(log.term_at(entry.index) == entry.term, f"5 leader {host.name} lacks the committed {entry}")

    def _commit(self, host: Host) -> None:
        """Check and record the entries that ``host`` is the first to commit."""
        raft = host.raft
        require(
            self.leaders.get(raft.term) == host.name,
            f"6 {host.name} took {raft.commit_index} as committed, which no leader did",
        )
        for index in range(len(self.committed) + 1, raft.commit_index + 1):
            log = raft.log
            entry = log.unstable.slice(index, index)[0] if index >= log.unstable.first else host.image.entry(index)
            self.committed.append(entry)
        last = self.committed[-1]
        require(
            last.term == raft.term, f"3.6.2 {host.name} commits {last} of an earlier term by counting, in {raft.term}"
        )
        holders = {name: self._holds(image, last) for name, image in self.images.items()}
        voters = raft.configuration.voters
        require(voters.result(holders) is Vote.WON, f"7 {last} is committed, but durable only at {holders}")
        if voters.outgoing:
            self.reached.add("committed by a joint majority")

    def _holds(self, image: Image, entry: Entry) -> bool:
        return image.first_index > entry.index or image.term_at(entry.index) == entry.term

    def delivered(self, host: Host, entry: Entry) -> None:
        require(entry.index <= len(self.committed), f"6 {host.name} receives {entry}, which is not committed")
        require(self.committed[entry.index - 1] == entry, f"6 {host.name} receives {entry}, unlike the others")


class WatchedHost(Host):
    """A host that reports its writes and deliveries to the oracle."""

    oracle: Oracle
    installing: SnapshotMeta | None = None
    request_ids: Iterator[int]

    def _deliver(self, entries: Sequence[Entry]) -> None:
        super()._deliver(entries)
        for entry in entries:
            self.oracle.delivered(self, entry)

    def sync(self) -> bool:
        if self.writes:
            self.oracle.written(self.name, self.image, self.writes[0])
        return super().sync()
