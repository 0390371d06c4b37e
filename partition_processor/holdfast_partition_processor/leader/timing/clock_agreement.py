"""Sets a node's clock by the clocks of the other machines, so that a majority overrules a wrong wall clock.

A node starts with the time of its wall clock, which may be wrong. Its time is *confirmed* when it has taken it from a
node whose time is confirmed or, after a full stop, from the wall clocks of most machines.

* Until then, the node takes the median of the wall clocks that it knows. Of two clocks it takes the earlier one,
  because a late timer does less harm than an early one. It leaves out a clock that is behind the stored entries.
* A confirmed clock slews towards the median of the wall clocks. With an even number of clocks it may stay anywhere
  between the middle two, so a single clock never pulls it.
* A confirmed clock is set again only if most confirmed clocks contradict it, as after a virtual machine was frozen.

Clocks are compared by their *offsets* from this node's monotonic clock, which stay valid as time passes.

If only two nodes start after a full stop and their clocks disagree, both report ``clock_skew``. After three seconds
they use the earlier clock, unless that is behind their stored data. The third node may later show that this clock was
slow. The time then jumps forward, and timers that were set meanwhile end early by up to that difference.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from statistics import median_high, median_low

import msgspec

from holdfast_partition_processor.leader.timing.clock import SLACK_MS, SteadyClock, clamp

SKEW_MS_MAX = 1_000
"""Clocks that differ by at most this much agree. NTP keeps them far closer."""
ROUNDING_MS = 2
"""Both nodes of a comparison round their times down to milliseconds."""


class ClockReport(msgspec.Struct, frozen=True):
    """What a node tells other nodes about its clocks, in milliseconds since 1970."""

    wall_ms: int
    confirmed_ms: int | None = None


class PeerClock(msgspec.Struct, frozen=True):
    """A `ClockReport` as offsets."""

    wall_ms: float
    confirmed_ms: float | None


class ClockAgreement:
    """Decides a node's time from its peers' reports. Nothing else sets or steers the clock."""

    def __init__(self, clock: SteadyClock) -> None:
        self.is_confirmed = False
        self._clock = clock
        self._peers: Mapping[str, PeerClock] = {}
        self._earliest_ms = -inf  # A clock with a lower offset is behind the stored entries.
        self._machines = 1
        self._compared_wall_ms = clock.wall_offset_ms  # The wall clock's offset when the peers were read.

    def report(self) -> ClockReport:
        return ClockReport(self._clock.wall_ms(), self._clock() if self.is_confirmed else None)

    def measure(self, report: ClockReport, asked_ms: float) -> PeerClock:
        """Convert a report that has just arrived, and that was requested at ``asked_ms`` on the monotonic clock.

        The peer read its clocks at some moment in between. The moment that fits this node's clocks best is assumed, so
        a slow response never looks like skew.
        """
        clock, answered_ms = self._clock, self._clock.elapsed_ms()

        def offset(time_ms: int, own_ms: float) -> float:
            return clamp(own_ms, time_ms - answered_ms - ROUNDING_MS, time_ms - asked_ms + ROUNDING_MS)

        confirmed_ms = None if report.confirmed_ms is None else offset(report.confirmed_ms, clock.offset_ms)
        return PeerClock(offset(report.wall_ms, clock.wall_offset_ms), confirmed_ms)

    def update(self, peers: Mapping[str, PeerClock], *, machines: int, logged_ms: int) -> None:
        """Set and steer the clock.

        ``peers`` has one clock for each other machine that responds. ``machines`` is the size of the whole cluster, and
        ``logged_ms`` the latest timestamp of the entries that this node has applied.
        """
        clock, self._peers = self._clock, dict(peers)
        self._machines, self._compared_wall_ms = machines, clock.wall_offset_ms
        if machines == 1:
            self.is_confirmed = True
            clock.steer(None)
            return
        self._earliest_ms = max(self._earliest_ms, logged_ms - SKEW_MS_MAX - clock.elapsed_ms())
        walls = [clock.wall_offset_ms, *(each.wall_ms for each in peers.values())]
        confirmed = [each.confirmed_ms for each in peers.values() if each.confirmed_ms is not None]
        if self.is_confirmed:
            self._set(clamp(clock.offset_ms, *_middle([clock.offset_ms, *confirmed])), SKEW_MS_MAX)
        elif confirmed:
            self._set(clamp(median_low(walls), *_middle(confirmed)), SLACK_MS)
            self.is_confirmed = True
        elif _is_conclusive(walls, machines):
            self._set(median_low(walls), SLACK_MS)
            self.is_confirmed = True
        elif peers:
            self._set(median_low([each for each in walls if each >= self._earliest_ms] or walls), SLACK_MS)
        clock.steer(_middle(walls if peers else [clock.offset_ms]))

    def _set(self, offset_ms: float, tolerance_ms: int) -> None:
        if abs(offset_ms - self._clock.offset_ms) > tolerance_ms:
            self._clock.step_to(offset_ms)

    def skews_ms(self) -> dict[str | None, int]:
        """Return how far the wall clock is ahead of each clock that it disagrees with.

        That is the confirmed time, whose key is None, or else the wall clocks of the peers.
        """
        others: dict[str | None, float] = {name: each.wall_ms for name, each in self._peers.items()}
        if self.is_confirmed and others:
            others = {None: self._clock.offset_ms}
        own_ms = self._compared_wall_ms
        return {name: round(own_ms - each) for name, each in others.items() if abs(own_ms - each) > SKEW_MS_MAX}

    def trusted_wall_ms(self) -> float | None:
        """Return the wall clock's time if most machines agree with it, as a single machine does with itself.

        A jump counts only once the peers were read again, since they may or may not have jumped too.
        """
        if self._machines == 1:
            return self._clock.wall_ms()
        agreeing = 1 + sum(abs(each.wall_ms - self._compared_wall_ms) <= SKEW_MS_MAX for each in self._peers.values())
        return self._clock.elapsed_ms() + self._compared_wall_ms if 2 * agreeing > self._machines else None


def _middle(offsets: Sequence[float]) -> tuple[float, float]:
    return median_low(offsets), median_high(offsets)


def _is_conclusive(walls: Sequence[float], machines: int) -> bool:
    """Return whether most machines agree with the median, or else all of at least three machines are known."""
    median_ms = median_low(walls)
    agreeing = sum(abs(each - median_ms) <= SKEW_MS_MAX for each in walls)
    return 2 * agreeing > machines or len(walls) == machines >= 3
