"""What an invocation emits while it runs: items for whoever reads them, stored beside its journal.

::

    offset   0   1   2   3   4   5     6     7   8   9
           | a   b | c | x   y   z | begin | x'  y' | d |        a step that had emitted x, y, z was run again
    index    0   1   2   3   4   5    3      3   4   5

Offsets name places: they only grow, so that a reader can go on behind the last one that it got. Indices count the items
that hold. When a step is run again, the rows of what it emitted are deleted, and a mark tells those who read them how
many of their items still hold.
"""

from __future__ import annotations

import msgspec

ITEM_BYTES_MAX = 1024 * 1024
STREAM_BYTES_MAX = 64 * 1024 * 1024
"""Of one invocation. The oldest items make room for new ones: what never ends may emit for ever."""
ITEM_OVERHEAD_BYTES = 32
"""Counted for each item, so that empty ones are limited too."""
BEGUN_MAX = 16
"""Steps whose first item is remembered. One that is run again is among the last, as the others have their results."""
FORGOTTEN = (0, 0)
"""In the place of those before."""
KEPT_MS = 24 * 3_600_000
"""After the end of the invocation, unless its handler says something else."""


class StreamState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """In the row of an invocation that has emitted something."""

    next: int = 0  # offset of what comes next
    index: int = 0  # items that hold
    of_handler: int = 0  # of them, how many its handler emitted itself since its input
    begun: tuple[tuple[int, int], ...] = ()  # steps that emitted something, and the offset of their first item
    bytes: int = 0
    settled: int = 0  # before this offset nothing is taken back any more
    kept_ms: int = KEPT_MS
    purged: bool = False


class EmittedItems(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Items that came together, stored under the offset of the last of them: so a scan from any offset on begins with
    those that hold it. Without values it is a mark, see the module."""

    index: int  # of the first item
    values: tuple[bytes, ...] = ()
    step: int = 0  # that emitted them; 0: the handler itself
    void: int = 0  # of a mark: what was sent from this offset on does not hold


class StreamPart(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Items that follow each other, as a reader gets them. Without any: of those that it has only the first ``index``
    still hold."""

    offset: int
    index: int
    values: tuple[bytes, ...] = ()


def size_of(values: tuple[bytes, ...]) -> int:
    return sum(map(len, values)) + ITEM_OVERHEAD_BYTES * len(values)
