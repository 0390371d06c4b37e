"""Decides whether a node knows enough of the other nodes' workers to conclude that none has an invocation's steps.

A node that has started or was cut off can become a leader before its links are up, since Raft has connections of its
own. It then waits for the roster of each node that it reaches in either way.

A node that has kept hearing from a majority waits for nobody, because each worker has sessions with all nodes that it
can reach. So a dead or flapping peer does not delay the others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

FIRST_ROSTER_SECONDS_MAX = 2.5
"""How long the first roster of a linked node may take. A node that stalls must not delay searches any longer."""


class RosterWait:
    """``reached`` returns the nodes that have a Raft connection with ``node``."""

    def __init__(
        self, node: str, reached: Callable[[], Iterable[str]], is_majority: Callable[[Iterable[str]], bool]
    ) -> None:
        self._reached = reached
        self._is_majority = is_majority
        self._loop = asyncio.get_running_loop()
        self._heard = {node}
        self._awaited: dict[str, asyncio.TimerHandle] = {}  # The linked nodes that have sent no roster yet.
        self._majority_since: float | None = None

    def is_pending(self) -> bool:
        if self._majority_since is not None and self._loop.time() - self._majority_since > FIRST_ROSTER_SECONDS_MAX:
            return False
        return bool(self._awaited) or not self._heard.issuperset(self._reached())

    def linked(self, node: str) -> None:
        self._awaited[node] = self._loop.call_later(FIRST_ROSTER_SECONDS_MAX, self.heard, node)

    def heard(self, node: str) -> None:
        self._stop_awaiting(node)
        self._heard.add(node)
        if self._majority_since is None and self._is_majority(self._heard):
            self._majority_since = self._loop.time()

    def unlinked(self, node: str) -> None:
        self._stop_awaiting(node)
        self._heard.discard(node)
        if not self._is_majority(self._heard):
            self._majority_since = None

    def _stop_awaiting(self, node: str) -> None:
        if (timer := self._awaited.pop(node, None)) is not None:
            timer.cancel()
