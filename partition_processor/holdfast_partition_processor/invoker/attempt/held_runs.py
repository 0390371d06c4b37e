"""Holds back the Run command of a step for a moment, so that a short step is proposed together with its outcome.

An endpoint starts a step without waiting for its Run command, or the state commands before it, to be stored. To the
rest of the node, held commands are therefore commands that the network has delayed: while a longer step runs, the step
and the state that was set before it become visible up to two intervals later.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from holdfast_partition_processor.invoker.attempt.attempt import Attempt
from holdfast_partition_processor.invoker.attempt.received import Received
from holdfast_proto.journal.journal_commands import Delay, commands_where

HELD_FRAMES_MAX = 16
HELD_BYTES_MAX = 16 * 1024
"""Held frames get no credit, so they must stay far below any window."""
_HOLDABLE = commands_where(lambda traits: traits.delay is Delay.IN_APP_AND_NODE)


class HeldRuns:
    """Calls ``release`` for each attempt that still holds its commands after one to two intervals."""

    def __init__(self, interval_seconds: float, release: Callable[[Attempt], None]) -> None:
        self._interval_seconds = interval_seconds
        self._release = release
        self._recent: list[tuple[Attempt, Received]] = []
        self._older: list[tuple[Attempt, Received]] = []
        self._timer: asyncio.TimerHandle | None = None

    def hold(self, attempt: Attempt, received: Received) -> bool:
        """Hold the frames of a flush that ends with a Run if they only lead up to it. Return whether they are held."""
        frames = received.stored
        if received.ended or len(frames) > HELD_FRAMES_MAX or received.size > HELD_BYTES_MAX:
            return False
        if received.acks or received.logged or attempt.trace is not None or not self._interval_seconds:
            return False  # A trace takes the step's start from the time of its command.
        for frame in frames:
            if frame.type not in _HOLDABLE:
                return False
        attempt.hold(received)
        self._recent.append((attempt, received))
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(self._interval_seconds, self._expire)
        return True

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _expire(self) -> None:
        expired, self._older, self._recent, self._timer = self._older, self._recent, [], None
        if self._older:
            self._timer = asyncio.get_running_loop().call_later(self._interval_seconds, self._expire)
        for attempt, received in expired:
            if attempt.held is received:
                self._release(attempt)
