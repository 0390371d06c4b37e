"""The clocks for durable timers.

Sleeps, delays and back-offs are stored as the time at which they end. To last as long as requested, they need a clock
that advances evenly even if the wall clock jumps::

    wall clock      ──────────┐ an hour ahead ┌──────────        NTP, an operator, a machine that wakes up
                              └───────────────┘
    SteadyClock     ─────────────────────────────────────        per node; advances with the monotonic clock
    PartitionClock  ────────────────┼────────────────────        continues under a new leader, or after a restart
                                 leader dies

Both slew gradually towards the wall clock, because users give absolute times in terms of it. In a cluster,
`clock_agreement` sets the node's clock when it starts, and steers it by the wall clocks of all machines.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

SYNC_INTERVAL_MS = 10
"""The shortest interval between two comparisons of a node's clock with the wall clock."""
SLEW_DIVISOR = 100
"""Clocks are corrected by at most one part in this many. A duration that is off by 1% is harmless."""
AGREEMENTS = 5
AGREEMENT_MS = 1_000
SLACK_MS = 100
"""A follower counts as live when the log's time has advanced like its own `AGREEMENTS` times, at least `AGREEMENT_MS`
apart and to within `SLACK_MS`.
"""


def _toward_zero(value: float, most: float) -> float:
    """Move ``value`` toward zero by at most ``most``."""
    return max(0.0, value - most) if value > 0 else min(0.0, value + most)


def clamp(value: float, low: float, high: float) -> float:
    return max(low, min(value, high))


class ClockCheck(Protocol):
    """The comparison of a node's clock with the other nodes' clocks, as a partition sees it."""

    @property
    def stepped_ms(self) -> float:
        """See `SteadyClock.stepped_ms`."""

    def when_checked(self, done: Callable[[], None]) -> None:
        """Call ``done`` once a leader may use the node's clock: immediately, or within a few seconds."""


class NoClockCheck:
    """The `ClockCheck` of a node that has no other clock to compare with."""

    stepped_ms = 0.0

    def when_checked(self, done: Callable[[], None]) -> None:
        done()


class SteadyClock:
    """A node's clock, in milliseconds since 1970. It starts at the wall clock's time, and jumps only in `step_to`."""

    __slots__ = ("_last_ms", "_offset_ms", "_target_ms", "elapsed_ms", "stepped_ms", "wall_ms")

    def __init__(self, wall_ms: Callable[[], int], elapsed_ms: Callable[[], float]) -> None:
        """``elapsed_ms`` is a monotonic clock with any origin."""
        self.wall_ms = wall_ms
        self.elapsed_ms = elapsed_ms
        self.stepped_ms = 0.0
        """The sum of all jumps."""
        self._target_ms: tuple[float, float] | None = None
        self._last_ms = elapsed_ms()
        self._offset_ms = wall_ms() - self._last_ms

    @property
    def offset_ms(self) -> float:
        """The offset of this clock from ``elapsed_ms``."""
        return self._offset_ms

    @property
    def wall_offset_ms(self) -> float:
        """The offset of the wall clock from ``elapsed_ms``."""
        return self.wall_ms() - self.elapsed_ms()

    def step_to(self, offset_ms: float) -> None:
        self.stepped_ms += offset_ms - self._offset_ms
        self._offset_ms, self._last_ms = offset_ms, self.elapsed_ms()

    def steer(self, target_ms: tuple[float, float] | None) -> None:
        """Slew into this range of offsets from now on, or with None towards the wall clock."""
        self()  # The time until now counts towards the previous target.
        self._target_ms = target_ms

    def __call__(self) -> int:
        elapsed = self.elapsed_ms()
        since = elapsed - self._last_ms
        if since >= SYNC_INTERVAL_MS:
            self._last_ms = elapsed
            target = self.wall_ms() - elapsed if self._target_ms is None else clamp(self._offset_ms, *self._target_ms)
            wrong = self._offset_ms - target
            self._offset_ms += _toward_zero(wrong, since / SLEW_DIVISOR) - wrong
        return int(elapsed + self._offset_ms)


class PartitionClock:
    """A replica's clock. It follows the timestamps in the log while another node leads, and continues from them as
    leader.

    An entry carries the leader's time at its proposal. It arrives later: slightly while both are connected, and by
    hours while a restarted node catches up. So the entry that is furthest ahead of the node's clock sets the offset. A
    negative offset is used only if the replica was live, that is, if the log's time was seen to pass as fast as its
    own.

    When the node's clock is set forward, this clock catches up. When it is set back, this clock continues.
    """

    __slots__ = (
        "_agreed",
        "_check",
        "_first",
        "_is_live",
        "_last_ms",
        "_node_ms",
        "_offset_ms",
        "_since_ms",
        "_stepped_ms",
    )

    def __init__(self, node_ms: Callable[[], int], check: ClockCheck | None = None) -> None:
        self._check = check or NoClockCheck()
        self._stepped_ms = self._check.stepped_ms  # The jumps of the node's clock that the offset accounts for.
        self._node_ms = node_ms
        self._offset_ms: float | None = None  # The largest offset from the node's clock; None before any entry.
        self._first = 0  # The offset at the start of the current series of agreements.
        self._since_ms = 0
        self._agreed = 0
        self._is_live = False
        self._last_ms = 0  # The node's time up to which the offset has slewed.

    @property
    def is_live(self) -> bool:
        """Whether the offset is established, so that it does no harm to observe further entries late."""
        return self._is_live

    def _read_node(self) -> int:
        """Return the node's time, after adjusting the offset if that clock has been set."""
        now = self._node_ms()
        if step_ms := self._check.stepped_ms - self._stepped_ms:
            self._stepped_ms, self._last_ms, self._since_ms = self._check.stepped_ms, now, 0
            if self._offset_ms is not None:
                self._offset_ms -= step_ms
                if self._is_live:
                    self._offset_ms = max(0.0, self._offset_ms)
        return now

    def observe(self, time_ms: int) -> None:
        """Take account of the timestamp of an entry that another leader, or an earlier process, proposed."""
        now = self._read_node()
        ahead = time_ms - now
        if self._offset_ms is None or ahead > self._offset_ms:
            self._offset_ms, self._last_ms = ahead, now
        if self._is_live:
            return
        if not self._since_ms or ahead > self._first + SLACK_MS:
            self._first, self._since_ms, self._agreed = ahead, now, 0  # Old entries are being replayed.
        elif ahead >= self._first - SLACK_MS and now - self._since_ms >= AGREEMENT_MS:
            self._since_ms, self._agreed = now, self._agreed + 1
            self._is_live = self._agreed == AGREEMENTS

    def lead(self, alone: bool) -> None:
        """Fix the offset for leading. If the replica is ``alone``, no other node can have led just before."""
        self._last_ms = self._read_node()
        if self._offset_ms is None or (self._offset_ms < 0 and (alone or not self._is_live)):
            self._offset_ms = 0.0
        self._is_live = True  # From here on, the log's timestamps come from this clock.

    def __call__(self) -> int:
        now = self._node_ms() if self._check.stepped_ms == self._stepped_ms else self._read_node()
        if self._offset_ms and self._is_live:
            self._offset_ms = _toward_zero(self._offset_ms, (now - self._last_ms) / SLEW_DIVISOR)
            self._last_ms = now
            return int(now + self._offset_ms)
        return now
