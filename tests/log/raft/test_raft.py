"""The consensus core with a single voter: when votes and entries count."""

from __future__ import annotations

import random

from holdfast_log.raft.membership import Configuration
from holdfast_log.raft.message import AppendReply, VoteReply
from holdfast_log.raft.options import RaftOptions
from holdfast_log.raft.raft import Raft
from holdfast_log.raft.ready import HardState, Ready
from holdfast_log.types import Entry, EntryKind
from tests.log.raft.world import BYTES_MAX, Image

ALONE = Configuration.of("n")


def fresh(state: HardState | None = None, last_index: int = 0, applied: int = 0) -> Raft:
    entries = [Entry(1, index, EntryKind.NORMAL, b"") for index in range(1, last_index + 1)]
    image = Image(ALONE, state or HardState(), entries=entries)
    options = RaftOptions(election_ticks_min=3)
    raft = Raft("n", ALONE, image.state, image, rng=random.Random(1), options=options)
    raft.start(applied)
    return raft


def ready(raft: Raft) -> Ready:
    assert raft.has_ready()
    return raft.ready(BYTES_MAX)


def leading(state: HardState | None = None, last_index: int = 0, applied: int = 0) -> Raft:
    """Return a leader whose EMPTY entry has been delivered."""
    raft = fresh(state, last_index, applied)
    raft.campaign()
    while raft.has_ready():
        taken = ready(raft)
        raft.advance(taken)
        if taken.catch_up is not None:
            raft.mark_delivered(taken.catch_up[-1])
    assert raft.serves
    return raft


def test_its_own_vote_counts_only_once_it_is_durable() -> None:
    raft = fresh(HardState(term=4, vote="n", commit=0))
    raft.campaign()
    first = ready(raft)
    assert first.hard_state == HardState(term=5, vote="n", commit=0)
    assert first.number > 0
    assert not raft.is_leader
    raft.advance(first)
    assert raft.is_leader


def test_a_new_leader_appends_an_empty_entry_of_its_term_and_serves_when_that_is_committed() -> None:
    raft = fresh(HardState(term=4, vote="n", commit=7), last_index=7, applied=7)
    raft.campaign()
    raft.advance(ready(raft))
    append = ready(raft)
    assert [(entry.term, entry.index, entry.kind) for entry in append.entries] == [(5, 8, EntryKind.EMPTY)]
    assert not raft.serves
    raft.advance(append)
    assert ready(raft).committed == append.entries
    assert raft.serves


def test_an_entry_is_committed_only_when_it_is_durable() -> None:
    raft = leading()
    entry = raft.propose(b"one")
    written = ready(raft)
    assert written.entries == (entry,)
    assert written.committed == ()
    assert not raft.has_ready()
    raft.advance(written)
    assert ready(raft).committed == (entry,)


def test_several_writes_may_be_in_flight_and_commit_in_order() -> None:
    raft = leading()
    one = raft.propose(b"one")
    first = ready(raft)
    two = raft.propose(b"two")
    second = ready(raft)
    assert second.entries == (two,)
    raft.advance(first)
    assert ready(raft).committed == (one,)
    raft.advance(second)
    assert ready(raft).committed == (two,)


def test_entries_only_in_the_wal_are_delivered_before_newer_ones() -> None:
    raft = fresh(HardState(term=1, vote="n", commit=5), last_index=9, applied=2)
    raft.campaign()
    election = ready(raft)
    assert election.catch_up == range(3, 6)
    raft.advance(election)
    raft.advance(ready(raft))  # the EMPTY entry 10 also commits 6 to 9, which were not known to be committed
    assert raft.commit_index == 10
    assert not raft.has_ready()
    raft.mark_delivered(5)
    assert ready(raft).catch_up == range(6, 10)
    raft.mark_delivered(9)
    assert [entry.index for entry in ready(raft).committed] == [10]


def test_the_commit_index_is_written_only_along_with_entries() -> None:
    raft = leading()
    raft.propose(b"one")
    raft.advance(ready(raft))
    delivery = ready(raft)
    assert delivery.number == 0
    raft.propose(b"two")
    state = ready(raft).hard_state
    assert state is not None
    assert state.commit == 2  # the EMPTY entry and "one"


def test_applied_entries_count_as_committed() -> None:
    assert fresh(HardState(term=1, vote="n", commit=3), last_index=9, applied=6).commit_index == 6


def test_entries_are_taken_in_pieces_of_at_least_one() -> None:
    raft = leading()
    entries = [raft.propose(bytes(10)) for _ in range(3)]
    assert raft.ready(0).entries == ()
    assert raft.ready(1).entries == (entries[0],)
    assert raft.ready(20).entries == tuple(entries[1:])


def test_messages_of_another_term_are_ignored() -> None:
    raft = leading()
    entry = raft.propose(b"one")
    raft.ready(BYTES_MAX)
    raft.step(AppendReply("n", "n", raft.term - 1, entry.index))
    assert raft.commit_index < entry.index
    raft = fresh(HardState(term=4))
    raft.campaign()
    raft.step(VoteReply("n", "n", 4, granted=True))
    assert not raft.is_leader


def test_a_node_without_a_leader_campaigns_after_its_timeout() -> None:
    raft = fresh()
    ticks = 0
    while raft.term == 0:
        assert not raft.has_ready()
        raft.tick()
        ticks += 1
    assert 3 <= ticks < 6
    raft.advance(ready(raft))
    for _ in range(10):
        raft.tick()
    assert (raft.is_leader, raft.term) == (True, 1)


def test_delivered_entries_are_freed_from_memory() -> None:
    raft = leading()
    for number in range(100):
        raft.propose(bytes(100))
        raft.advance(ready(raft))
        assert len(ready(raft).committed) == 1, number
    assert raft.log.unstable.first == raft.last_index + 1
    assert raft.log.unstable.bytes == 0
