"""State that is read for handlers that begin: of large objects only so much in one turn of the
event loop.

An object with a thousand values takes milliseconds. Hundreds of them in one turn would hold up heartbeats and all other
clients for seconds, so the rest begin in the next turns, in their order. Small objects never wait for that.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable

VALUE_BYTES = 512
"""To read one more value takes as long as so many more bytes."""
SMALL_BYTES_MAX = 32 * VALUE_BYTES
TURN_BYTES_MAX = 1_000 * VALUE_BYTES
"""Of one partition; the last object may exceed it."""


class StateReads:
    def __init__(self) -> None:
        self.is_crowded = False
        """Enough was read in this turn."""
        self._loop = asyncio.get_running_loop()
        self._bytes = 0
        self._waiting: deque[Callable[[], None]] = deque()

    def count(self, values: int, size: int) -> None:
        """The state of one object was read."""
        size += values * VALUE_BYTES
        if size > SMALL_BYTES_MAX:
            if not self._bytes:
                self._loop.call_soon(self._next_turn)
            self._bytes += size
            self.is_crowded = self._bytes >= TURN_BYTES_MAX

    def later(self, begin: Callable[[], None]) -> None:
        """Call that when there is room again."""
        assert self.is_crowded, "else nobody would"
        self._waiting.append(begin)

    def _next_turn(self) -> None:
        self._bytes, self.is_crowded = 0, False
        try:
            while self._waiting and not self.is_crowded:
                self._waiting.popleft()()
        finally:
            if self._waiting and not self._bytes:  # one has raised
                self._loop.call_soon(self._next_turn)


def is_large(state: Iterable[tuple[bytes, bytes]]) -> bool:
    """Reads no more than a small one has."""
    size = 0
    for name, value in state:
        size += VALUE_BYTES + len(name) + len(value)
        if size > SMALL_BYTES_MAX:
            return True
    return False
