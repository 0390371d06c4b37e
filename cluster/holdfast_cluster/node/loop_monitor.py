"""Watches a node's event loop from a thread. What holds it up for long, such as a disk that does not answer, is said in
the log, and the process still ends when it is asked to."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
import threading
import traceback

logger = logging.getLogger(__name__)

LOOK_SECONDS = 1.0
HELD_UP_LOOKS = 5
"""After so many in vain it is held up. They are counted by the thread: so a process that was stopped, or a machine that
slept, is no reason."""


def watch_loop(loop: asyncio.AbstractEventLoop, exit_code: int) -> None:
    """On the loop's thread. ``exit_code`` is for an end that its signal handlers can't bring about."""
    thread = threading.get_ident()
    threading.Thread(target=_watch, args=(loop, thread, exit_code), name="loop-watch", daemon=True).start()


def _watch(loop: asyncio.AbstractEventLoop, thread: int, exit_code: int) -> None:
    pause = threading.Event()  # never set
    while True:
        came_by, looks = threading.Event(), 0
        try:
            loop.call_soon_threadsafe(came_by.set)
        except RuntimeError:  # it is closed
            return
        while not came_by.wait(LOOK_SECONDS):
            looks += 1
            if looks == HELD_UP_LOOKS:
                where = _innermost(thread)
                logger.critical(
                    "the node has answered nobody for %g s: it is held up in %s", looks * LOOK_SECONDS, where
                )
            if looks >= HELD_UP_LOOKS and _asked_to_end():
                logger.critical(
                    "the node was asked to stop and is held up: it ends at once, what is on its disk counts"
                )
                os._exit(exit_code)
        if looks >= HELD_UP_LOOKS:
            logger.warning("the node goes on after %g s", looks * LOOK_SECONDS)
        pause.wait(LOOK_SECONDS)


def _innermost(thread: int) -> str:
    frame = sys._current_frames().get(thread)  # pyright: ignore[reportPrivateUsage]
    if frame is None:
        return "something unknown"
    last = traceback.extract_stack(frame, limit=1)[0]
    return f"{last.name} ({last.filename}:{last.lineno})"


def _asked_to_end() -> bool:
    """By a signal that nobody has taken: a thread that waits for its disk takes none."""
    take = getattr(signal, "sigtimedwait", None)  # not everywhere
    return take is not None and take((signal.SIGTERM, signal.SIGINT), 0) is not None
