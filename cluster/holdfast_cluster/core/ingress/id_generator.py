"""Generates unique invocation ids of 24 bytes, without a system call for each.

::

    | u64               | milliseconds u48 | count in the millisecond u16 | random u64 |
      partition key       so that later ids sort after earlier ones

The random bytes come from the operating system in bulk, so no id can be guessed from another. Consecutive calls may
share their partition key; see `partition_rotation`.
"""

from __future__ import annotations

import os
from collections.abc import Callable

RANDOM_BYTES = 8
UNIQUE = slice(8, 24)
"""The part of a generated id that is unique by itself."""
POOL_BYTES = 512 * RANDOM_BYTES


class IdGenerator:
    def __init__(self, clock_ms: Callable[[], int], random_bytes: Callable[[int], bytes] = os.urandom) -> None:
        self._clock_ms = clock_ms
        self._random_bytes = random_bytes
        self._pool = b""
        self._used = 0
        self._last = 0  # milliseconds and count as one number

    def __call__(self, partition_key: bytes = b"") -> bytes:
        """Return an id with this partition key, or with a random one."""
        # A clock that goes back, or more ids than fit into a millisecond, lets the time part run ahead of the clock.
        now = self._clock_ms() << 16
        self._last = now if now > self._last else self._last + 1
        return (partition_key or self._draw()) + self._last.to_bytes(8, "big") + self._draw()

    def _draw(self) -> bytes:
        start = self._used
        if start == len(self._pool):
            self._pool, start = self._random_bytes(POOL_BYTES), 0
        self._used = start + RANDOM_BYTES
        return self._pool[start : self._used]
