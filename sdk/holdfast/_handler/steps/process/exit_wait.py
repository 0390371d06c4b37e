"""Lets the calls in `awaited_threads` finish before the process exits, as asyncio's executor does, but not for ever."""

from __future__ import annotations

import asyncio
import atexit
import os
from concurrent.futures import Future, wait
from time import monotonic
from typing import Any

from holdfast._sdk_logger import SdkLogger

logger = SdkLogger()

SHUTDOWN_SECONDS = 30.0
"""The default of ``shutdown_deadline``. It also applies to apps that have no such option."""
POLL_SECONDS = 0.02


class ExitWait:
    def __init__(self) -> None:
        self.calls: set[Future[Any]] = set()
        """Those that run. Each adds and removes itself, in its thread."""
        self._deadline: float | None = None

    def limit(self, seconds: float) -> None:
        """Call this when a shutdown begins."""
        self._deadline = monotonic() + seconds

    async def wait_on_loop(self) -> None:
        """Call this after `limit`, and before the program goes on to close what the calls may use."""
        while self.calls and monotonic() < (self._deadline or 0):  # noqa: ASYNC110 - they end in other threads
            await asyncio.sleep(POLL_SECONDS)

    def wait(self) -> None:
        """Wait at the exit, for a program that runs its own event loop."""
        seconds = SHUTDOWN_SECONDS if self._deadline is None else max(0.0, self._deadline - monotonic())
        if unfinished := wait(self.calls.copy(), seconds).not_done:
            logger.warning("the shutdown deadline cuts off %d calls that still run in step threads", len(unfinished))


EXIT_WAIT = ExitWait()
atexit.register(EXIT_WAIT.wait)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=EXIT_WAIT.calls.clear)
