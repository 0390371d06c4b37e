"""Schedules the log's work, either on an event loop with disk threads or on a simulation's virtual time.

Everything in a node that waits, sleeps or blocks goes through its scheduler. The same node can therefore run on an
event loop, or deterministically on a single heap of virtual events without threads.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any, Protocol

Done = Callable[[Any, BaseException | None], None]
Submit = Callable[[Callable[[], Any], Done], None]
"""Runs a blocking job, then calls the second function on the loop's thread with the job's result or error."""


class Timer(Protocol):
    def cancel(self) -> None: ...


class Worker(Protocol):
    """Runs blocking jobs one at a time, in the order of submission."""

    def submit(self, job: Callable[[], Any], done: Done) -> None: ...
    def stop(self) -> None:
        """Finish the submitted jobs, then stop. Blocks."""


class Scheduler(Protocol):
    def now(self) -> float:
        """Return the time of a monotonic clock in seconds."""

    def call_soon(self, callback: Callable[[], object]) -> object: ...
    def call_later(self, seconds: float, callback: Callable[[], object]) -> Timer: ...
    def worker(self, name: str) -> Worker: ...


class DiskThread:
    """Runs jobs one after the other in a thread of its own and reports each to the event loop.

    A `ThreadPoolExecutor` would do, at the price of two futures per flush.
    """

    def __init__(self, name: str, report: Callable[..., object]) -> None:
        """``report(done, result, error)`` is called in the thread; usually the loop's call_soon_threadsafe."""
        self._report = report
        self._jobs: SimpleQueue[tuple[Callable[[], Any], Callable[[Any, BaseException | None], None]] | None]
        self._jobs = SimpleQueue()
        # A daemon thread, so that the process can exit even if the disk hangs.
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def submit(self, job: Callable[[], Any], done: Callable[[Any, BaseException | None], None]) -> None:
        self._jobs.put((job, done))

    def stop(self) -> None:
        """Finish the submitted jobs, then stop. Blocks."""
        self._jobs.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (task := self._jobs.get()) is not None:
            job, done = task
            result, error = None, None
            try:
                result = job()
            except BaseException as failure:  # noqa: BLE001 - passed to the callback on the loop's thread
                error = failure
            self._report(done, result, error)


class LoopScheduler:
    """Implements `Scheduler` on the event loop that is running when it is created."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.now = self._loop.time
        self.call_soon = self._loop.call_soon
        self.call_later = self._loop.call_later

    def worker(self, name: str) -> Worker:
        return DiskThread(name, self._loop.call_soon_threadsafe)
