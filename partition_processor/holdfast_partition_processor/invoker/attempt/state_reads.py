"""Limits how much state of large objects is read for starting attempts in one loop iteration.

Reading an object with a thousand values takes milliseconds. Hundreds of them in one iteration would delay heartbeats
and all other clients for seconds, so further attempts start in later iterations, in order. Small objects never wait.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable

VALUE_BYTES = 512
"""The fixed cost of reading one value, expressed in bytes."""
SMALL_BYTES_MAX = 32 * VALUE_BYTES
ITERATION_BYTES_MAX = 1_000 * VALUE_BYTES
"""The budget of one partition in one loop iteration. The last object may exceed it."""


class StateReads:
    """One partition's budget for reading large states, and the attempts that wait for the next loop iteration."""

    def __init__(self) -> None:
        self.is_exhausted = False
        """Whether the budget of this loop iteration is used up."""
        self._loop = asyncio.get_running_loop()
        self._bytes = 0
        self._waiting: deque[Callable[[], None]] = deque()

    def count(self, values: int, size: int) -> None:
        """Charge the state of one object to the budget, unless it is small."""
        size += values * VALUE_BYTES
        if size > SMALL_BYTES_MAX:
            if not self._bytes:
                self._loop.call_soon(self._next_iteration)
            self._bytes += size
            self.is_exhausted = self._bytes >= ITERATION_BYTES_MAX

    def later(self, start: Callable[[], None]) -> None:
        """Call ``start`` in a later loop iteration that has budget left."""
        assert self.is_exhausted, "only an exhausted budget schedules the next iteration"
        self._waiting.append(start)

    def _next_iteration(self) -> None:
        self._bytes, self.is_exhausted = 0, False
        try:
            while self._waiting and not self.is_exhausted:
                self._waiting.popleft()()
        finally:
            if self._waiting and not self._bytes:  # A callback has raised.
                self._loop.call_soon(self._next_iteration)


def is_large(state: Iterable[tuple[bytes, bytes]]) -> bool:
    """Return whether the state exceeds `SMALL_BYTES_MAX`, reading no more than that."""
    size = 0
    for name, value in state:
        size += VALUE_BYTES + len(name) + len(value)
        if size > SMALL_BYTES_MAX:
            return True
    return False
