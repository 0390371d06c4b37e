"""Limits the log records about a failure that one faulty sender can cause any number of times."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable

INTERVAL_MS = 60_000


class LogThrottle:
    """Allows one record for each kind of failure in `INTERVAL_MS`. The number of kinds must be bounded."""

    def __init__(self) -> None:
        self._logged_at_ms: dict[Hashable, int] = {}
        self._unlogged = Counter[Hashable]()

    def admit(self, kind: Hashable, now_ms: int) -> str | None:
        """Return None if this failure gets no record. Otherwise return the words for that record which count the
        failures left out before it; they are empty if there were none."""
        if kind in self._logged_at_ms and 0 <= now_ms - self._logged_at_ms[kind] < INTERVAL_MS:
            self._unlogged[kind] += 1
            return None
        self._logged_at_ms[kind] = now_ms
        others = self._unlogged.pop(kind, 0)
        return f" (as did {others} more since the last such message)" if others else ""
