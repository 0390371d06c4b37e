"""Whether an endpoint answers, since when, and if not, why: for those who have to look after it."""

from __future__ import annotations

import time


class EndpointHealth:
    """As far as this node knows: it learns it when it connects."""

    __slots__ = ("failure", "since_ms", "up")

    def __init__(self) -> None:
        self.up: bool | None = None
        """None: nobody has tried since the start, or since a session was lost."""
        self.since_ms = 0
        self.failure = ""

    def reached(self) -> None:
        if self.up is not True:
            self.up, self.since_ms, self.failure = True, _now_ms(), ""

    def lost(self) -> None:
        """Its last session broke. It may have ended, or only have restarted."""
        self.up, self.since_ms = None, _now_ms()

    def unreachable(self, why: str) -> None:
        if self.up is not False:
            self.up, self.since_ms = False, self.since_ms if self.up is None and self.since_ms else _now_ms()
        self.failure = why


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
