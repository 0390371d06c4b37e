"""Recent history per handler: how many invocations ended, how many failed, and how long they took.

Each node records the partitions that it led, and `merged` adds up the nodes. The history is in memory and bounded:
three rings of slots, each coarser than the previous one. Durations are counted in buckets that grow by 20%, so a
quantile is off by at most 10%.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from math import log

import msgspec

SLOTS = 60
RINGS = {15: 15, 60: 60, 360: 360}
"""The length of a slot in seconds, by the number of minutes that its ring covers."""
FINEST_SECONDS = min(RINGS.values())
HANDLERS_MAX = 200
_GROWTH = log(1.2)


class EndedCounts(msgspec.Struct, array_like=True):
    """The counts of one handler in one slot. ``took`` maps each duration bucket to its count."""

    completed: int = 0
    failed: int = 0
    took: dict[int, int] = {}
    cancelled: int = 0
    """How many of the failed ones were cancelled or killed."""

    def add(self, other: EndedCounts) -> None:
        self.completed += other.completed
        self.failed += other.failed
        self.cancelled += other.cancelled
        for number, count in other.took.items():
            self.took[number] = self.took.get(number, 0) + count

    def quantile_ms(self, share: float) -> int | None:
        """Return the duration below which this share of the invocations ended, or None if there are none."""
        left = share * self.completed
        for number in sorted(self.took):
            left -= self.took[number]
            if left <= 0:
                return round(1.2 ** (number - 0.5)) if number else 0
        return None


Slot = dict[str, EndedCounts]
"""The counts of one time slot, by "service/handler"."""
Slots = list[tuple[int, Slot]]


class Ring:
    """The latest slots of one resolution. ``slots`` holds the non-empty ones, each with its number since 1970."""

    def __init__(self, seconds: int) -> None:
        self.seconds = seconds
        self.slots: deque[tuple[int, Slot]] = deque()

    def add(self, at: int, ended: Mapping[tuple[str, str], EndedCounts]) -> None:
        number = at // self.seconds
        if not self.slots or self.slots[-1][0] < number:
            while self.slots and self.slots[0][0] <= number - SLOTS:
                self.slots.popleft()
            self.slots.append((number, {}))
        slot = self.slots[-1][1]
        for (service, handler), of_one in ended.items():
            name = f"{service}/{handler}"
            if name not in slot and len(slot) >= HANDLERS_MAX:
                name = "other"
            slot.setdefault(name, EndedCounts()).add(of_one)


class History:
    """Counts the invocations that ended on this node, for the charts of the web UI."""

    def __init__(self, clock: Callable[[], float] = time.time) -> None:
        self._clock = clock
        self._rings = {minutes: Ring(seconds) for minutes, seconds in RINGS.items()}
        self._latest: dict[tuple[str, str], EndedCounts] = {}  # not in the rings yet
        self._slot = 0
        self._totals = Counter[tuple[str, str]]()  # The invocations that were moved to the rings.

    def count(
        self, service: str, handler: str, took_ms: int, failed: bool, times: int = 1, cancelled: bool = False
    ) -> None:
        """Count ``times`` ended invocations. This is on the hot path, so the rings are updated only once per slot."""
        slot = int(self._clock()) // FINEST_SECONDS
        if slot != self._slot:
            self._move_to_rings()
            self._slot = slot
        ended = self._latest.get((service, handler))
        if ended is None:
            ended = self._latest[service, handler] = EndedCounts()
        ended.completed += times
        if failed:
            ended.failed += times
            ended.cancelled += times if cancelled else 0
        number = 1 + int(log(took_ms) / _GROWTH) if took_ms > 0 else 0
        ended.took[number] = ended.took.get(number, 0) + times

    def _move_to_rings(self) -> None:
        for ring in self._rings.values():
            if self._latest:
                ring.add(self._slot * FINEST_SECONDS, self._latest)
        self._totals.update({name: ended.completed for name, ended in self._latest.items()})
        self._latest = {}

    def totals(self) -> Counter[tuple[str, str]]:
        """Return how many invocations have ended since the node started, by service and handler."""
        return self._totals + Counter({name: ended.completed for name, ended in self._latest.items()})

    def slots(self, minutes: int) -> Slots:
        """Return the slots of one ring, for `merged`. The latest one goes on counting."""
        self._move_to_rings()
        return list(self._rings[minutes].slots)


class Point(msgspec.Struct):
    """The totals of one time slot, or, with ``at`` 0, of one handler over the whole period."""

    at: int  # ms since 1970
    completed: int
    failed: int
    p50: int | None
    p99: int | None
    cancelled: int = 0


def merged(
    minutes: int, rings: Iterable[Slots], now: float, includes: Callable[[str], bool] = lambda service: True
) -> tuple[int, list[Point], dict[str, Point]]:
    """Merge several nodes' rings. Return the interval in milliseconds, the points (oldest first) and each handler's
    total.
    """
    seconds = RINGS[minutes]
    last = int(now // seconds)
    first = last - SLOTS + 1
    points = [EndedCounts() for _ in range(SLOTS)]
    handlers: dict[str, EndedCounts] = {}
    for slots in rings:
        for number, slot in slots:
            if not first <= number <= last:
                continue
            for name, ended in slot.items():
                if includes(name.partition("/")[0]):
                    points[number - first].add(ended)
                    handlers.setdefault(name, EndedCounts()).add(ended)
    by_time = [_point((first + n) * seconds * 1_000, ended) for n, ended in enumerate(points)]
    busiest = sorted(handlers.items(), key=lambda item: -item[1].completed)
    return seconds * 1_000, by_time, {name: _point(0, ended) for name, ended in busiest}


def _point(at: int, ended: EndedCounts) -> Point:
    return Point(at, ended.completed, ended.failed, ended.quantile_ms(0.5), ended.quantile_ms(0.99), ended.cancelled)
