"""Divides the ids of a resume on `AUTO`, so that a check does not spend its time in the queue behind the others.

A job would pace the checks too. But it counts against a quota, and its one audit record has no room for all the ids.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

SIZE_MIN = 4
"""So few checks don't wait for each other."""
SIZE_MAX = 32
"""Bounds the queue if slow checks follow quick ones."""
QUICK_SECONDS = 1.0
STALLED_SECONDS = 12.0
"""A portion that takes this long lacks a worker or a leader. The rest follow at once, so that they share the wait."""
WAIT_SECONDS_MAX = STALLED_SECONDS + 1


def divide(ids: Sequence[str], clock: Callable[[], float], *, rest_max: int) -> Iterator[list[str]]:
    """Yield the portions. The caller waits for each, up to `WAIT_SECONDS_MAX`, before it takes the next."""
    start, size = 0, SIZE_MIN
    while start < len(ids):
        began = clock()
        yield list(ids[start : start + size])
        start, seconds = start + size, clock() - began
        if seconds >= STALLED_SECONDS:
            size = rest_max
        elif seconds < QUICK_SECONDS:
            size = min(2 * size, SIZE_MAX)
        else:
            size = SIZE_MIN
