"""Quorum arithmetic, compared with a brute-force model."""

from __future__ import annotations

from itertools import combinations

from hypothesis import given
from hypothesis import strategies as st

from holdfast_log.raft.quorum import Vote, VoterSet

NAMES = ("a", "b", "c", "d", "e")
groups = st.sets(st.sampled_from(NAMES), min_size=1).map(frozenset)
voters = st.builds(VoterSet, groups, st.one_of(st.just(frozenset()), groups))


def quorums(group: frozenset[str]) -> list[set[str]]:
    """Return every subset with more than half of the members."""
    return [set(some) for size in range(len(group) + 1) for some in combinations(group, size) if size * 2 > len(group)]


def decides(group: VoterSet, agreeing: set[str], forgetful: set[str]) -> bool:
    """Return whether a quorum of each voter set agrees.

    Forgetful voters count only if they are leaving, or are one of a pair whose other voter is intact.
    """
    sets = [group.incoming, *([group.outgoing] if group.outgoing else [])]
    forgetful = forgetful & group.incoming
    return all(
        any(
            quorum <= agreeing and (quorum.isdisjoint(forgetful) or (len(each) == 2 and not quorum <= forgetful))
            for quorum in quorums(each)
        )
        for each in sets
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


def test_all_is_the_union_of_both_sets() -> None:
    assert VoterSet(frozenset("ab"), frozenset("bc")).all() == frozenset("abc")


def test_without_voters_nothing_is_decided() -> None:
    empty = VoterSet(frozenset())
    assert empty.committed(lambda name: 9) == 0
    assert empty.result({"a": True}) is Vote.LOST
