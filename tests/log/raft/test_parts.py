"""Unit tests of the parts of the consensus core."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast_log.raft.election import QUICK_RETRIES_MAX, ElectionTimer
from holdfast_log.raft.membership import (
    BadConfiguration,
    ConfigChange,
    Configuration,
    Configurations,
    decode_configuration,
    encode_configuration,
)
from holdfast_log.raft.options import RaftOptions
from holdfast_log.raft.progress import Inflight, Progress, ProgressState
from holdfast_log.raft.quorum import VoterSet
from holdfast_log.raft.raft_log import ENTRY_OVERHEAD_BYTES, RaftLog, Unstable
from holdfast_log.raft.reads import PendingReads, Read, ReadRounds, request_numbers
from holdfast_log.types import Entry, EntryKind
from tests.log.raft.world import Image

names = st.frozensets(st.sampled_from("abcdef"))


def entry(index: int, term: int = 1, payload: bytes = b"x") -> Entry:
    return Entry(term, index, EntryKind.NORMAL, payload)


# ---------------------------------------------------------------- membership


@given(st.frozensets(st.sampled_from("abcdef"), min_size=1), names, names)
def test_a_membership_round_trips(incoming: frozenset[str], outgoing: frozenset[str], learners: frozenset[str]) -> None:
    configuration = Configuration(VoterSet(incoming, outgoing), learners - incoming)
    assert decode_configuration(encode_configuration(configuration)) == configuration


@given(
    st.frozensets(st.sampled_from("abcdef"), min_size=1), st.frozensets(st.sampled_from("abcdef"), min_size=1), names
)
def test_a_change_ends_with_the_requested_membership(
    old: frozenset[str], new: frozenset[str], learners: frozenset[str]
) -> None:
    change = ConfigChange(new, learners - new)
    entered = Configuration.of(old).entered(change)
    assert entered.voters.incoming == new
    assert entered.joint == (old != new)
    assert (entered.left() if entered.joint else entered) == Configuration.of(new, learners - new)


@pytest.mark.parametrize("payload", [b"", b"\x00", b"\xc1", encode_configuration(Configuration.of("a"))[:-1]])
def test_a_membership_that_cannot_be_read_is_refused(payload: bytes) -> None:
    with pytest.raises(BadConfiguration):
        decode_configuration(payload)


def test_a_membership_of_a_newer_release_is_refused() -> None:
    newer = encode_configuration(Configuration.of("a")).replace(b"\x95\x01", b"\x95\x02")
    with pytest.raises(BadConfiguration, match="newer release"):
        decode_configuration(newer)


def test_unknown_trailing_fields_of_a_membership_are_ignored() -> None:
    longer = b"\x96" + encode_configuration(Configuration.of("ab", "c"))[1:] + b"\xc0"
    assert decode_configuration(longer) == Configuration.of("ab", "c")


@pytest.mark.parametrize(("voters", "learners"), [("", ""), ("ab", "b"), ([""], "")])
def test_an_invalid_membership_is_refused(voters: str, learners: str) -> None:
    with pytest.raises(BadConfiguration):
        ConfigChange(frozenset(voters), frozenset(learners))


def test_memberships_are_found_by_index_and_rolled_back_on_truncation() -> None:
    one, two, three = Configuration.of("a"), Configuration.of("ab"), Configuration.of("abc")
    known = Configurations(one, 4, [(7, two), (9, three)])
    assert [known.at(index) for index in (4, 6, 7, 8, 9, 20)] == [one, one, two, two, three, three]
    assert known.truncate(10) is False
    assert known.truncate(8) is True
    assert (known.current, known.index) == (two, 7)
    known.forget(8)
    assert known.at(8) == two
    with pytest.raises(AssertionError):
        known.at(6)


# ---------------------------------------------------------------- the in-memory tail


def test_entries_truncated_during_their_write_do_not_become_durable() -> None:
    """This holds even if the same entry is appended again: the disk overwrites it in between."""
    log = Unstable(0)
    for index in (1, 2, 3):
        log.append(entry(index))
    assert len(log.take(1000)) == 3
    log.truncate(2)
    log.append(entry(2, term=2))
    log.take(1000)
    log.truncate(2)
    log.append(entry(2))
    log.take(1000)
    durable = []
    for _ in range(3):
        log.arrived()
        durable.append(log.durable)
    assert durable == [1, 1, 2]


def test_a_reset_log_is_durable_only_after_the_reset_is_written() -> None:
    log = Unstable(5)
    log.append(entry(6))
    log.take(1000)
    log.reset(20, durable=4)
    assert (log.last, log.durable, log.untaken) == (20, 4, True)
    log.append(entry(21))
    assert [e.index for e in log.take(1000)] == [21]
    log.arrived()
    assert log.durable == 4
    log.arrived()
    assert log.durable == 21


def test_a_bounded_tail_stays_in_memory_for_peers() -> None:
    log = Unstable(0)
    size = 100 + ENTRY_OVERHEAD_BYTES
    for index in range(1, 11):
        log.append(entry(index, payload=bytes(100)))
    log.take(10_000)
    log.arrived()
    log.release(8, needed_from=3, bytes_max=100 * size)
    assert log.first == 3
    log.release(8, needed_from=3, bytes_max=5 * size)
    assert (log.first, log.bytes) == (6, 5 * size)
    log.release(8, needed_from=3, bytes_max=0)
    assert log.first == 9
    log.release(10)
    assert (log.first, log.bytes) == (11, 0)


@given(st.lists(st.integers(0, 3), min_size=1, max_size=12), st.integers(0, 8), st.integers(0, 14), st.integers(0, 5))
def test_last_of_at_most_matches_a_linear_search(steps: list[int], trimmed: int, index: int, term: int) -> None:
    """Terms rise by ``steps``, and some entries are only in memory."""
    terms = [1 + sum(steps[: position + 1]) for position in range(len(steps))]
    trimmed = min(trimmed, len(terms) - 1)
    image = Image(Configuration.of("a"), entries=[entry(at, t) for at, t in enumerate(terms, 1)][: len(terms) // 2])
    image.trim(min(trimmed, image.last_index))
    log = RaftLog(image, Configurations(Configuration.of("a")), 0)
    for at in range(image.last_index + 1, len(terms) + 1):
        log.append(entry(at, terms[at - 1]))
    first, last = log.first_index - 1, min(index, log.last_index)
    expected = max([at for at in range(first, last + 1) if (log.term_at(at) or 0) <= term], default=min(first, last))
    assert log.last_of_at_most(term, index)[0] == expected


# ---------------------------------------------------------------- progress


def replicating(match: int, messages_max: int = 10) -> Progress:
    progress = Progress(1, Inflight(messages_max, 1000))
    progress.accepted(match)
    assert progress.state is ProgressState.REPLICATE
    return progress


def test_acknowledgements_free_the_window_up_to_their_index() -> None:
    progress = replicating(10, messages_max=3)
    for last in (11, 13, 14):
        progress.sent(last, 100)
    assert not progress.may_send
    progress.accepted(12)
    assert (progress.may_send, progress.inflight.bytes, progress.next) == (True, 200, 15)
    progress.accepted(14)
    assert progress.inflight.bytes == 0


def test_match_never_decreases() -> None:
    progress = replicating(10)
    progress.accepted(5)
    assert progress.match == 10
    assert not progress.refused(9, 3), "a stale rejection"
    assert progress.refused(12, 3)
    assert (progress.state, progress.match, progress.next) == (ProgressState.PROBE, 10, 11)


def test_a_rejection_of_an_earlier_probe_is_ignored() -> None:
    progress = Progress(8, Inflight(1, 1))
    assert not progress.refused(5, 2)
    assert progress.refused(7, 2)
    assert progress.next == 3


def test_the_window_is_limited_in_bytes() -> None:
    progress = replicating(0)
    progress.sent(1, 999)
    assert progress.may_send
    progress.sent(2, 1)
    assert not progress.may_send


# ---------------------------------------------------------------- reads


def test_a_read_needs_answers_to_its_own_round_from_a_quorum() -> None:
    voters = VoterSet(frozenset("abc"))
    rounds = ReadRounds("a")
    rounds.add(Read("a", 1))
    rounds.start_round(commit_index=5)
    rounds.add(Read("b", 2))
    assert rounds.confirmed(voters) == []
    rounds.answered("b", 1)
    assert rounds.confirmed(voters) == [(Read("a", 1), 5)]
    rounds.start_round(commit_index=6)
    rounds.answered("b", 1)
    assert rounds.confirmed(voters) == []
    rounds.answered("c", 2)
    assert rounds.confirmed(voters) == [(Read("b", 2), 6)]
    assert len(rounds) == 0


def test_in_a_joint_configuration_both_majorities_must_answer() -> None:
    voters = VoterSet(frozenset("abc"), frozenset("cde"))
    rounds = ReadRounds("a")
    rounds.add(Read("a", 1))
    rounds.start_round(commit_index=5)
    for voter in "bd":
        rounds.answered(voter, 1)
        assert rounds.confirmed(voters) == []
    rounds.answered("e", 1)
    assert len(rounds.confirmed(voters)) == 1


# ---------------------------------------------------------------- the election timer


def ticks_until_due(timer: ElectionTimer) -> int:
    ticks = 1
    while not timer.tick(0):
        ticks += 1
    return ticks


def test_timeouts_differ_and_stay_within_their_limits() -> None:
    rng = random.Random(1)
    drawn = set()
    for _ in range(200):
        timer = ElectionTimer(10, rng)
        drawn.add(ticks_until_due(timer))
    assert drawn == set(range(10, 20))


def test_a_broken_connection_shortens_the_timeout_until_the_leader_makes_contact() -> None:
    timer = ElectionTimer(10, random.Random(1))
    timer.leader_contacted()
    assert timer.in_contact
    timer.expire_soon(3)
    assert not timer.in_contact
    assert ticks_until_due(timer) <= 3
    timer.leader_contacted()
    assert ticks_until_due(timer) >= 10


def test_quick_retries_of_a_lost_election_are_limited() -> None:
    timer = ElectionTimer(10, random.Random(1))
    waits = []
    for _ in range(QUICK_RETRIES_MAX + 3):
        timer.restart()
        timer.retry()
        waits.append(ticks_until_due(timer))
    assert max(waits[:QUICK_RETRIES_MAX]) <= 6
    assert min(waits[QUICK_RETRIES_MAX:]) >= 10


# ---------------------------------------------------------------- limits


def test_invalid_options_are_refused() -> None:
    with pytest.raises(ValueError, match="election_ticks_min"):
        RaftOptions(election_ticks_min=2, heartbeat_ticks=2)
    with pytest.raises(ValueError, match="append_bytes_max must be at least 1, not 0"):
        RaftOptions(append_bytes_max=0)


def test_a_restarted_node_ignores_the_reply_to_a_read_of_its_predecessor() -> None:
    before, after = (PendingReads(10, request_numbers(start * 16)) for start in (b"a", b"b"))
    answers: list[object] = []
    earlier_read, read = before.add(answers.append), after.add(answers.append)
    after.confirm(earlier_read, 1)
    after.applied(1)
    assert answers == []
    after.confirm(read, 2)
    after.applied(2)
    assert answers == [None]
