"""Bounds how many waiting calls a node moves at once, in all partitions that it leads together.

When an app leaves or returns, whole queues move between memory and the tables. No app slows that down, so a bound for
each partition would still occupy the event loop for seconds. The partitions therefore share the moves of a *round*.
The next round begins when those are applied, so another call finds at most one round ahead of each of its commits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from itertools import islice

MOVES_PER_ROUND = 128
"""This many take some tens of milliseconds."""
MOVERS_PER_ROUND = 16
"""Further movers wait for the next round, because each costs a log entry."""
ROUND_SECONDS_MAX = 0.2
"""After this, the next round begins anyway, so that a partition that can't commit does not stop the others."""

Done = Callable[[], None]
Mover = Callable[[int, Done], None]
"""Moves up to the given number of calls, and calls its second argument when that is applied."""


class MoveBudget:
    def __init__(self) -> None:
        self._waiting: dict[Mover, None] = {}
        self._moving: set[object] = set()  # A token for each mover of this round that is not done.
        self._next_round: asyncio.Handle | None = None

    def request(self, mover: Mover) -> None:
        """Call ``mover`` once, in a later iteration of the event loop."""
        self._waiting[mover] = None
        if self._next_round is None:
            self._next_round = asyncio.get_running_loop().call_soon(self._begin_round)

    def _begin_round(self) -> None:
        movers = {object(): mover for mover in islice(self._waiting, MOVERS_PER_ROUND)}
        self._moving = set(movers)
        loop = asyncio.get_running_loop()
        self._next_round = loop.call_later(ROUND_SECONDS_MAX, self._begin_round) if movers else None
        for token, mover in movers.items():
            del self._waiting[mover]
            mover(MOVES_PER_ROUND // len(movers), partial(self._done, token))

    def _done(self, token: object) -> None:
        if self._moving == {token}:
            assert self._next_round is not None
            self._next_round.cancel()
            self._next_round = asyncio.get_running_loop().call_soon(self._begin_round)
        self._moving.discard(token)
