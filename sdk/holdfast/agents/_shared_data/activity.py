"""Follows the tasks and threads that a step starts, so that its changes can be told from those of parallel steps.

Frameworks run a tool in a task or thread of its own, and not all of them have a hook there. All ask the event loop,
though, so its ``create_task`` and ``run_in_executor`` are wrapped. Outside of an agent's steps they behave as before.
Replacing the loop's task factory and default executor instead would conflict with those of the application.

The same wrapper moves the ``def`` nodes and tools of an agent from the default executor to the step pool.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, ContextVar, copy_context
from functools import cache, partial
from inspect import iscoroutine
from typing import Any, ParamSpec, Protocol, TypeVar

from holdfast.adapters import StepThreads, expect_function_calls
from holdfast.agents._nesting import ENCLOSING_STEP, EnclosingStep

P = ParamSpec("P")
T = TypeVar("T")

_IS_WRAPPED = "_holdfast_follows_steps"
_POOL_MODULES = ("concurrent.futures", "multiprocessing", "anyio")


AGENT_THREADS = StepThreads("agents", calls_functions=True)


class Threads:
    """The threads that work for one execution of a step."""

    UNUSED: object = (0, ())
    """The `mark` before any thread has started."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._submitted = self._started = 0
        self._running: list[int] = []
        self._older = frozenset(threading.enumerate())

    @property
    def has_open_calls(self) -> bool:
        with self._lock:
            return bool(self._running) or self._started < self._submitted

    def wrap(self, function: Callable[..., T]) -> Callable[..., T]:
        """Return what an executor must call instead of a function of the step."""
        self._submitted += 1
        return partial(self._run, function)

    def _run(self, function: Callable[..., T], *arguments: Any) -> T:
        with self._lock:
            self._started += 1
            self._running.append(threading.get_native_id())
        try:
            return function(*arguments)
        finally:
            with self._lock:
                self._running.remove(threading.get_native_id())

    def mark(self) -> object:
        """Return a value that equals an earlier mark only if none of the threads has executed anything in between."""
        with self._lock:
            if self._running and not has_thread_clocks():
                return object()
            return self._started, tuple(map(_cpu_ns, self._running))

    def mark_of_helpers(self) -> object:
        """Like `mark`, for the threads that may work for any step unnoticed: those of pools, and the younger ones."""
        others = (each for each in threading.enumerate() if not each.name.startswith("holdfast"))
        helpers = (each for each in others if each not in self._older or _is_of_pool(each))
        return [(each.native_id, _cpu_ns(each.native_id or 0)) for each in helpers]


def _is_of_pool(thread: threading.Thread) -> bool:
    module = getattr(vars(thread).get("_target"), "__module__", type(thread).__module__)
    return str(module).startswith(_POOL_MODULES)


class Follower(Protocol):
    """One execution of a step."""

    threads: Threads

    @property
    def is_running(self) -> bool: ...

    def in_turns(self, work: Awaitable[T]) -> Coroutine[Any, Any, T]:
        """Wrap the coroutine of one of its tasks."""
        ...


_FOLLOWERS: ContextVar[tuple[Follower, ...]] = ContextVar("holdfast_followers", default=())


def enter_step(name: str, *, can_move: bool = False) -> None:
    """Mark the running step as an agent's, in which ``asyncio.to_thread`` and its like use the step pool."""
    _wrap_loop()
    expect_function_calls()
    ENCLOSING_STEP.set(EnclosingStep(name, can_move))


def follow(follower: Follower) -> None:
    """Give the follower each task and thread that the current task starts from now on, directly or through tasks."""
    _wrap_loop()
    _FOLLOWERS.set((*(each for each in _FOLLOWERS.get() if each.is_running), follower))


def _wrap_loop() -> None:
    loop = asyncio.get_running_loop()
    attributes: dict[str, Any] = getattr(loop, "__dict__", {})
    if _IS_WRAPPED not in attributes:
        attributes |= {
            _IS_WRAPPED: True,
            "create_task": partial(_create_task, loop.create_task),
            "run_in_executor": partial(_run_in_executor, loop.run_in_executor),
        }


def unfollowed_context() -> Context:
    """Return a copy of the current context for a task that outlives its step."""
    context = copy_context()
    context.run(_FOLLOWERS.set, ())
    return context


@cache
def has_thread_clocks() -> bool:
    """Return whether a thread's CPU time shows even the shortest work. macOS has no such clock, and some sandboxes
    count in ticks."""
    readings = [_cpu_ns(threading.get_native_id()) for _ in range(10)]
    return len(set(readings)) == len(readings)


def _cpu_ns(native_id: int) -> int | None:
    """Return None if the thread has ended, or the system is not Linux.

    The clock's id is that of ``pthread_getcpuclockid``, which may crash for a thread that has ended."""
    clocks: Any = time  # Its functions differ between platforms.
    try:
        return int(clocks.clock_gettime_ns(~native_id << 3 | 6)) if sys.platform == "linux" else None
    except OSError:
        return None


def _create_task(create: Callable[..., asyncio.Task[Any]], coro: Any, **options: Any) -> asyncio.Task[Any]:
    context = options.get("context")
    followers = _FOLLOWERS.get() if context is None else context.get(_FOLLOWERS, ())
    if not (followers and iscoroutine(coro)):
        return create(coro, **options)
    layers: list[Coroutine[Any, Any, Any]] = [coro]
    for follower in followers:
        if follower.is_running:
            layers.append(follower.in_turns(layers[-1]))
    task = create(layers.pop(), **options)
    task.add_done_callback(partial(_close, layers))
    return task


def _close(coroutines: list[Coroutine[Any, Any, Any]], _task: object) -> None:
    """A task that is cancelled before its first turn has not awaited them."""
    for coroutine in coroutines:
        coroutine.close()


def _run_in_executor(run: Callable[..., T], executor: Any, func: Callable[..., Any], *arguments: Any) -> T:
    if executor is None and ENCLOSING_STEP.get() and _carries_context(func) and AGENT_THREADS.replaces_default:
        executor = AGENT_THREADS
    if executor is None or (isinstance(executor, ThreadPoolExecutor) and _shares_memory(executor)):
        for follower in _FOLLOWERS.get():
            func = follower.threads.wrap(func)
    return run(executor, func, *arguments)


def _carries_context(function: Any) -> bool:
    """Return whether a call enters a context, as those of users' functions by the frameworks do.

    The loop's own calls don't. Its look-ups of host names must not queue behind tools that hang."""
    return isinstance(getattr(getattr(function, "func", function), "__self__", None), Context)


def _shares_memory(executor: ThreadPoolExecutor) -> bool:
    """The ``InterpreterPoolExecutor`` of Python 3.14 is a subclass, but pickles its functions."""
    return all(kind.__module__ != "concurrent.futures.interpreter" for kind in type(executor).__mro__)
