"""Keeps a voter that may have lost its log from deciding anything until it has caught up.

Raft assumes that a voter never forgets. An emptied voter could elect a candidate that lacks committed changes, or
acknowledge the changes of a deposed leader. So a voter without a log follows a leader, but it does not campaign
or acknowledge. It asks the other voters for their `Standing`, and their answers suffice in three cases:

* All have answered.
* A majority has answered without this voter, has its logs, and includes its leader.
* A majority has no log, so the group is new or most copies are lost. Waiting for the rest could take forever. A voter
  that returns with another history later discards it; see `guard`.

The voter takes part once its log is as recent as the best log in those answers, and only from their highest term on.
Until then it votes only for a candidate with such a log, which lets the only remaining copy win an election.
"""

from __future__ import annotations

from collections.abc import Collection, Set

from holdfast_cluster.core.coordination.message import Append, Consensus, RequestVote, Snapshot, Standing

Position = tuple[int, int]
"""The term and the index of a log's last entry. A greater position is more recent."""


class CatchingUp:
    """Collects the standings of the other voters, and decides when this voter may take part."""

    def __init__(self, others: Collection[str], *, grace_seconds: float) -> None:
        """A majority without logs waits ``grace_seconds`` for the other voters to connect."""
        self.term = 0
        """The highest term that another voter has reported."""
        self._others = frozenset(others)
        self._grace_seconds = grace_seconds
        self._standings: dict[str, Standing] = {}
        self._without_log: set[str] = set()  # The voters that had none at some time during their present connection.
        self._most_lost_at: float | None = None
        self._goal: Position | None = None  # None while the answers don't suffice.
        self._forgotten_term = 0  # With a goal, the highest term in which this voter may have voted before.

    def set_connected(self, voters: Set[str]) -> None:
        """Forget the answers of disconnected voters, which may return with another disk or never."""
        self._standings = {name: each for name, each in self._standings.items() if name in voters}
        self._without_log.intersection_update(voters)

    def hear(self, sender: str, standing: Standing) -> None:
        if sender in self._others:
            self._standings[sender] = standing
            self.term = max(self.term, standing.term)
            if not standing.has_log:
                self._without_log.add(sender)

    def is_done(self, own: Position, now: float) -> bool:
        """Return whether a voter with this log may take part."""
        if not self._answers_suffice(now):
            self._goal = None
            return False
        if self._goal is None:
            self._forgotten_term = self.term
        best = max(((each.last_term, each.last_index) for each in self._standings.values()), default=own)
        self._goal = min(best, self._goal or best)  # Later entries don't rely on what this voter has forgotten.
        return own >= self._goal

    def admits(self, message: Consensus) -> bool:
        """Return whether the voter may act on a message, according to the latest call of `is_done`."""
        if isinstance(message, RequestVote) and self._goal is not None:
            return message.term > self._forgotten_term and (message.last_term, message.last_index) >= self._goal
        return isinstance(message, Append | Snapshot)

    def _answers_suffice(self, now: float) -> bool:
        majority = (len(self._others) + 1) // 2 + 1
        if self._standings.keys() == self._others:
            return True
        intact = {name for name, each in self._standings.items() if each.has_log}
        if len(intact) >= majority and any(each.leads and each.term == self.term for each in self._standings.values()):
            return True
        if 1 + len(self._without_log) < majority:
            self._most_lost_at = None
            return False
        if self._most_lost_at is None:
            self._most_lost_at = now
        return now - self._most_lost_at >= self._grace_seconds
