"""The threads that ``async def`` steps await, as with ``asyncio.to_thread``, an agent's ``def`` tool or `Blob.aread`.

Cancelling such a wait does not stop the thread, which then counts as its step's; see `abandoned_threads`. To learn of
these calls, the loop's ``run_in_executor`` is wrapped, and so is anyio's counterpart. Replacing the default executor
would conflict with that of the application. ``asyncio.wrap_future`` is followed if its future is from a thread pool.
Calls outside of steps behave as before.

asyncio's default executor is no place for calls that may hang: it has few threads, and the process joins them at exit.
So a step's calls use the step pool instead, unless the application has set a default executor of its own.

These calls don't take the places of ``def`` steps. Each purpose has its own part of the step pool, and so has each
level of nesting. With shared places, calls that wait for a step or for an inner call could occupy them all.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from functools import cache, partial, wraps
from threading import current_thread, local
from types import BuiltinMethodType
from typing import Any, ParamSpec, Protocol, TypeVar
from weakref import WeakSet

import msgspec

from holdfast._handler.attempt.invocation import CURRENT, Invocation
from holdfast._handler.capacity.threads import Job, WorkerThreads
from holdfast._handler.diagnostics.location import is_called_by_user
from holdfast._handler.runners.cleanup_code import waits_in_cleanup
from holdfast._handler.steps.process.function_calls import FUNCTION_CALLS, FunctionCalls
from holdfast._handler.steps.process.present_wait import RESULT_PASSES, after_present_wait, let_passes_go_by
from holdfast_proto.system.asyncio_internals import context_of, custom_executor, running_loop, watch_wrapped_futures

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


class StepPool(msgspec.Struct):
    """Serves the threads of one execution."""

    executor: _Executor
    step_name: str
    awaited: AwaitedCalls | None = None  # from its first call on


STEP_POOL: ContextVar[StepPool | None] = ContextVar("holdfast_step_pool", default=None)
LEFT_CALLS: WeakSet[Future[Any]] = WeakSet()
"""The calls in the application's executors that their steps no longer await."""
_SUBMITTED: WeakSet[Future[Any]] = WeakSet()
"""The calls that steps have passed to thread pools, until they are followed."""
_POOL_JOBS: dict[Future[Any], tuple[Invocation, int, object]] = {}
"""The unfinished calls that steps have passed to thread pools, each with its step, its function and its arguments."""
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
        depth = _DEPTH.get()
        part = found.executor.threads.part(f"{self._purpose}-{depth}" if depth else self._purpose, self._threads_min)
        job = Job(found.step_name)
        # A framework calls a `def` tool in the same way in which an `async def` tool starts a thread of its own.
        calls = FUNCTION_CALLS.get() if self._calls_functions and not is_called_by_user() else None
        call = _Call[T](part, job, _abandonment(found), calls or FunctionCalls())
        function = partial(_call_with_daemon_default, partial(fn, *args, **kwargs), current_thread().daemon)
        part.reserve(job, partial(call.start, function, min(depth + 1, DEPTH_MAX)))
        _SUBMITTED.add(call)
        return call


_DEFAULT_THREADS = StepThreads("asyncio")


def follow_executor_calls(loop: asyncio.AbstractEventLoop) -> None:
    """Wrap the loop's ``run_in_executor``, once."""
    _follow_submitted_calls()
    attributes: dict[str, Any] = getattr(loop, "__dict__", {})
    if _IS_WRAPPED not in attributes:
        attributes |= {_IS_WRAPPED: True, "run_in_executor": partial(_run_in_executor, loop.run_in_executor)}


@cache
def _follow_submitted_calls() -> None:
    """A future does not show whether a thread works on it. Others, such as a coroutine's, must be cancelled at once."""
    submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit

    @wraps(submit)
    def submit_and_note(executor: ThreadPoolExecutor, /, *args: Any, **kwargs: Any) -> Future[Any]:
        call = submit(executor, *args, **kwargs)
        if _step_pool() is not None:
            _SUBMITTED.add(call)
        invocation, _, step = CURRENT.get()
        if invocation is not None and step:
            _POOL_JOBS[call] = invocation, step, (args, kwargs)
            call.add_done_callback(_POOL_JOBS.pop)
        return call

    ThreadPoolExecutor.submit = submit_and_note  # type: ignore[method-assign,assignment]
    watch_wrapped_futures(_follow_wrapped_call)


def pool_jobs_of(invocation: Invocation, step: int) -> list[object]:
    """Return the functions and arguments of the unfinished calls that a step has passed to thread pools."""
    return [work for owner, number, work in _POOL_JOBS.copy().values() if owner is invocation and number == step]


def _follow_wrapped_call(call: Future[Any], awaited: asyncio.Future[Any]) -> None:
    if call in _SUBMITTED and (found := _step_pool()) is not None:
        followed = _FollowedCall(None, _calls_of(found), _abandonment(found))
        followed.follow(call)
        awaited.add_done_callback(followed.end_wait)


def _run_in_executor(run: Callable[..., Any], executor: Executor | None, func: Callable[..., Any], *args: Any) -> Any:
    """The loop's look-ups of host names have no effect, and must not queue behind calls that hang."""
    found = _step_pool()
    if found is None:
        return run(executor, func, *args)
    if func in (socket.getaddrinfo, socket.getnameinfo):
        return Context().run(run, executor, func, *args)  # outside of the step, so that it is not followed
    executor, calls = executor or custom_executor(found.executor.loop) or _DEFAULT_THREADS, _calls_of(found)

    def begin() -> asyncio.Future[Any]:
        followed = _FollowedCall(executor, calls, _abandonment(found))
        awaited: asyncio.Future[Any] = run(followed, func, *args)
        awaited.add_done_callback(followed.end_wait)
        return awaited

    return found.executor.loop.create_task(_unless_interrupted(begin)) if calls.is_stopping else begin()


def follow_anyio_call(run: Callable[..., Any], function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """See `wrap_anyio_threads`. The function still runs in anyio's thread, from which it may call back."""
    if (found := _step_pool()) is None:
        return run(function, *args, **kwargs)
    calls, call = _calls_of(found), Future[None]()

    def in_thread(*arguments: Any) -> Any:
        if not call.set_running_or_notify_cancel():
            raise asyncio.CancelledError
        try:
            return function(*arguments)
        finally:
            call.set_result(None)

    async def begin() -> Any:
        followed = _FollowedCall(None, calls, _abandonment(found))
        followed.follow(call)
        try:
            return await run(in_thread, *args, **kwargs)
        finally:
            call.cancel()
            followed.end_wait()

    return _unless_interrupted(begin) if calls.is_stopping else begin()


async def _unless_interrupted(begin: Callable[[], Awaitable[T]]) -> T:
    """Let the step's interruption overtake a new call. Refusing that would not do: it may be cleanup, an interceptor's
    commit, or something that a running thread waits for."""
    await let_passes_go_by(3 * RESULT_PASSES)
    return await begin()


class AwaitedCalls:
    """The calls in threads that one execution awaits, in any of its tasks."""

    def __init__(self) -> None:
        self.open: set[_FollowedCall] = set()
        self.is_stopping = False

    @property
    def running(self) -> list[Job]:
        return [each.job for each in self.open if each.call.running()]

    @property
    def unfinished(self) -> list[Job]:
        """Those that run, and those that still wait for a thread."""
        return [each.job for each in self.open if not each.call.done()]

    def stop(self, task: asyncio.Task[Any], coroutine: object, interrupt: Callable[[], None]) -> None:
        """Ask the threads to stop, and call ``interrupt`` when the step's present wait is over."""
        # Unlike `_Call.cancel`, this abandons no running call.
        if [each for each in self.open if Future[Any].cancel(each.call)]:  # The step can't finish without more work.
            interrupt()
            return
        for each in self.open:
            if isinstance(each.call, _Call):
                each.call.calls.is_asked_to_stop = True
        self.after_wait(task, coroutine, interrupt)

    def after_wait(self, task: asyncio.Task[Any], coroutine: object, callback: Callable[[], None]) -> None:
        """``coroutine`` is what the step's function has returned. With no open call, a result may be on its way."""
        self.is_stopping = True
        coroutines = [coroutine, *(each.get_coro() for each in self.tasks())] if self.open else []
        after_present_wait(self, task, [each.wait for each in self.open], coroutines, callback)

    def may_finish_cleanup(self, task: asyncio.Task[Any]) -> bool:
        """Return whether the task waits in cleanup. That may never end if a call was cut short, and has no outcome."""
        if any(isinstance(each.call, _Call) and each.call.calls.is_cut_short for each in self.open):
            return False
        return not task.done() and waits_in_cleanup(task.get_coro())

    def tasks(self) -> list[asyncio.Task[Any]]:
        pools = {each: (context_of(each) or Context()).get(STEP_POOL) for each in asyncio.all_tasks()}
        return [each for each, pool in pools.items() if pool is not None and pool.awaited is self]


def _calls_of(pool: StepPool) -> AwaitedCalls:
    pool.awaited = pool.awaited or AwaitedCalls()
    return pool.awaited


class _FollowedCall(Executor):
    """Passes one call on to an executor. Any but `StepThreads` has no job for it, so this makes one on demand."""

    def __init__(self, executor: Executor | None, calls: AwaitedCalls, on_abandoned: Callable[[Job], None]) -> None:
        self._executor = executor
        self._calls = calls
        self._on_abandoned = on_abandoned
        self._job: Job | None = None
        self.wait = Job("the wait for a thread")
        """Ends when the call's outcome has reached the event loop, or none is to come."""

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        assert self._executor is not None
        self.follow(call := self._executor.submit(fn, *args, **kwargs))
        return call

    def follow(self, call: Future[Any]) -> None:
        self.call = call
        self._calls.open.add(self)
        _SUBMITTED.discard(call)
        if isinstance(call, _Call):
            self._job = call.job
            call.job.on_end.append(self.wait.end)  # A call that was cut short has no outcome.

    def end_wait(self, _: object = None) -> None:
        self._calls.open.remove(self)
        self.wait.end()
        if not (isinstance(self.call, _Call) or self.call.done()):
            LEFT_CALLS.add(self.call)
            self._on_abandoned(self.job)

    @property
    def job(self) -> Job:
        if self._job is None:
            self._job = Job("a call in the application's executor")
            self.call.add_done_callback(partial(_report_end, asyncio.get_running_loop(), self._job))
        return self._job


def _report_end(loop: asyncio.AbstractEventLoop, job: Job, _: object) -> None:
    with suppress(RuntimeError):  # The loop is closed, so nothing waits for the call.
        loop.call_soon_threadsafe(job.end, context=Context())


def _step_pool() -> StepPool | None:
    """A step's context also reaches event loops that the step runs itself, and tasks that outlive the pool."""
    found = STEP_POOL.get()
    is_served = found is not None and found.executor.threads.serves(running_loop())
    return found if is_served and CURRENT.get()[0] is not None else None


def _abandonment(pool: StepPool) -> Callable[[Job], None]:
    invocation, _, step = CURRENT.get()
    assert invocation is not None, "a step is running"
    return partial(pool.executor.abandon_awaited, invocation, step, pool.step_name)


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
        self.job = job
        self._pool = pool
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
            if self._pool.is_waiting(self.job):
                self._pool.release(self.job)
                self.job.end()
            elif self.running():
                self.job.abandon()
                self._on_abandoned(self.job)
        return is_cancelled


def _context_of(function: Any) -> Context | None:
    """Return the context that a call will enter. Its caller has copied that before it has asked the executor."""
    if issubclass(type(function), partial):
        contexts = map(_context_of, (function.func, *function.args[:1]))
        return next((each for each in contexts if each is not None), None)
    owner = function.__self__ if type(function) is BuiltinMethodType else None
    return owner if isinstance(owner, Context) else None
