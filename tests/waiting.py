"""Helpers that poll for a condition: `until` in an event loop, `eventually` outside of one."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import TypeVar

from benchmarks.harness.processes import Process

T = TypeVar("T")

SECONDS_MAX = 60.0
"""Default time limit. It is generous because only a failing test waits this long."""
POLL_SECONDS_MIN = 0.02
POLL_SECONDS_MAX = 0.2
"""`eventually` polls less often as it waits, because its requests take the CPU from the work that it waits for."""


async def until(holds: Callable[[], object], seconds: float = SECONDS_MAX) -> None:
    """Wait until ``holds`` returns a true value, or raise TimeoutError."""
    async with asyncio.timeout(seconds):
        while not holds():  # noqa: ASYNC110 - the condition has no event to wait for
            await asyncio.sleep(0.001)


def eventually(check: Callable[[], T], what: str, seconds: float = SECONDS_MAX, process: Process | None = None) -> T:
    """Return the first true result of ``check``.

    Fail with the description ``what`` when the time is up, and at once when ``process`` exits."""
    started = time.monotonic()
    deadline = started + seconds
    while True:
        is_last_check = time.monotonic() >= deadline  # read first, so that a stall is followed by one more check
        if result := check():
            return result
        if process is not None:
            process.check_alive()
        assert not is_last_check, f"not within {seconds:g} s: {what}"
        time.sleep(min(POLL_SECONDS_MIN + (time.monotonic() - started) / 10, POLL_SECONDS_MAX))
