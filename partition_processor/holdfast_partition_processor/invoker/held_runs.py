"""Holds back the Run command of a step for a moment, so that a short step is proposed together with its outcome.

An endpoint starts a step without waiting for its Run command to be stored, and nothing else depends on that command. To
the rest of the node, a held command is therefore one that the network has delayed. Only operators notice: the step
appears in the journal up to two intervals late.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from holdfast_partition_processor.invoker.attempt import Attempt, Received
from holdfast_partition_processor.model.command import StoredFrame


class HeldRuns:
    """Calls ``release`` for each attempt that still holds its command after one to two intervals."""

    def __init__(self, interval_seconds: float, release: Callable[[Attempt], None]) -> None:
        self._interval_seconds = interval_seconds
        self._release = release
        self._recent: list[tuple[Attempt, StoredFrame]] = []
        self._older: list[tuple[Attempt, StoredFrame]] = []
        self._timer: asyncio.TimerHandle | None = None

    def hold(self, attempt: Attempt, received: Received) -> bool:
        """Hold the Run command that is all there is to store of ``received``. Return False if it can't wait."""
        if received.acks or received.logged or attempt.trace is not None or not self._interval_seconds:
            return False  # A trace takes the step's start from the time of this command.
        attempt.held_run = run = received.stored[0]
        self._recent.append((attempt, run))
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
        for attempt, run in expired:
            if attempt.held_run is run:
                self._release(attempt)
