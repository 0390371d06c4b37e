"""Time as a handler sees it: known from its journal only, so that it is the same on replay; and as its node sees it.

A sleep is recorded as the time at which it ends, and the node compares that with its own clock. So it is the node's
time that we count from: it comes with each attempt, and what has passed since then our monotonic clock knows. What this
machine's own clock shows is of no interest.

The one recorded command that holds a time is Sleep. When one is issued, "now" is its wake-up time less its length; when
it is completed, at least its wake-up time is reached. Between those the handler's clock stands still: it is a lower
bound of the real one, counted from an origin of its own.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from holdfast._handler.journal.journal import Journal, Waiter
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import MessageType

NOW = "now"
_SLEEP = MessageType.SLEEP


SAMPLE_AGE_MS_MAX = 10_000
"""What a node says of its time may come late, when a handler holds this process up: of what it said within this time
the latest counts. It is no longer, as the node's clock may be put back."""


def wall_ms() -> int:
    return time.time_ns() // 1_000_000


def monotonic_ms() -> int:
    return time.monotonic_ns() // 1_000_000


class NodeClock:
    """The time of one node. One of an older release does not say it; then it has to be ours."""

    __slots__ = ("_monotonic_ms", "_offset_ms", "_sampled_ms", "_wall_ms")

    def __init__(self, wall_ms: Callable[[], int] = wall_ms, monotonic_ms: Callable[[], int] = monotonic_ms) -> None:
        self._wall_ms = wall_ms
        self._monotonic_ms = monotonic_ms
        self._offset_ms: int | None = None  # of the monotonic clock
        self._sampled_ms = 0

    def observe(self, node_time_ms: int) -> None:
        """0: it did not say."""
        if node_time_ms:
            now_ms = self._monotonic_ms()
            offset_ms = node_time_ms - now_ms
            if self._offset_ms is None or offset_ms >= self._offset_ms or now_ms - self._sampled_ms > SAMPLE_AGE_MS_MAX:
                self._offset_ms, self._sampled_ms = offset_ms, now_ms

    def now_ms(self) -> int:
        return self._wall_ms() if self._offset_ms is None else self._offset_ms + self._monotonic_ms()


class HandlerClock:
    """Timers and the time of one attempt. All times in milliseconds."""

    __slots__ = ("_journal", "_node", "_now_ms", "_origin_ms", "_read_at", "_time_ms")

    def __init__(self, journal: Journal, node: NodeClock) -> None:
        self._journal = journal
        self._node = node
        self._time_ms = 0  # on the handler's clock
        self._origin_ms: int | None = None  # real time at which the handler's clock was at 0
        self._now_ms = 0
        self._read_at = -1  # number of notifications seen when the time was last asked for

    def time_ms(self) -> int:
        return self._time_ms

    def sleep(self, length_ms: int, waiter: Waiter, name: str = "") -> int:
        """Complete ``waiter`` after ``length_ms``. Gives the real time at which that is due."""
        wake_up_ms = self._issue(self._node.now_ms() + length_ms, waiter, name)
        self._reached(wake_up_ms - length_ms)
        return wake_up_ms

    def sleep_until(self, at_ms: int, waiter: Waiter) -> None:
        """Complete ``waiter`` at that time. How long that takes is not known to the handler."""
        self._issue(at_ms, waiter, "")

    def slept(self, wake_up_ms: int) -> None:
        """A sleep until then was completed."""
        self._reached(wake_up_ms)

    def now_ms(self) -> int:
        """The real time, recorded; asked for again without a notification in between, the same time.

        Recorded as a sleep that is over when it begins: of all commands only Sleep holds a time that replay does not
        compare, and so hands back.
        """
        if self._read_at != self._journal.delivered:
            self._now_ms = self._issue(self._node.now_ms(), None, NOW)
            self._read_at = self._journal.delivered
            self._reached(self._now_ms)
        return self._now_ms

    def _issue(self, wake_up_ms: int, waiter: Waiter | None, name: str) -> int:
        journal = self._journal
        journal.check()
        number = journal.completion_id()
        message = pb.SleepCommandMessage(wake_up_time=wake_up_ms, result_completion_id=number, name=name)
        recorded = journal.command(_SLEEP, message, depth=3)
        if waiter is not None:
            journal.wait(number, waiter)
        return wake_up_ms if recorded is None else pb.SleepCommandMessage.FromString(recorded).wake_up_time

    def _reached(self, real_ms: int) -> None:
        if self._origin_ms is None:
            self._origin_ms = real_ms - self._time_ms
        self._time_ms = max(self._time_ms, real_ms - self._origin_ms)
