"""Quorum arithmetic, compared with a brute-force model."""

from __future__ import annotations

from itertools import combinations, product

from hypothesis import given
from hypothesis import strategies as st

from holdfast_log.raft.quorum import Vote, VoterSet

NAMES = ("a", "b", "c", "d", "e")
groups = st.sets(st.sampled_from(NAMES), min_size=1).map(frozenset)
voters = st.builds(VoterSet, groups, st.one_of(st.just(frozenset()), groups))


def quorums(group: frozenset[str]) -> list[set[str]]:
    """Return every subset with more than half of the members."""
    return [set(some) for size in range(len(group) + 1) for some in combinations(group, size) if size * 2 > len(group)]


def has_quorum(voters: frozenset[str], agreeing: set[str], forgetful: set[str]) -> bool:
    """Forgetful voters count only as one of a pair whose other voter is intact."""
    return any(
        quorum <= agreeing and (quorum.isdisjoint(forgetful) or (len(voters) == 2 and not quorum <= forgetful))
        for quorum in quorums(voters)
    )


def decides(group: VoterSet, agreeing: set[str], forgetful: set[str]) -> bool:
    """Return whether a quorum of each voter set agrees. Those that leave count if all intact outgoing voters agree."""
    uncounted = forgetful & group.incoming if group.outgoing - forgetful <= agreeing else forgetful
    return has_quorum(group.incoming, agreeing, forgetful) and (
        not group.outgoing or has_quorum(group.outgoing, agreeing, uncounted)
    )


forgetful_ones = st.sets(st.sampled_from(NAMES), max_size=3)


@given(voters, st.dictionaries(st.sampled_from(NAMES), st.integers(0, 9)), forgetful_ones)
def test_committed_is_the_highest_index_that_a_quorum_has(
    group: VoterSet, match: dict[str, int], forgetful: set[str]
) -> None:
    def has(index: int) -> set[str]:
        return {name for name in NAMES if match.get(name, 0) >= index}

    expected = max(index for index in range(10) if index == 0 or decides(group, has(index), forgetful))
    assert group.committed(lambda name: match.get(name, 0), forgetful) == expected


@given(voters, st.dictionaries(st.sampled_from(NAMES), st.booleans()), forgetful_ones)
def test_a_vote_is_decided_as_soon_as_further_votes_cannot_change_it(
    group: VoterSet, votes: dict[str, bool], forgetful: set[str]
) -> None:
    granted = {name for name, yes in votes.items() if yes}
    open_or_granted = {name for name in NAMES if votes.get(name, True)}
    if decides(group, granted, forgetful):
        expected = Vote.WON
    elif decides(group, open_or_granted, forgetful):
        expected = Vote.PENDING
    else:
        expected = Vote.LOST
    assert group.result(votes, forgetful) is expected


def test_each_decision_of_a_changing_group_involves_a_voter_that_remembers_each_earlier_one() -> None:
    """This holds unless all voters that made the earlier decision have forgotten it."""
    subsets = [set(some) for size in range(len(NAMES) + 1) for some in combinations(NAMES, size)]
    for size in range(1, len(NAMES) + 1):
        outgoing = frozenset(NAMES[:size])
        for incoming, forgetful, agreeing in product(("a", "ab", "ae", "abe", "cde"), subsets, subsets):
            group = VoterSet(frozenset(incoming), outgoing)
            is_elected = group.result(dict.fromkeys(agreeing, True), forgetful) is Vote.WON
            assert group.committed(lambda name, some=agreeing: int(name in some), forgetful) == is_elected
            if is_elected:
                witnesses = [earlier - forgetful for earlier in quorums(outgoing)]
                assert all(some & agreeing for some in witnesses if some), (group, forgetful, agreeing)


def test_all_is_the_union_of_both_sets() -> None:
    assert VoterSet(frozenset("ab"), frozenset("bc")).all() == frozenset("abc")


def test_without_voters_nothing_is_decided() -> None:
    empty = VoterSet(frozenset())
    assert empty.committed(lambda name: 9) == 0
    assert empty.result({"a": True}) is Vote.LOST
