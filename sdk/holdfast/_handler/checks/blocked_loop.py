"""Warns about code that blocks the event loop of its process, and says where it is."""

from __future__ import annotations

import asyncio
import sys
import time
import traceback
from threading import Event, Thread, get_ident
from types import FrameType

from holdfast._handler.diagnostics.location import innermost
from holdfast._sdk_logger import SdkLogger

logger = SdkLogger()

POLL_INTERVAL_SECONDS = 0.5
BLOCKED_POLLS = 4
"""An event loop that has not run during this many intervals is reported, once per incident."""


class BlockedLoopWatch:
    """A watchdog thread that logs where the event loop is blocked. Create it on that loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._loop_thread = get_ident()
        self._seen_at = time.monotonic()
        self._stopped = Event()
        self._timer = loop.call_soon(self._tick)
        self._thread = Thread(target=self._watch, name="holdfast-watch", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._stopped.set()
        self._timer.cancel()

    def _tick(self) -> None:
        self._seen_at = time.monotonic()
        self._timer = self._loop.call_later(POLL_INTERVAL_SECONDS, self._tick)

    def _watch(self) -> None:
        """Poll the loop's last tick from the watchdog thread. This takes the GIL only briefly, twice a second.

        It counts polls instead of seconds, because a pause of the whole process is not the loop's fault.
        """
        seen_at, polls = self._seen_at, 0
        while not self._stopped.wait(POLL_INTERVAL_SECONDS):
            if seen_at != self._seen_at:
                seen_at, polls = self._seen_at, 0
                continue
            polls += 1
            if polls != BLOCKED_POLLS:
                continue
            frame = sys._current_frames().get(self._loop_thread)  # pyright: ignore[reportPrivateUsage]
            if _is_in_debugger(frame):
                continue  # The warning would land in the middle of its prompt.
            logger.warning(
                "the event loop is blocked for %.1f s now, in %s: no other handler of this process runs meanwhile. "
                "Move slow or blocking code into a plain `def` function and call it through ctx.run, which uses a "
                "thread",
                time.monotonic() - seen_at,
                innermost(frame),
            )


def _is_in_debugger(frame: FrameType | None) -> bool:
    """Return whether a thread is stopped in pdb, or in another debugger that builds on `bdb`."""
    stack = () if frame is None else traceback.walk_stack(frame)
    return any(each.f_globals.get("__name__") == "bdb" for each, _ in stack)
