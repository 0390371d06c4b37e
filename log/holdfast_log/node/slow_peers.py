"""Decides whether a group waits for a peer whose heartbeats are stuck behind a message on a narrow link.

If a quorum has better links, it should elect a leader of its own. Otherwise an election is useless: the next leader
would send the same entries again, and be deposed in turn.
"""

from __future__ import annotations

from collections.abc import Iterable

from holdfast_log.raft.quorum import Vote, VoterSet

NARROW_TICKS = 5
"""A link counts as narrow once a message has taken this long, which is half an election timeout."""
REMEMBERED_TICKS = 12_000
"""Ten minutes. After so long without another slow message, the link may have been repaired."""


class SlowPeers:
    def __init__(self, node: str) -> None:
        self._node = node
        self._ticks = 0
        self._streaks: dict[str, int] = {}  # By peer, the ticks for which its current message has been arriving.
        self._narrow_until: dict[str, int] = {}

    def tick(self, slow_senders: Iterable[str]) -> None:
        self._ticks += 1
        self._streaks = {peer: self._streaks.get(peer, 0) + 1 for peer in slow_senders}
        for peer, ticks in self._streaks.items():
            if ticks >= NARROW_TICKS:
                self._narrow_until[peer] = self._ticks + REMEMBERED_TICKS

    def has_better_quorum(self, voters: VoterSet, connected: Iterable[str], *, without: str) -> bool:
        better = [peer for peer in connected if peer != without and self._narrow_until.get(peer, 0) <= self._ticks]
        return voters.result(dict.fromkeys([self._node, *better], True)) is Vote.WON
