"""Standing for election: when, and how the votes stand."""

from __future__ import annotations

from collections.abc import Set
from typing import Protocol

from holdfast_log.raft.quorum import Vote, VoterSet

QUICK_RETRIES_MAX = 3
"""So often a lost election is repeated soon. Most are lost because two stood at once, or because others had not noticed
yet that the leader is gone. Whoever is refused again and again, a removed member for instance, takes its time."""


class Randomness(Protocol):
    """A `random.Random`, handed in so that a run can be repeated."""

    def randrange(self, start: int, stop: int) -> int: ...


class ElectionTimer:
    """Counts ticks since something was heard of a leader, or a vote was given."""

    def __init__(self, ticks_min: int, rng: Randomness) -> None:
        self._ticks_min = ticks_min
        self._rng = rng
        self._elapsed = 0
        self._timeout = 0
        self._retries = 0
        self.contact = False
        """A leader was heard since the last sign that there may be none."""

        self.restart()

    @property
    def in_contact(self) -> bool:
        """A leader was heard within the shortest election timeout: it must not be disturbed (section 4.2.3)."""
        return self.contact and self._elapsed < self._ticks_min

    def restart(self) -> None:
        """The timeout is drawn anew (section 3.4), so that two that stood at the same time hardly do so again."""
        self._elapsed = 0
        self._timeout = self._rng.randrange(self._ticks_min, 2 * self._ticks_min)

    def heard(self) -> None:
        """A leader gave a sign of life."""
        self._elapsed = 0
        self.contact = True
        self._retries = 0
        if self._timeout < self._ticks_min:  # `hurry` was called about one that lives after all
            self.restart()

    def lost_contact(self) -> None:
        """There is no leader whom an election would disturb."""
        self.contact = False

    def hurry(self, ticks_max: int) -> None:
        """The leader seems to be gone: stand within so many ticks, not all at once."""
        self.contact = False
        self._timeout = min(self._timeout, self._elapsed + self._rng.randrange(1, ticks_max + 1))

    def retry(self) -> None:
        """An election was lost, and no leader was heard of."""
        if self._retries < QUICK_RETRIES_MAX:
            self._retries += 1
            self.hurry(self._ticks_min // 2 + 1)

    def tick(self) -> bool:
        """Returns whether it is time to stand."""
        self._elapsed += 1
        return self._elapsed >= self._timeout


class Ballot:
    """The answers to one candidacy. ``pre``: nothing is at stake yet, voters are only asked what they would do."""

    def __init__(self, *, pre: bool) -> None:
        self.pre = pre
        self._votes: dict[str, bool] = {}
        self._forgetful: set[str] = set()

    def count(self, voter: str, granted: bool, *, forgetful: bool = False) -> None:
        self._votes.setdefault(voter, granted)  # a voter's first answer in a term is its only one
        if forgetful:
            self._forgetful.add(voter)

    def result(self, voters: VoterSet, distrusted: Set[str]) -> Vote:
        """``distrusted``: who may have forgotten earlier votes without knowing it."""
        return voters.result(self._votes, self._forgetful | distrusted)
