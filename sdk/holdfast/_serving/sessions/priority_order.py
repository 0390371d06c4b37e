"""Divides a process's room among the attempts of one service that wait with different priorities, at any nodes.

The most urgent go first, and nodes take turns within a priority. Room stays free for urgent attempts that can't be
invited yet, but only for as many as wait, so that a few at a slow node don't leave the process idle.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from typing import NamedTuple

from holdfast._handler.capacity.pool import Pool
from holdfast_proto.journal.framing import LOW_PRIORITY_INTERVAL
from holdfast_proto.sessions.session import Session

_PASSES_PER_TURN = LOW_PRIORITY_INTERVAL - 1


class Claim(NamedTuple):
    """Attempts that wait at one node, have one priority, and need the same pools."""

    priority: int
    turn: int
    """Of two claims, the one that was invited longer ago has the lower number."""
    node: Session
    handlers: tuple[str, ...]
    pools: tuple[Pool, ...]
    attempts: int
    """Without those that are invited already."""
    is_ready: bool
    """Whether the node has answered its last round of invitations."""


class Grant(NamedTuple):
    claim: Claim
    attempts: int
    priorities: range
    """Those that the node may start, since its queue may have changed."""
    passes_others: bool
    """Whether the attempts that start must be reported to `PriorityOrder.count_passes`."""


class PriorityOrder:
    """Gives one start in `LOW_PRIORITY_INTERVAL` to a lower priority, so that none starves."""

    def __init__(self, passes: int = 0) -> None:
        self._passes = passes  # Starts ahead of a lower priority, for which that has had no turn yet.

    def count_passes(self, attempts: int) -> None:
        self._passes += attempts

    def divide(
        self, claims: Sequence[Claim], rooms: Mapping[Pool | None, int], window: int, *, is_one_turn: bool
    ) -> list[Grant]:
        """``rooms`` has the free places of each pool, and under None those for claims without a pool.

        No grant is larger than ``window``. With ``is_one_turn``, a node leaves its equals only what it can't use."""
        free = Counter(rooms)
        claims = sorted((each for each in claims if _room(each, free) > 0), key=lambda each: (each.priority, each.turn))
        grants = list(self._lower_turn(claims, free, window))
        for _, equals in groupby(claims, key=lambda each: each.priority):
            for claim, attempts in _share(list(equals), free, window, is_one_turn=is_one_turn):
                last = claims[-1].priority
                rival = next((each.priority for each in claims if each.node != claim.node), last)
                grants.append(Grant(claim, attempts, range(max(claim.priority, rival) + 1), claim.priority < last))
        return grants

    def _lower_turn(self, claims: list[Claim], free: Counter[Pool | None], window: int) -> Iterator[Grant]:
        lower = [each for each in claims if each.priority > claims[0].priority and each.attempts]
        if lower and self._passes >= _PASSES_PER_TURN:
            claim = min(lower, key=lambda each: each.turn)
            attempts = min(self._passes // _PASSES_PER_TURN, _room(claim, free), window)
            self._passes -= attempts * _PASSES_PER_TURN
            _take(claim, attempts, free)
            yield Grant(claim, attempts, range(claim.priority, claim.priority + 1), passes_others=False)


def _share(
    equals: list[Claim], free: Counter[Pool | None], window: int, *, is_one_turn: bool
) -> list[tuple[Claim, int]]:
    """Share the room among the ready claims of one priority, and then reserve what all of them still need."""
    ready = [each for each in equals if each.is_ready and each.attempts]
    shares: dict[Claim, int] = {}
    for position, claim in enumerate(ready):
        parts = 1 if is_one_turn else len(ready) - position
        shares[claim] = min(claim.attempts, window, -(-_room(claim, free) // parts))
        _take(claim, shares[claim], free)
    for claim in equals:
        _take(claim, min(claim.attempts - shares.get(claim, 0), _room(claim, free)), free)
    return [(claim, attempts) for claim, attempts in shares.items() if attempts]


def _room(claim: Claim, free: Counter[Pool | None]) -> int:
    return min(free[pool] for pool in claim.pools or (None,))


def _take(claim: Claim, attempts: int, free: Counter[Pool | None]) -> None:
    for pool in claim.pools or (None,):
        free[pool] -= attempts
