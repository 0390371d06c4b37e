"""Quorum arithmetic: which index a group has acknowledged, and the outcome of a vote.

A group has one set of voters, or two while its membership changes (joint consensus, Raft dissertation, section 4.3).
With two sets, a majority of each is needed.

A *forgetful* voter, whose disk has lost votes or acknowledged entries (see `trust`), does not count. The exception is a
pair of voters of which the other is intact: that one knows every decision, and none is made without it.

If too few outgoing voters are intact for a majority, forgetful ones that are being removed may complete it, or they
could never leave. But then *every* intact one must agree, because any of them may be the last that knows a decision.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from enum import Enum

import msgspec

NO_NODES: frozenset[str] = frozenset()


class Vote(Enum):
    PENDING = "pending"
    WON = "won"
    LOST = "lost"


class VoterSet(msgspec.Struct, frozen=True):
    """A group's voters. ``outgoing`` is empty except during a change from it to ``incoming``.

    A set without voters never reaches a decision; a node has one until it learns the membership.
    """

    incoming: frozenset[str]
    outgoing: frozenset[str] = frozenset()

    def __post_init__(self) -> None:
        assert self.incoming or not self.outgoing, "a change must leave at least one voter"

    def all(self) -> frozenset[str]:
        return self.incoming | self.outgoing

    def __contains__(self, name: str) -> bool:
        return name in self.incoming or name in self.outgoing

    def committed(self, acknowledged: Callable[[str], int], forgetful: Set[str] = NO_NODES) -> int:
        """Return the highest index that is durable on a quorum."""
        index = _majority_index(self.incoming, acknowledged, forgetful)
        if not self.outgoing:
            return index
        uncounted, needed = self._outgoing_quorum(forgetful)
        return min(index, _majority_index(self.outgoing, acknowledged, uncounted), *map(acknowledged, needed))

    def result(self, votes: Mapping[str, bool], forgetful: Set[str] = NO_NODES) -> Vote:
        """Return the outcome, given the ``votes`` of the voters that have replied."""
        result = _majority_vote(self.incoming, votes, forgetful)
        if not self.outgoing:
            return result
        uncounted, needed = self._outgoing_quorum(forgetful)
        results = {result, _majority_vote(self.outgoing, votes, uncounted)}
        results.update(_majority_vote(frozenset({voter}), votes, NO_NODES) for voter in needed)
        if results == {Vote.WON}:
            return Vote.WON
        return Vote.LOST if Vote.LOST in results else Vote.PENDING

    def _outgoing_quorum(self, forgetful: Set[str]) -> tuple[Set[str], Set[str]]:
        """Return the outgoing voters that are treated as forgetful, and those without which nothing is decided."""
        intact = self.outgoing - forgetful
        if len(intact) >= _majority(self.outgoing):
            return forgetful, NO_NODES
        return forgetful & self.incoming, intact


def _majority(voters: frozenset[str]) -> int:
    return len(voters) // 2 + 1


def _counting_voters(voters: frozenset[str], forgetful: Set[str]) -> frozenset[str]:
    remember = voters - forgetful
    return voters if len(voters) == 2 and remember else remember


def _majority_index(voters: frozenset[str], acknowledged: Callable[[str], int], forgetful: Set[str]) -> int:
    if len(voters) == 1 and not forgetful:
        return acknowledged(next(iter(voters)))  # fast path: a single node gets here after every flush
    counting = _counting_voters(voters, forgetful) if forgetful else voters
    if len(counting) < _majority(voters):
        return 0
    descending = sorted(map(acknowledged, counting), reverse=True)
    return descending[_majority(voters) - 1]


def _majority_vote(voters: frozenset[str], votes: Mapping[str, bool], forgetful: Set[str]) -> Vote:
    counting = _counting_voters(voters, forgetful) if forgetful else voters
    granted = sum(votes.get(voter, False) for voter in counting)
    refused = sum(not votes.get(voter, True) for voter in counting)
    if granted >= _majority(voters):
        return Vote.WON
    return Vote.LOST if len(counting) - refused < _majority(voters) else Vote.PENDING
