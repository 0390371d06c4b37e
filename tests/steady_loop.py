"""An event loop whose clock leaves out the stalls of the machine.

On the real clock, a stall makes all short timers expire at once, before the work that was meant to come first. This
clock counts the time in which the loop waits, and hardly any of the time in which it works or is kept from running.
Unlike virtual time, it suits tests with real sockets and threads. A thread's own sleep is on the real clock, so it may
end before a shorter timer of the loop.

A folder uses it by importing `pytest_asyncio_loop_factories` into its conftest.py.
"""

from __future__ import annotations

import asyncio
import selectors
import time
from collections.abc import Callable, Mapping
from typing import Any

import pytest

WAIT_SECONDS_MAX = 0.002
"""Longer waits are divided, so that a stall during a wait counts for no more than this."""
WORK_SECONDS_MAX = 0.00002
"""What the callbacks of one iteration count for, so that timers also expire on a loop that never waits."""


class _Clock(selectors.DefaultSelector):
    def __init__(self) -> None:
        super().__init__()
        self.now = self._read_at = time.monotonic()

    def select(self, timeout: float | None = None) -> list[Any]:
        self._count(WORK_SECONDS_MAX)
        if timeout is None:  # No timer is set.
            return super().select()
        seconds = min(timeout, WAIT_SECONDS_MAX)
        events = super().select(seconds)
        self._count(seconds)
        return events

    def _count(self, seconds_max: float) -> None:
        before, self._read_at = self._read_at, time.monotonic()
        self.now += min(self._read_at - before, seconds_max)


class SteadyLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self.clock = _Clock()
        super().__init__(self.clock)

    def time(self) -> float:
        return self.clock.now


def clock_ms_of(loop: asyncio.AbstractEventLoop) -> Callable[[], int]:
    """Return the loop's clock in milliseconds, for code that otherwise reads the real one."""
    return lambda: int(loop.time() * 1000)


def stall(seconds: float) -> None:
    """Block the running loop, and let its clock show it."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, SteadyLoop)
    time.sleep(seconds)
    loop.clock.now += seconds


@pytest.hookimpl(optionalhook=True)
def pytest_asyncio_loop_factories(item: pytest.Item) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Slow tests keep the real clock, because they start processes whose timers run on it."""
    return {"real": asyncio.SelectorEventLoop} if item.get_closest_marker("slow") else {"steady": SteadyLoop}
