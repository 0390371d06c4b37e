"""Frees the local variables that the traceback of a step's error keeps alive.

An error is often part of a reference cycle, because one of its frames refers to it. The cycle collector runs by the
number of objects and not by their size, so a few failed steps could hold gigabytes for hours.
"""

from __future__ import annotations

import gc
import sys
from contextlib import suppress
from traceback import walk_tb
from types import FrameType
from typing import cast


def clear_ended_frames(error: BaseException) -> None:
    """Clear the variables in the tracebacks of an error, its causes and its members. They can still be printed.

    Call this after the error has been reported, because error trackers read those variables."""
    pending: list[BaseException | None] = [error]
    seen: set[int] = set()
    while pending:
        if (each := pending.pop()) is None or id(each) in seen:
            continue
        seen.add(id(each))
        pending += each.__cause__, each.__context__
        for frame, _ in walk_tb(each.__traceback__):
            _clear_if_ended(frame)
        if isinstance(each, BaseExceptionGroup):
            pending += cast("BaseExceptionGroup[BaseException]", each).exceptions


def _clear_if_ended(frame: FrameType) -> None:
    """Unlike `traceback.clear_frames`, never close a waiting coroutine, such as a connection's reader that has caught
    the error and passed it to the step."""
    if sys.version_info >= (3, 13):
        with suppress(RuntimeError):  # The frame is running or suspended.
            frame.clear()
    elif gc.is_tracked(frame):  # These releases track a frame from the moment at which its function ends.
        frame.clear()
        _ = frame.f_locals  # This empties the copy of the variables that an error tracker has made.
