"""The step threads that ``async def`` steps await, as for an agent's ``def`` tool or for `Blob.aread`.

asyncio's default executor is no place for calls that may hang: it has few threads, and the process joins them at exit.

These calls don't take the places of ``def`` steps. Each purpose has its own part of the step pool, and so has each
level of nesting. With shared places, calls that wait for a step or for an inner call could occupy them all.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context, ContextVar, copy_context
from functools import partial
from threading import local
from types import BuiltinMethodType
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from holdfast._handler.attempt.invocation import CURRENT
from holdfast._handler.capacity.threads import Job, WorkerThreads
from holdfast_proto.system.asyncio_internals import has_custom_executor, running_loop

if TYPE_CHECKING:  # A client imports this module for its blobs, and needs no steps.
    from holdfast._handler.steps.process.abandoned_threads import AbandonedThreads

P = ParamSpec("P")
T = TypeVar("T")

ASYNCIO_THREADS = min(32, (os.cpu_count() or 1) + 4)
"""The size of asyncio's default executor, on whose parallelism programs rely."""
DEPTH_MAX = 16
"""Calls that are nested more deeply share their places, so that a recursion can't start threads without end."""

STEP_POOL: ContextVar[tuple[WorkerThreads, AbandonedThreads, str] | None] = ContextVar(
    "holdfast_step_pool", default=None
)
"""The threads of the process whose step runs in this context, and that step's name."""
_DEPTH: ContextVar[int] = ContextVar("holdfast_thread_depth", default=0)
"""The number of awaited threads that have led to this code, and may be waiting for it."""
_thread_state = local()
"""Holds the ``job`` that the current thread is running, or has run last."""


def is_call_abandoned() -> bool:
    """Return whether this thread runs a call that its step no longer awaits."""
    job: Job | None = getattr(_thread_state, "job", None)
    return job is not None and job.abandoned


class StepThreads(ThreadPoolExecutor):
    """An executor that runs the blocking calls of ``async def`` steps in the process's step threads::

        tools = StepThreads("tools")
        result = await tools.to_thread(search, query)

    A call that hangs there does not keep the process from exiting. Each ``purpose`` runs ``step_threads`` calls at
    once, or ``threads_min`` if that is more; the default is the size of asyncio's executor. Outside of a step's event
    loop, this is an ordinary executor with ``threads_min`` threads.
    """

    def __init__(self, purpose: str, threads_min: int | None = None) -> None:
        self._purpose = purpose
        self._threads_min = threads_min or ASYNCIO_THREADS
        super().__init__(self._threads_min, f"holdfast-{purpose}")

    @property
    def replaces_default(self) -> bool:
        """Whether to prefer this to the loop's default executor: in a step, unless the application has set its own."""
        return _step_pool() is not None and not has_custom_executor(asyncio.get_running_loop())

    async def to_thread(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Like ``asyncio.to_thread``, but with this executor where it `replaces_default`."""
        call = partial(copy_context().run, partial(function, *args, **kwargs))
        return await asyncio.get_running_loop().run_in_executor(self if self.replaces_default else None, call)

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedule a call, like any executor."""
        if (found := _step_pool()) is None:
            return super().submit(fn, *args, **kwargs)
        (pool, abandoned, step_name), (invocation, _, step), depth = found, CURRENT.get(), _DEPTH.get()
        assert invocation is not None, "a step is running"
        part = pool.part(f"{self._purpose}-{depth}" if depth else self._purpose, self._threads_min)
        job = Job(step_name)
        call = _Call[T](part, job, partial(abandoned.add_awaited, invocation, step, step_name))
        part.submit(job, partial(call.run, partial(fn, *args, **kwargs), min(depth + 1, DEPTH_MAX)), lambda: None)
        return call


def _step_pool() -> tuple[WorkerThreads, AbandonedThreads, str] | None:
    """A step's context also reaches event loops that the step runs itself, and tasks that outlive the pool."""
    found = STEP_POOL.get()
    return found if found is not None and found[0].serves(running_loop()) and CURRENT.get()[0] is not None else None


class _Call(Future[T]):
    """The future of one call. Cancelling it withdraws a call that waits, and abandons one that runs."""

    def __init__(self, pool: WorkerThreads, job: Job, on_abandoned: Callable[[Job], None]) -> None:
        super().__init__()
        self._pool = pool
        self._job = job
        self._on_abandoned = on_abandoned

    def run(self, function: Callable[[], T], depth: int, job: Job) -> None:
        if not self.set_running_or_notify_cancel():
            return
        _thread_state.job = job
        try:
            if (context := context_of_call(function)) is not None:
                context.run(_DEPTH.set, depth)
            self.set_result(function())
        except BaseException as error:  # noqa: BLE001 - the caller gets it
            self.set_exception(error)
            del self  # The traceback has this frame, and would form a cycle with the future.

    def cancel(self) -> bool:
        is_cancelled = super().cancel()
        if self._pool.serves(running_loop()):
            if self._pool.is_waiting(self._job):
                self._pool.release(self._job)
            elif self.running():
                self._job.abandon()
                self._on_abandoned(self._job)
        return is_cancelled


def context_of_call(function: Any) -> Context | None:
    """Return the context that a call will enter. Its caller has copied that before it has asked the executor."""
    if issubclass(type(function), partial):
        contexts = map(context_of_call, (function.func, *function.args[:1]))
        return next((each for each in contexts if each is not None), None)
    owner = function.__self__ if type(function) is BuiltinMethodType else None
    return owner if isinstance(owner, Context) else None
