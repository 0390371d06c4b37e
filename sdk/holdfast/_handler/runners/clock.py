"""Two clocks: an estimate of the node's time, and the handler's deterministic time, derived from its journal.

A sleep is recorded as its wake-up time, which the node compares with its own clock. So deadlines are computed from the
node's time, which arrives with each attempt and is extrapolated with the monotonic clock. This machine's wall clock is
not used.

Sleep is the only recorded command from which the handler's clock can read a time. When one is issued, the time is its
wake-up time minus its length; when it completes, the time is at least its wake-up time. In between, the handler's clock
stands still: it is a lower bound of real time, counted from its own origin.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from math import inf

import msgspec

from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.waiter import Waiter
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.journal.journal_commands import CLOCK_READING

_SLEEP = MessageType.SLEEP

NEVER_MS = 253_402_128_000_000
"""The wake-up time of an infinite sleep: 30 December 9999, which every time zone can still show as a date."""
SLEEP_MS_MAX = 2**64 - 2**42
"""A longer timer of asyncio counts as infinite, because a wake-up time has 64 bits, and the present is below 2**42.
A lower limit would change existing journals, and one that depends on the time could differ on replay."""
SAMPLE_AGE_MS_MAX = 10_000
"""How long the least delayed sample of the node's time is preferred. Samples are delayed when a handler blocks this
process. The period is short because the node's clock may be set back.
"""


def monotonic_ms() -> int:
    return time.monotonic_ns() // 1_000_000


class NodeClock:
    """Estimates one node's time. Each attempt gives it a sample before it reads the time."""

    __slots__ = ("_monotonic_ms", "_offset_ms", "_sample", "_sampled_ms")

    def __init__(self, monotonic_ms: Callable[[], int]) -> None:
        self._monotonic_ms = monotonic_ms
        self._offset_ms = 0  # node time minus monotonic time
        self._sampled_ms = -inf
        self._sample = -1  # The latest one. The attempts of a batch repeat it, and the first is the least delayed.

    def observe(self, node_time_ms: int) -> None:
        """Record a sample of the node's time."""
        if node_time_ms != self._sample:
            self._sample, now_ms = node_time_ms, self._monotonic_ms()
            offset_ms = node_time_ms - now_ms
            if offset_ms >= self._offset_ms or now_ms - self._sampled_ms > SAMPLE_AGE_MS_MAX:
                self._offset_ms, self._sampled_ms = offset_ms, now_ms

    def now_ms(self) -> int:
        return self._offset_ms + self._monotonic_ms()


class HandlerClock(msgspec.Struct, eq=False):
    """Timers and the time of one attempt. All times in milliseconds."""

    _journal: Journal
    _node: NodeClock
    _time_ms: int = 0  # on the handler's clock
    _origin_ms: int | None = None  # real time at which the handler's clock was at 0
    _now_ms: int = 0
    _read_at: int = -1  # `Journal.delivered` at the last call of `now_ms`
    _due_ms: dict[int, int] | None = None  # the real time at which each timer is due, by completion id
    readings_ms: set[int] | None = None  # the results of `now_ms`

    @property
    def was_read(self) -> bool:
        """Whether the handler has read the real time."""
        return self._read_at >= 0

    def time_ms(self) -> int:
        return self._time_ms

    def is_due_within(self, completion_id: int, length_ms: int) -> bool:
        """Return whether this is the id of a timer that ends within ``length_ms``."""
        due_ms = None if self._due_ms is None else self._due_ms.get(completion_id)
        return due_ms is not None and due_ms <= self._node.now_ms() + length_ms

    def seconds_to_timeout(self) -> float:
        """Return the time until the first timeout that the handler has set, which may be infinite."""
        timers = self._journal.completions.timers.items()
        timeouts = (number for number, waiter in timers if getattr(waiter, "is_timeout", False))
        due_ms = min((self._due_ms[number] for number in timeouts), default=inf) if self._due_ms else inf
        return max(0, due_ms - self._node.now_ms()) / 1000

    def check_work(self) -> None:
        self._journal.cancellation.check_work()

    def sleep(self, length_ms: int, waiter: Waiter, name: str = "") -> int:
        """Complete ``waiter`` after ``length_ms``. Return the real time at which that is due."""
        wake_up_ms = self._issue(self._node.now_ms() + length_ms, waiter, name)
        self._reached(wake_up_ms - length_ms)
        return wake_up_ms

    def sleep_until(self, at_ms: int, waiter: Waiter) -> None:
        """Complete ``waiter`` at ``at_ms``. The length is not recorded, so the handler's clock does not advance."""
        self._issue(at_ms, waiter, "")

    def start_limit(self, length_ms: int, waiter: Waiter, name: str) -> None:
        """Like `sleep`, for a wait of the SDK's own, which does not advance the handler's clock."""
        self._issue(self._node.now_ms() + length_ms, waiter, name)

    def is_next_sleep(self, name: str, *, if_new: bool) -> bool:
        """Return whether the next recorded command is a sleep of this name, or ``if_new`` past the journal's end."""
        if (recorded := self._journal.peek()) is None:
            return if_new
        return recorded[0] == _SLEEP and pb.SleepCommandMessage.FromString(recorded[1]).name == name

    def slept(self, wake_up_ms: int) -> None:
        """Advance the handler's clock to the wake-up time of a completed sleep."""
        self._reached(wake_up_ms)

    def now_ms(self) -> int:
        """Record and return the real time. It does not change until the next notification is delivered.

        The time is recorded as a sleep that is already due, because replay does not compare a Sleep's time but returns
        the recorded one.
        """
        if self._read_at != self._journal.delivered:
            self._now_ms = self._issue(self._node.now_ms(), None, CLOCK_READING)
            self._read_at = self._journal.delivered
            self._reached(self._now_ms)
            if self.readings_ms is None:
                self.readings_ms = set()
            self.readings_ms.add(self._now_ms)
        return self._now_ms

    def _issue(self, wake_up_ms: int, waiter: Waiter | None, name: str) -> int:
        journal = self._journal
        journal.check()
        number = journal.completion_id()
        message = pb.SleepCommandMessage()  # Setting the fields is cheaper than passing them.
        message.wake_up_time, message.result_completion_id = wake_up_ms, number
        if name:
            message.name = name
        recorded = journal.command(_SLEEP, message, depth=3)
        if recorded is not None:
            wake_up_ms = pb.SleepCommandMessage.FromString(recorded).wake_up_time
        if waiter is not None:
            journal.completions.wait_for_timer(number, waiter)
            if self._due_ms is None:
                self._due_ms = {}
            self._due_ms[number] = wake_up_ms
        return wake_up_ms

    def _reached(self, real_ms: int) -> None:
        if self._origin_ms is None:
            self._origin_ms = real_ms - self._time_ms
        self._time_ms = max(self._time_ms, real_ms - self._origin_ms)
