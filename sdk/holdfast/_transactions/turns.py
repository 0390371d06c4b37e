"""Lets the calls of one function that keep losing serialization conflicts run one after another.

Of n transactions that change one row, only one commits, so retrying them all at once takes up to n² / 2 tries. No
back-off suits every n. Only this process takes turns, and correctness does not depend on them. `connecting`
uses the same queue.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator
from concurrent import futures
from contextlib import asynccontextmanager, suppress

WAIT_SECONDS_MAX = 30.0
"""After this time a call goes on without its turn, since an earlier call may hang."""


class Turns:
    """A queue for the tasks of any event loop, or for threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._last: futures.Future[None] | None = None  # It is done once the latest call has left.

    @asynccontextmanager
    async def turn(self, is_async: bool) -> AsyncGenerator[None]:
        own: futures.Future[None] = futures.Future()
        own.set_running_or_notify_cancel()  # The next call can't cancel it now.
        with self._lock:
            previous, self._last = self._last, own
        try:
            if previous is not None and is_async:
                with suppress(TimeoutError):
                    async with asyncio.timeout(WAIT_SECONDS_MAX):
                        await asyncio.wrap_future(previous)
            elif previous is not None:
                futures.wait([previous], WAIT_SECONDS_MAX)
            yield
        finally:
            own.set_result(None)
