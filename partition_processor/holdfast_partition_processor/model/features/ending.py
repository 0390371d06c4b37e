"""Why an invocation has failed; see `machine.ending.detailed_status`."""

from __future__ import annotations

from enum import IntEnum


class Ending(IntEnum):
    """The numbers are stored, in rows and in the results of calls."""

    UNRECORDED = 0
    """It has not failed, or has done so before `ENDINGS_FORMAT`."""
    ERROR = 1
    CANCELLED = 2
    KILLED = 3
    CANCELLED_CALLEE = 4
    """An error that comes from a call, at any depth, which somebody has cancelled."""
    KILLED_CALLEE = 5

    @property
    def decision(self) -> Ending:
        """What a caller needs to know: the ending itself, unless no decision is behind it."""
        return Ending.UNRECORDED if self is Ending.ERROR else self
