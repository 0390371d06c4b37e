"""Keeps the threads that a test leaves behind from acting during the next test.

A step's thread outlives its run if the step has timed out, and it may then write to a global that the next test has
already reset. A folder uses this by importing `wait_for_busy_threads` into its conftest.py.
"""

from __future__ import annotations

import sys
import threading
import time
import traceback
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast._handler.steps.process.thread_call import ThreadCall

POLL_SECONDS = 0.002
POLLS_MAX = 1_000
"""Ends the wait for a thread that hangs for good. Polls are counted instead of seconds, so a stall counts as one."""
_TESTS = str(Path(__file__).parent)


def _is_busy(thread: threading.Thread) -> bool:
    """Return whether it runs a step or code of the tests. Joining would not do, since a pool keeps its idle threads."""
    innermost = sys._current_frames().get(thread.ident or 0)
    codes = () if innermost is None else (frame.f_code for frame, _ in traceback.walk_stack(innermost))
    return any(code is ThreadCall.run.__code__ or code.co_filename.startswith(_TESTS) for code in codes)


@pytest.fixture(autouse=True)
def wait_for_busy_threads() -> Iterator[None]:
    """Wait after the test's other fixtures have ended, which open the gates that its threads wait at."""
    earlier = set(threading.enumerate())
    yield
    for _ in range(POLLS_MAX):
        if not any(_is_busy(thread) for thread in threading.enumerate() if thread not in earlier):
            return
        time.sleep(POLL_SECONDS)
