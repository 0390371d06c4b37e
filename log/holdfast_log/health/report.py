"""What a node tells its peers about its disk."""

from __future__ import annotations

from enum import IntEnum

import msgspec


class DiskPart(IntEnum):
    """The work that a node's disk does. The values are positions in `DiskReport.waits_ms`."""

    LOG = 0
    SEGMENT = 1
    """The preparation of a segment, while the log waits for it."""
    TABLES = 2
    COORDINATION = 3


class DiskPhase(IntEnum):
    """A node's judgement of its own disk; `judge` has the transitions. The values are sent to peers."""

    HEALTHY = 0
    SUSPECT = 1
    """It looks worse than the others, but not for long yet, or it has not been measured."""
    SLOW = 2
    HUNG = 3
    RECOVERING = 4
    """It works again, and must keep doing so for a while before it is given leaderships."""


class DiskReport(msgspec.Struct, frozen=True):
    """The defaults stand for a peer that has reported nothing yet."""

    phase: DiskPhase = DiskPhase.HEALTHY
    sync_ms: int = 0
    """The mean duration of the log's latest syncs, rounded up; 0 if it is unknown."""
    waits_ms: tuple[int, ...] = (0,) * len(DiskPart)
    """For each `DiskPart`, the longest recent wait for one operation, which may still be in progress."""
