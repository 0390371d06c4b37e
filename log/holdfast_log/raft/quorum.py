"""Majorities: which index a group has acknowledged, and how a vote stands. Pure arithmetic.

A group's voters are one set, or two while its membership changes (joint consensus, Raft dissertation, section 4.3):
then a majority of each is needed.

A voter that has *forgotten* what it promised (see `trust`) doesn't count, unless it is one of two and the other one has
forgotten nothing: nothing is decided without that one, which knows all that was. Whoever is to leave counts until it
has left: it is asked only whether those who stay may go on without it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from enum import Enum

import msgspec

NOBODY: frozenset[str] = frozenset()


class Vote(Enum):
    PENDING = "pending"
    WON = "won"
    LOST = "lost"


class VoterSet(msgspec.Struct, frozen=True):
    """``outgoing`` is empty unless the membership is being changed from it to ``incoming``. Without any voters nothing
    is ever decided: so a member sees its group before it has heard of it."""

    incoming: frozenset[str]
    outgoing: frozenset[str] = frozenset()

    def __post_init__(self) -> None:
        assert self.incoming or not self.outgoing, "a change leads to some voters"

    def all(self) -> frozenset[str]:
        return self.incoming | self.outgoing

    def __contains__(self, name: str) -> bool:
        return name in self.incoming or name in self.outgoing

    def committed(self, acknowledged: Callable[[str], int], forgetful: Set[str] = NOBODY) -> int:
        """The highest index that is durable at a quorum."""
        index = _majority_index(self.incoming, acknowledged, forgetful)
        if not self.outgoing:
            return index
        return min(index, _majority_index(self.outgoing, acknowledged, forgetful & self.incoming))

    def result(self, votes: Mapping[str, bool], forgetful: Set[str] = NOBODY) -> Vote:
        """``votes`` holds those who have answered."""
        result = _majority_vote(self.incoming, votes, forgetful)
        if not self.outgoing:
            return result
        other = _majority_vote(self.outgoing, votes, forgetful & self.incoming)
        if result is other:
            return result
        return Vote.LOST if Vote.LOST in (result, other) else Vote.PENDING


def _majority(voters: frozenset[str]) -> int:
    return len(voters) // 2 + 1


def _that_count(voters: frozenset[str], forgetful: Set[str]) -> frozenset[str]:
    remember = voters - forgetful
    return voters if len(voters) == 2 and remember else remember


def _majority_index(voters: frozenset[str], acknowledged: Callable[[str], int], forgetful: Set[str]) -> int:
    if len(voters) == 1 and not forgetful:
        return acknowledged(next(iter(voters)))  # a node alone asks this for every flush
    counting = _that_count(voters, forgetful) if forgetful else voters
    if len(counting) < _majority(voters):
        return 0
    descending = sorted(map(acknowledged, counting), reverse=True)
    return descending[_majority(voters) - 1]


def _majority_vote(voters: frozenset[str], votes: Mapping[str, bool], forgetful: Set[str]) -> Vote:
    counting = _that_count(voters, forgetful) if forgetful else voters
    granted = sum(votes.get(voter, False) for voter in counting)
    refused = sum(not votes.get(voter, True) for voter in counting)
    if granted >= _majority(voters):
        return Vote.WON
    return Vote.LOST if len(counting) - refused < _majority(voters) else Vote.PENDING
