"""Predicts when a volume will have too little space for new work.

A straight line through recent readings would raise false alarms. Three rules prevent that:

* Snapshots and other copies come and go, so each part of a trend is represented by its *highest* room.
* A burst or an import ends, so the rate is that of the part in which the room fell *least*.
* A young cluster, like any new load, grows for a day until its journals begin to expire. So only a trend that has
  outlasted that is extended by a whole day.
"""

from __future__ import annotations

from collections import deque
from itertools import pairwise
from typing import NamedTuple

SAMPLE_SECONDS = 10.0
MINUTE, HOUR = 60, 3_600


class Trend(NamedTuple):
    part_seconds: int
    parts: int
    reach_seconds: int  # how far ahead it may predict


TRENDS = (
    Trend(part_seconds=100, parts=6, reach_seconds=40 * MINUTE),
    Trend(part_seconds=5 * MINUTE, parts=6, reach_seconds=2 * HOUR),
    Trend(part_seconds=20 * MINUTE, parts=6, reach_seconds=6 * HOUR),
    Trend(part_seconds=4 * HOUR, parts=8, reach_seconds=24 * HOUR),
    Trend(part_seconds=24 * HOUR, parts=3, reach_seconds=24 * HOUR),  # for growth that pauses each night
)
WITHDRAWAL_FACTOR = 1.25
"""A forecast is withdrawn only this far beyond its reach, so that one near the limit does not come and go."""


class SpaceForecast:
    """The recent history of one volume's room above its threshold."""

    def __init__(self) -> None:
        self.seconds_left: float | None = None
        """The time until the room is used up, if a trend predicts that."""
        self.part_samples = 0
        """The number of readings in each part of that trend."""
        longest_seconds = max(trend.parts * trend.part_seconds for trend in TRENDS)
        self._rooms: deque[int] = deque(maxlen=int(longest_seconds / SAMPLE_SECONDS))

    def add(self, room_bytes: int) -> None:
        """Add a reading. Call this every SAMPLE_SECONDS."""
        self._rooms.append(room_bytes)
        rooms, factor = list(self._rooms), 1 if self.seconds_left is None else WITHDRAWAL_FACTOR
        predicted = [
            (left, int(trend.part_seconds / SAMPLE_SECONDS))
            for trend in TRENDS
            if (left := _seconds_left(rooms, trend)) is not None and left <= factor * trend.reach_seconds
        ]
        self.seconds_left, self.part_samples = min(predicted) if predicted else (None, 0)


def _seconds_left(rooms: list[int], trend: Trend) -> float | None:
    """Extend the latest trend of this length. Return None unless the room has fallen throughout it."""
    length = int(trend.part_seconds / SAMPLE_SECONDS)
    start = len(rooms) - trend.parts * length
    if start < 0:
        return None
    highest = [max(rooms[at : at + length]) for at in range(start, len(rooms), length)]
    fall = min(earlier - later for earlier, later in pairwise(highest))
    if fall <= 0:
        return None
    room = max(rooms[-max(1, length // trend.parts) :])
    return max(0, room) / fall * trend.part_seconds
