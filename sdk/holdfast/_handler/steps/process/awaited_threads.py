"""The threads that ``async def`` steps await, as with ``asyncio.to_thread``, an agent's ``def`` tool or `Blob.aread`.

Cancelling such a wait does not stop the thread, which then counts as its step's; see `abandoned_threads`. To learn of
these calls, the loop's ``run_in_executor`` is wrapped. Replacing its default executor would conflict with that of the
application. Calls outside of steps behave as before.

asyncio's default executor is no place for calls that may hang: it has few threads, and the process joins them at exit.
So a step's calls use the step pool instead, unless the application has set a default executor of its own.

These calls don't take the places of ``def`` steps. Each purpose has its own part of the step pool, and so has each
level of nesting. With shared places, calls that wait for a step or for an inner call could occupy them all.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from functools import partial
from threading import current_thread, local
from types import BuiltinMethodType
from typing import Any, ParamSpec, Protocol, TypeVar
from weakref import WeakSet

from holdfast._handler.attempt.invocation import CURRENT, Invocation
from holdfast._handler.capacity.threads import Job, WorkerThreads
from holdfast._handler.diagnostics.location import is_called_by_user
from holdfast._handler.runners.cleanup_code import waiting_frames
from holdfast._handler.runners.control_flow import is_last_await
from holdfast._handler.steps.process.function_calls import FUNCTION_CALLS, FunctionCalls
from holdfast_proto.system.asyncio_internals import awaited_future, custom_executor, running_loop

P = ParamSpec("P")
T = TypeVar("T")

ASYNCIO_THREADS = min(32, (os.cpu_count() or 1) + 4)
"""The size of asyncio's default executor, on whose parallelism programs rely."""
DEPTH_MAX = 16
"""Calls that are nested more deeply share their places, so that a recursion can't start threads without end."""

_IS_WRAPPED = "_holdfast_follows_executor_calls"


class _Executor(Protocol):
    """The part of `StepExecutor` that these calls need."""

    loop: asyncio.AbstractEventLoop
    threads: WorkerThreads

    def abandon_awaited(self, invocation: Invocation, step: int, step_name: str, job: Job) -> None: ...


STEP_POOL: ContextVar[tuple[_Executor, str] | None] = ContextVar("holdfast_step_pool", default=None)
"""The executor whose step runs in this context, and that step's name."""
LEFT_CALLS: WeakSet[Future[Any]] = WeakSet()
"""The calls in the application's executors that their steps no longer await."""
_AWAITED: dict[asyncio.Future[Any], _FollowedExecutor] = {}
"""The calls of steps, by the futures that `run_in_executor` has returned, until those are done."""
_DEPTH: ContextVar[int] = ContextVar("holdfast_thread_depth", default=0)
"""The number of awaited threads that have led to this code, and may be waiting for it."""
_thread_state = local()
"""Holds the ``job`` that the current thread is running or has run last, and the ``calls`` of its step."""


def is_call_abandoned() -> bool:
    """Return whether this thread runs a call that its step no longer awaits."""
    job: Job | None = getattr(_thread_state, "job", None)
    return job is not None and job.abandoned


def is_call_cancelled() -> bool:
    """`step_cancelled` for such a call."""
    calls: FunctionCalls | None = getattr(_thread_state, "calls", None)
    if calls is not None and calls.is_asked_to_stop:
        calls.is_cut_short = True
        return True
    return is_call_abandoned()


class StepThreads(ThreadPoolExecutor):
    """An executor that runs the blocking calls of ``async def`` steps in the process's step threads::

        tools = StepThreads("tools")
        result = await tools.to_thread(search, query)

    A call that hangs there does not keep the process from exiting. Each ``purpose`` runs ``step_threads`` calls at
    once, or ``threads_min`` if that is more; the default is the size of asyncio's executor. Outside of a step's event
    loop, this is an ordinary executor with ``threads_min`` threads.

    For ``calls_functions``, see `expect_function_calls`.
    """

    def __init__(self, purpose: str, threads_min: int | None = None, *, calls_functions: bool = False) -> None:
        self._calls_functions = calls_functions
        self._purpose = purpose
        self._threads_min = threads_min or ASYNCIO_THREADS
        super().__init__(self._threads_min, f"holdfast-{purpose}")

    @property
    def replaces_default(self) -> bool:
        """Whether to prefer this to the loop's default executor: in a step, unless the application has set its own."""
        return _step_pool() is not None and custom_executor(asyncio.get_running_loop()) is None

    async def to_thread(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Like ``asyncio.to_thread``, but with this executor where it `replaces_default`."""
        call = partial(copy_context().run, partial(function, *args, **kwargs))
        return await asyncio.get_running_loop().run_in_executor(self if self.replaces_default else None, call)

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedule a call, like any executor."""
        if (found := _step_pool()) is None:
            return super().submit(fn, *args, **kwargs)
        (executor, step_name), depth = found, _DEPTH.get()
        part = executor.threads.part(f"{self._purpose}-{depth}" if depth else self._purpose, self._threads_min)
        job = Job(step_name)
        # A framework calls a `def` tool in the same way in which an `async def` tool starts a thread of its own.
        calls = FUNCTION_CALLS.get() if self._calls_functions and not is_called_by_user() else None
        call = _Call[T](part, job, _abandonment(executor, step_name), calls or FunctionCalls())
        function = partial(_call_with_daemon_default, partial(fn, *args, **kwargs), current_thread().daemon)
        part.reserve(job, partial(call.start, function, min(depth + 1, DEPTH_MAX)))
        return call


_DEFAULT_THREADS = StepThreads("asyncio")


def follow_executor_calls(loop: asyncio.AbstractEventLoop) -> None:
    """Wrap the loop's ``run_in_executor``, once."""
    attributes: dict[str, Any] = getattr(loop, "__dict__", {})
    if _IS_WRAPPED not in attributes:
        attributes |= {_IS_WRAPPED: True, "run_in_executor": partial(_run_in_executor, loop.run_in_executor)}


def _run_in_executor(run: Callable[..., Any], executor: Executor | None, func: Callable[..., Any], *args: Any) -> Any:
    """The loop's look-ups of host names have no effect, and must not queue behind calls that hang."""
    found = _step_pool()
    if found is None or func in (socket.getaddrinfo, socket.getnameinfo):
        return run(executor, func, *args)
    followed = _FollowedExecutor(executor or custom_executor(found[0].loop) or _DEFAULT_THREADS)
    awaited = run(followed, func, *args)
    _AWAITED[awaited] = followed
    awaited.add_done_callback(partial(followed.end_wait, _abandonment(*found)))
    return awaited


def last_awaited_call(task: asyncio.Task[Any], coroutine: object) -> FunctionCalls | None:
    """Return the call for which a step's task waits, if it has begun and the step has nothing else to await or stop.

    ``coroutine`` is what the step's function has returned."""
    awaited = awaited_future(task)
    if awaited is None or awaited not in _AWAITED:
        return None
    frames = [*waiting_frames(coroutine)]  # There are none once it has ended, and an interceptor awaits the call.
    is_last = frames and all(is_last_await(frame.f_code, frame.f_lasti) for frame in frames)
    return _AWAITED[awaited].begun_call() if is_last else None


class _FollowedExecutor(Executor):
    """Passes one call on to an executor. Any but `StepThreads` has no job for it, so this makes one on demand."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        self._job: Job | None = None

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        self._call = call = self._executor.submit(fn, *args, **kwargs)
        return call

    def begun_call(self) -> FunctionCalls | None:
        call = self._call
        if call.cancelled() or not (call.running() or call.done()):
            return None
        if isinstance(call, _Call):
            return call.calls
        calls = FunctionCalls()
        if call.running():
            calls.add(self._own_job())
        return calls

    def end_wait(self, on_abandoned: Callable[[Job], None], awaited: asyncio.Future[Any]) -> None:
        del _AWAITED[awaited]
        if not (isinstance(self._call, _Call) or self._call.done()):
            LEFT_CALLS.add(self._call)
            on_abandoned(self._own_job())

    def _own_job(self) -> Job:
        if self._job is None:
            self._job = Job("a call in the application's executor")
            self._call.add_done_callback(partial(_report_end, asyncio.get_running_loop(), self._job))
        return self._job


def _report_end(loop: asyncio.AbstractEventLoop, job: Job, _: object) -> None:
    with suppress(RuntimeError):  # The loop is closed, so nothing waits for the call.
        loop.call_soon_threadsafe(job.end, context=Context())


def _step_pool() -> tuple[_Executor, str] | None:
    """A step's context also reaches event loops that the step runs itself, and tasks that outlive the pool."""
    found = STEP_POOL.get()
    is_served = found is not None and found[0].threads.serves(running_loop())
    return found if is_served and CURRENT.get()[0] is not None else None


def _abandonment(executor: _Executor, step_name: str) -> Callable[[Job], None]:
    invocation, _, step = CURRENT.get()
    assert invocation is not None, "a step is running"
    return partial(executor.abandon_awaited, invocation, step, step_name)


def _call_with_daemon_default(function: Callable[[], T], is_daemon: bool) -> T:
    """Call a function whose new threads inherit ``is_daemon``, as in asyncio's executor. A step thread is a daemon.

    Python has no public way to set that. The exit still skips this thread, because that was decided at its start.
    """
    attributes = vars(thread := current_thread())
    before, attributes["_daemonic"] = thread.daemon, is_daemon
    try:
        return function()
    finally:
        attributes["_daemonic"] = before


class _Call(Future[T]):
    """The future of one call. Cancelling it withdraws a call that waits, and abandons one that runs."""

    def __init__(
        self, pool: WorkerThreads, job: Job, on_abandoned: Callable[[Job], None], calls: FunctionCalls
    ) -> None:
        super().__init__()
        self.calls = calls
        self._pool = pool
        self._job = job
        self._on_abandoned = on_abandoned

    def start(self, function: Callable[[], T], depth: int, job: Job) -> None:
        self.calls.add(job)
        self._pool.run(job, partial(self.run, function, depth), lambda: None)

    def run(self, function: Callable[[], T], depth: int, job: Job) -> None:
        if not self.set_running_or_notify_cancel():
            return
        _thread_state.job, _thread_state.calls = job, self.calls
        try:
            if (context := _context_of(function)) is not None:
                context.run(_DEPTH.set, depth)
            result = function()
            if not self.calls.is_cut_short:  # Otherwise the step is interrupted while it waits.
                self.set_result(result)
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


def _context_of(function: Any) -> Context | None:
    """Return the context that a call will enter. Its caller has copied that before it has asked the executor."""
    if issubclass(type(function), partial):
        contexts = map(_context_of, (function.func, *function.args[:1]))
        return next((each for each in contexts if each is not None), None)
    owner = function.__self__ if type(function) is BuiltinMethodType else None
    return owner if isinstance(owner, Context) else None
