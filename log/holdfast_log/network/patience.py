"""How much longer than usual a peer may be silent, because large values are moving through the cluster.

A node copies a value several times as it parses, applies and stores it, and can't be interrupted within one of those
steps. They take milliseconds on an idle machine, but with many values on a busy one they add up to more than an
election timeout. A new leader would only have to send the same values again. The nodes know when to expect this: such
values pass between them in `fragments`, and a node announces one that it gets from a client, an app or its disk.

A peer whose connection breaks is given no extra time, and without large values the timeouts are the usual ones.
"""

from __future__ import annotations

from collections.abc import Callable

BYTES_PER_SECOND = 30 * 1024 * 1024
"""Each of these adds a second."""
SECONDS_MAX = 3.0
HALF_LIFE_SECONDS = 3.0
"""Long enough for a value's way through an app and to the disk."""


class Patience:
    """The extra time that one node gives all its peers."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._seconds = 0.0  # At the time `_added_at`.
        self._added_at = 0.0

    def add(self, size: int) -> None:
        """Take account of a large value that this node or a peer has begun to process."""
        self._seconds = min(SECONDS_MAX, self.seconds + size / BYTES_PER_SECOND)
        self._added_at = self._now()

    @property
    def seconds(self) -> float:
        return self._seconds and self._seconds * 0.5 ** ((self._now() - self._added_at) / HALF_LIFE_SECONDS)
