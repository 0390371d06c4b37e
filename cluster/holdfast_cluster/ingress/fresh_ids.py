"""Fresh invocation ids: 24 bytes that no other node gives out, without a system call each.

::

    | random u64        | milliseconds u48 | count in the millisecond u16 | random u64 |
      partition key       so that later ids sort behind earlier ones

The random bytes come from the operating system, many at a time; nobody can guess one id from another.
"""

from __future__ import annotations

import os
from collections.abc import Callable

RANDOM_BYTES = 16
UNIQUE = slice(8, 24)
"""The part of a fresh id that no other has."""
POOL_BYTES = 256 * RANDOM_BYTES


class FreshIds:
    def __init__(self, clock_ms: Callable[[], int], random_bytes: Callable[[int], bytes] = os.urandom) -> None:
        self._clock_ms = clock_ms
        self._random_bytes = random_bytes
        self._pool = b""
        self._used = 0
        self._last = 0  # milliseconds and count as one number

    def __call__(self) -> bytes:
        drawn = self._draw(RANDOM_BYTES)
        # A clock that goes back, or more ids than fit into a millisecond, lets the time part run ahead of the clock.
        self._last = max(self._last + 1, self._clock_ms() << 16)
        return drawn[:8] + self._last.to_bytes(8, "big") + drawn[8:]

    def _draw(self, size: int) -> bytes:
        start, end = self._used, self._used + size
        if end > len(self._pool):
            self._pool, start, end = self._random_bytes(max(POOL_BYTES, size)), 0, size
        self._used = end
        return self._pool[start:end]
