"""The threads of an endpoint: a bounded pool for plain functions.

The pool wakes the event loop once for all jobs that finished since the last wake-up.
"""

from __future__ import annotations

import asyncio
import os
import sys
import traceback
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import copy_context
from queue import SimpleQueue
from threading import Lock, Thread
from typing import Any, NoReturn

from holdfast._handler.capacity.permit_waiters import PermitWaiters
from holdfast._sdk_logger import SdkLogger

STARVATION_WARNING_SECONDS = 3.0
"""If work is queued and no job ends for this long, a warning lists the running jobs. It repeats at doubling intervals.
"""
START_RETRY_SECONDS = 0.25
"""How long after the system has refused a thread the pool asks again. Nothing announces the end of such a shortage."""
REFUSAL_WARNING_SECONDS = 60.0
"""The shortest interval between two warnings of refused threads."""
HOLDERS_SHOWN_MAX = 5
HARD_LIMIT_ADVICE = "if this is a worker, its option replace_hung_after replaces a process that has such threads"

logger = SdkLogger()


class Job:
    """One claim on a thread of `WorkerThreads`, which alone changes it."""

    __slots__ = ("abandoned", "function", "has_ended", "on_end", "on_wanted", "since")

    def __init__(self, function: Callable[..., Any] | str, on_wanted: Callable[[], None] | None = None) -> None:
        self.function = function
        """Names the job in warnings."""
        self.since = 0.0
        """When it got its thread, on the loop's clock."""
        self.abandoned = False
        """Whether its result is no longer needed."""
        self.has_ended = False
        self.on_end: list[Callable[[], None]] = []
        """Callbacks that run on the event loop when the job has ended."""
        self.on_wanted = on_wanted
        """Called by `WorkerThreads.reclaim`, so that the job ends if it only waits."""

    def abandon(self) -> None:
        self.abandoned = True

    def end(self) -> None:
        self.has_ended = True
        while self.on_end:
            self.on_end.pop(0)()


def when_all_ended(jobs: Iterable[Job], callback: Callable[[], None]) -> Callable[[], None]:
    """Call ``callback`` once these running jobs have ended. Return a function that withdraws it."""
    running = set(jobs)
    if not running:
        callback()

    def ended() -> None:
        if running:  # The end of one job may end another, so the last call may have seen both.
            running.difference_update([job for job in running if job.has_ended])
            if not running:
                callback()

    def withdraw() -> None:
        for job in running:
            if not job.has_ended:
                job.on_end.remove(ended)

    for job in running:
        job.on_end.append(ended)
    return withdraw


Work = Callable[[Job], None]
"""Runs in a thread; must not raise."""


class WorkerThreads:
    """A thread pool that grows on demand up to ``threads_max``. All methods but `on_loop` are called on the loop.

    Jobs wait on the event loop, in order, and not in a queue that the threads read. So the loop decides what begins::

        reserve ──▶ waiting ──▶ holds a thread ── run ──▶ ended
                       └──────────────┴──── release ───────┘

    A job holds a thread only once that exists, so it also waits while the system refuses to start one.

    A running job may `step_aside` and `come_back`. Its thread does not count meanwhile; see `permit_waiters`.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, name: str, threads_max: int) -> None:
        self._loop = loop
        self._context = copy_context()  # `_drain` serves all jobs, so it must not get the variables of one of them.
        self._name = name
        self._threads_max = threads_max
        self._queue: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._threads = 0
        self._jobs: dict[Job, None] = {}  # those that hold a thread, the oldest first
        self._waiting: OrderedDict[Job, Callable[[Job], None]] = OrderedDict()  # with their `on_reserved`
        self._aside: dict[Job, PermitWaiters] = {}
        self._parts: dict[str, WorkerThreads] = {}
        self._finished: deque[Callable[[], None]] = deque()
        self._waking = False
        self._lock = Lock()
        self.ended = 0
        """The number of jobs that have ended."""
        self.held_seconds = 0.0
        self.is_reclaiming = False
        self._is_monitoring = False
        self._is_refused = False  # for `START_RETRY_SECONDS` after the system has refused a thread
        self._next_refusal_warning = 0.0  # on the loop's clock
        self.stuck = ""
        """A description of the running jobs while the pool is starved; otherwise empty."""

    @property
    def size(self) -> int:
        return self._threads_max

    @property
    def shortage(self) -> str:
        if self._is_refused:
            return f"the system refuses further threads for {self._name}"
        return self.stuck or f"all {self._threads_max} threads of {self._name} are in use"

    @property
    def waiting(self) -> int:
        """The number of jobs that wait for a thread."""
        return len(self._waiting)

    @property
    def free(self) -> int:
        """The number of threads that no job holds."""
        usable = self._threads - len(self._aside) if self._is_refused else self._threads_max
        return usable - len(self._jobs)

    def serves(self, loop: asyncio.AbstractEventLoop | None) -> bool:
        """Return whether the pool is open, and belongs to this loop. Any thread may ask."""
        return loop is self._loop and self._threads_max > 0

    def part(self, name: str, threads_min: int) -> WorkerThreads:
        """Return the part with this name, which has at least as many places of its own, and closes with the pool."""
        if name not in self._parts:
            size = max(self._threads_max, threads_min)
            self._parts[name] = self._context.copy().run(WorkerThreads, self._loop, f"{self._name}-{name}", size)
        return self._parts[name]

    def submit(self, job: Job, work: Work, done: Callable[[], None]) -> None:
        """Run ``work`` as soon as a thread is free, and then ``done`` on the event loop."""
        self.reserve(job, lambda _: self.run(job, work, done))

    def is_waiting(self, job: Job) -> bool:
        return job in self._waiting

    def is_aside(self, job: Job) -> bool:
        return job in self._aside

    def step_aside(self, job: Job, waiters: PermitWaiters) -> None:
        """Free the place of a job whose thread is blocked."""
        del self._jobs[job]
        self._aside[job] = waiters
        waiters.add(job)
        self._loop.call_soon(self._grant)

    def come_back(self, job: Job, on_back: Callable[[], None]) -> bool:
        """Call ``on_back`` soon after the job has a place again. Return whether it waits for one."""

        def reserved(_: Job) -> None:
            self._end_aside(job)
            self._loop.call_soon(on_back)

        return self.reserve(job, reserved)

    def _end_aside(self, job: Job) -> None:
        self._aside.pop(job).remove(job)
        if self._threads > self._threads_max + len(self._aside):
            self._threads -= 1
            self._queue.put(None)

    def reclaim(self) -> None:
        """Ask the jobs that hold a thread to give it up if they only wait."""
        self.is_reclaiming = True
        try:
            for job in list(self._jobs):
                if job.on_wanted is not None:
                    job.on_wanted()
        finally:
            self.is_reclaiming = False

    def reserve(self, job: Job, on_reserved: Callable[[Job], None]) -> bool:
        """Call ``on_reserved`` when the job holds a thread; `run` or `release` must follow. Return whether it waits."""
        if len(self._jobs) < self._threads_max and not self._waiting and self._has_thread_for(job):
            self._jobs[job] = None
            job.since = self._loop.time()
            on_reserved(job)
            return False
        self._waiting[job] = on_reserved
        if not self._is_monitoring:
            self._is_monitoring = True
            self._loop.call_later(
                STARVATION_WARNING_SECONDS, self._check_starvation, self.ended, STARVATION_WARNING_SECONDS
            )
        return True

    def release(self, job: Job) -> None:
        """End a job that was not run: it leaves the queue, or gives up its thread."""
        job.has_ended = True
        if self._waiting.pop(job, None) is None:
            del self._jobs[job]
            if self._waiting:  # Not at once: the caller may be about to release the next job too.
                self._loop.call_soon(self._grant)

    def run(self, job: Job, work: Work, done: Callable[[], None]) -> None:
        """Run ``work`` in the job's thread, and then ``done`` on the event loop."""

        def finish() -> None:
            if job in self._aside:
                self._end_aside(job)
            else:
                del self._jobs[job]
                self.ended += 1
                self.held_seconds += self._loop.time() - job.since
            try:
                job.end()
                done()
            finally:
                if self._waiting:
                    self._grant()

        def run() -> None:
            work(job)
            self.on_loop(finish)

        self._queue.put(run)

    def _has_thread_for(self, job: Job) -> bool:
        """Return whether a thread exists for this job, after trying to start one if needed."""
        if len(self._jobs) + len(self._aside) < self._threads or job in self._aside:
            return True
        if self._is_refused:
            return False
        try:
            Thread(target=self._serve, name=f"{self._name}-{self._threads + 1}", daemon=True).start()
        except (RuntimeError, MemoryError) as error:
            self._note_refusal(error)
            return False
        self._threads += 1
        return True

    def _note_refusal(self, error: Exception) -> None:
        self._is_refused = True
        self._loop.call_later(START_RETRY_SECONDS, self._end_refusal, context=self._context)
        if (now := self._loop.time()) >= self._next_refusal_warning:
            self._next_refusal_warning = now + REFUSAL_WARNING_SECONDS
            advice = "raise the limit on processes or memory, or serve with fewer threads"
            logger.warning("%s (%r), so work waits until it gets one: %s", self.shortage, error, advice)

    def _end_refusal(self) -> None:
        self._is_refused = False
        self._grant()

    def _grant(self) -> None:
        """Give the free threads to the jobs that have waited longest."""
        while self._waiting and len(self._jobs) < self._threads_max:
            job = next(iter(self._waiting))
            if not self._has_thread_for(job):
                # A job that comes back has its own thread, which may be the only one that the others can get.
                if not (returning := [each for each in self._aside if each in self._waiting]):
                    return
                job = returning[0]
            on_reserved = self._waiting.pop(job)
            self._jobs[job] = None
            job.since = self._loop.time()
            on_reserved(job)

    def on_loop(self, callback: Callable[[], None]) -> None:
        """Schedule ``callback`` on the event loop, from a worker thread."""
        with self._lock:
            self._finished.append(callback)
            wake = not self._waking
            self._waking = True
        if wake:
            self._wake()

    def close(self) -> None:
        """Stop the threads once they have finished their work. Jobs that still wait never run."""
        self._threads_max = 0
        for part in self._parts.values():
            part.close()
        for _ in range(self._threads):
            self._queue.put(None)

    def _wake(self) -> None:
        try:
            self._loop.call_soon_threadsafe(self._drain, context=self._context)
        except RuntimeError:
            pass  # The event loop is closed, so the results are not needed.

    def _drain(self) -> None:
        with self._lock:
            finished, self._finished = self._finished, deque()
            self._waking = False
        for callback in finished:
            try:
                callback()
            except Exception as error:  # noqa: BLE001 - the other callbacks must still run
                self._loop.call_exception_handler(
                    {"message": f"Exception in callback {callback!r}", "exception": error}
                )

    def _serve(self) -> None:
        while (work := self._queue.get()) is not None:
            work()
            del work  # Free the step's arguments now, rather than when the next job arrives.

    def _check_starvation(self, ended: int, seconds: float) -> None:
        """Warn if work is queued and no job has ended since the last check. A queue that moves is not a problem."""
        if not self._waiting or not self._jobs:
            self._is_monitoring, self.stuck = False, ""
            return
        if self.ended != ended:
            self.stuck, seconds = "", STARVATION_WARNING_SECONDS
        else:
            self.stuck = self._describe_holders()
            logger.warning(
                "%s, and none became free for %.0f s; %d more wait for one. A function that hangs keeps its thread, "
                "also when its step has timed out: set a timeout on its blocking calls, let loops in def steps check "
                "holdfast.step_cancelled(), or serve with more threads; %s",
                self.stuck,
                seconds,
                self.waiting,
                HARD_LIMIT_ADVICE,
            )
            seconds *= 2
        self._loop.call_later(seconds, self._check_starvation, self.ended, seconds)

    def _describe_holders(self) -> str:
        now, held = self._loop.time(), list(self._jobs)
        names = Counter(job.function if isinstance(job.function, str) else describe(job.function) for job in held)
        shown = ", ".join(f"{name} ({count})" for name, count in names.most_common(HOLDERS_SHOWN_MAX))
        abandoned_count = sum(job.abandoned for job in held)
        abandoned = f", {abandoned_count} of which are abandoned" if abandoned_count else ""
        return (
            f"all {len(held)} threads of {self._name} are held, the longest for {now - held[0].since:.0f} s, "
            f"by {shown}{abandoned}"
        )


def exit_forked_child(error: BaseException | None) -> NoReturn:
    """Exit a child process that a step has forked and that has returned, so that it does not become a second app.

    The exit code and output are those of an ordinary Python program that ends with ``error``.
    """
    code = error.code if isinstance(error, SystemExit) else error
    if isinstance(code, BaseException):
        traceback.print_exception(code)
    elif isinstance(code, str):
        sys.stderr.write(f"{code}\n")
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):
            stream.flush()
    os._exit(code & 0xFF if isinstance(code, int) else int(code is not None))


WRAPPERS_MAX = 16
"""Ends the search for a wrapped function in objects that have every attribute, such as mocks and RPC proxies."""


def describe(function: Any) -> str:
    """Return a readable name for a callable."""
    wrapped, depth = function, 0
    while hasattr(wrapped, "func"):  # functools.partial, and wrappers like it
        wrapped, depth = wrapped.func, depth + 1
        if depth > WRAPPERS_MAX:
            return type(function).__name__
    name: str = getattr(wrapped, "__name__", "") or type(wrapped).__name__
    return name
