"""The election timer, and the tally of votes."""

from __future__ import annotations

from collections.abc import Set
from typing import Protocol

from holdfast_log.raft.quorum import Vote, VoterSet

QUICK_RETRIES_MAX = 3
"""Number of lost elections that are retried after a short timeout. Most are lost to a split vote, or because others
have not yet noticed that the leader is gone. A node that is refused repeatedly, such as a removed member, slows down.
"""


class Randomness(Protocol):
    """The part of `random.Random` that is used here. It is passed in so that runs are reproducible."""

    def randrange(self, start: int, stop: int) -> int: ...


class ElectionTimer:
    """Counts the ticks since the last message from a leader or the last granted vote."""

    def __init__(self, ticks_min: int, rng: Randomness) -> None:
        self._ticks_min = ticks_min
        self._rng = rng
        self._elapsed = 0
        self._timeout = 0
        self._retries = 0
        self.contact = False
        """Whether a leader has been in contact since the last sign that there may be none."""

        self.restart()

    @property
    def in_contact(self) -> bool:
        """Whether a leader was in contact within the minimum election timeout, and must not be disrupted (4.2.3)."""
        return self.contact and self._elapsed < self._ticks_min

    def restart(self) -> None:
        """Restart with a new random timeout (section 3.4), so that a split vote is unlikely to repeat."""
        self._elapsed = 0
        self._timeout = self._rng.randrange(self._ticks_min, 2 * self._ticks_min)

    def leader_contacted(self) -> None:
        """Reset the timer on a message from the leader."""
        self._elapsed = 0
        self.contact = True
        self._retries = 0
        if self._timeout < self._ticks_min:  # `expire_soon` was called, but the leader is alive after all
            self.restart()

    def excuse_tick(self) -> None:
        self._elapsed = max(0, self._elapsed - 1)

    def lost_contact(self) -> None:
        """Note that there is no leader that an election would disrupt."""
        self.contact = False

    def expire_soon(self, ticks_max: int) -> None:
        """Expire after a random delay of at most ``ticks_max``, because the leader appears to be gone."""
        self.contact = False
        self._timeout = min(self._timeout, self._elapsed + self._rng.randrange(1, ticks_max + 1))

    def retry(self) -> None:
        """Shorten the timeout after a lost election, up to QUICK_RETRIES_MAX times in a row."""
        if self._retries < QUICK_RETRIES_MAX:
            self._retries += 1
            self.expire_soon(self._ticks_min // 2 + 1)

    def tick(self, patience_ticks: int) -> bool:
        """Advance by one tick, and return whether it is time to campaign. Only a known leader gets extra time."""
        self._elapsed += 1
        return self._elapsed >= self._timeout + (patience_ticks if self.contact else 0)


class Ballot:
    """The votes of one election, or of one pre-vote if ``pre`` is set."""

    def __init__(self, *, pre: bool) -> None:
        self.pre = pre
        self._votes: dict[str, bool] = {}
        self._forgetful: set[str] = set()

    def count(self, voter: str, granted: bool, *, forgetful: bool = False) -> None:
        self._votes.setdefault(voter, granted)  # only a voter's first reply in a term counts
        if forgetful:
            self._forgetful.add(voter)

    def result(self, voters: VoterSet, distrusted: Set[str]) -> Vote:
        """Return the outcome so far. ``distrusted`` voters may have forgotten earlier votes without knowing it."""
        return voters.result(self._votes, self._forgetful | distrusted)
