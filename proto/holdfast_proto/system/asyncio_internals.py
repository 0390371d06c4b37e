"""Every use of a private name of asyncio or anyio, for Python 3.11 to 3.15.

Handlers and the simulator run event loops of their own inside a callback of the process's loop, for which asyncio has
no public interface. This is the one module to check against a new release of Python; a test keeps private names out of
all others.
"""

# pyright: reportPrivateUsage=false

from __future__ import annotations

import asyncio
import asyncio.futures
import gc
import sys
from asyncio.tasks import _enter_task, _leave_task
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import Context
from functools import cache, partial, wraps
from importlib import import_module
from operator import attrgetter
from types import FrameType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    _AbstractLoop = asyncio.BaseEventLoop  # In the type stubs, only this class has no abstract methods.
else:
    _AbstractLoop = asyncio.AbstractEventLoop

running_loop: Callable[[], asyncio.AbstractEventLoop | None] = asyncio._get_running_loop
"""Return the running event loop of this thread, or None."""
set_running_loop: Callable[[asyncio.AbstractEventLoop | None], None] = asyncio._set_running_loop
"""Change the running event loop of this thread. Call `interrupt_task` first."""


class CustomLoop(_AbstractLoop):
    """Base class of an event loop that hands out asyncio's timer handles."""

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """A cancelled timer stays scheduled, and `run_timer` skips it."""


def interrupt_task() -> asyncio.Task[Any] | None:
    """Let tasks of other loops run in this thread. Return the interrupted task, to be passed to `leave_loop`."""
    task = None
    if sys.version_info >= (3, 14) and (outer := running_loop()) is not None:
        task = asyncio.current_task(outer)  # From this release on a thread has one current task, whatever its loop.
        if task is not None:
            _leave_task(outer, task)
    return task


def enter_loop(loop: asyncio.AbstractEventLoop) -> asyncio.Task[Any] | None:
    """Make ``loop`` the running loop of this thread. Return the interrupted task, to be passed to `leave_loop`."""
    task = interrupt_task()
    asyncio._set_running_loop(loop)
    return task


def leave_loop(outer: asyncio.AbstractEventLoop | None, interrupted: asyncio.Task[Any] | None) -> None:
    """Make ``outer`` the running loop again."""
    asyncio._set_running_loop(outer)
    if interrupted is not None:
        _enter_task(interrupted.get_loop(), interrupted)


@contextmanager
def as_current_task(task: asyncio.Task[Any]) -> Generator[None]:
    """Make ``task`` the current task of its loop, which must be the running one."""
    _enter_task(task.get_loop(), task)
    try:
        yield
    finally:
        _leave_task(task.get_loop(), task)


awaited_future: Callable[[asyncio.Task[Any]], asyncio.Future[Any] | None] = attrgetter("_fut_waiter")
"""Return the future that a task is blocked on."""


def has_callbacks(future: asyncio.Future[Any]) -> bool:
    """Return whether a task or a callback waits for the future."""
    return bool(future._callbacks)


def count_callbacks(future: asyncio.Future[Any]) -> int:
    return len(future._callbacks or ())


def context_of(task: asyncio.Task[Any]) -> Context | None:
    """Return the context in which a task runs. Before Python 3.12, a task that is written in C does not tell."""
    if sys.version_info >= (3, 12):
        return task.get_context()
    else:
        referents = gc.get_referents(task)
        return next((each for each in referents if type(each) is Context), getattr(task, "_context", None))


def has_readers(future: asyncio.Future[Any]) -> bool:
    """Like `has_callbacks`, but without the callback that a cancelled shield leaves behind from Python 3.14 on."""
    return any(callback is not _LOG_AFTER_SHIELD for callback, _ in future._callbacks or ())


_LOG_AFTER_SHIELD = getattr(asyncio.tasks, "_log_on_exception", None)
_SHIELD = asyncio.shield.__code__


def shielded_future(frame: FrameType) -> asyncio.Future[Any] | None:
    """Return the future to protect if ``frame``, which creates a future, is that of `asyncio.shield`."""
    return frame.f_locals["inner"] if frame.f_code is _SHIELD else None


def gathered_futures(future: asyncio.Future[Any]) -> Sequence[asyncio.Future[Any]]:
    """Return the futures that a future of `asyncio.gather` combines, or none for any other future."""
    return getattr(future, "_children", ())


def watch_failed_gathers(loop_type: type[Any], on_failure: Callable[[Any, list[asyncio.Future[Any]]], None]) -> None:
    """Call ``on_failure(loop, unfinished)`` when a future of `asyncio.gather` on a loop of this type gets an error."""

    def set_exception(future: asyncio.Future[Any], error: Any) -> None:
        asyncio.Future.set_exception(future, error)  # pyright: ignore[reportUnknownMemberType]
        if type(loop := future.get_loop()) is loop_type:
            on_failure(loop, [each for each in gathered_futures(future) if not each.done()])

    vars(asyncio.tasks)["_GatheringFuture"].set_exception = set_exception


def creating_group(creator: FrameType) -> asyncio.TaskGroup | None:
    """Return the task group whose method has called a loop's ``create_task`` from this frame, if one has."""
    return creator.f_locals["self"] if creator.f_code is asyncio.TaskGroup.create_task.__code__ else None


def has_failed_task(group: Any) -> bool:
    return bool(getattr(group, "_errors", None))


def wrap_task_group_exit(task_type: type[asyncio.Task[Any]], wrapper: Callable[..., Any]) -> None:
    """Make tasks of this type leave a TaskGroup through ``wrapper(task, leave, error, trace)``, where ``leave`` is the
    group's own ``__aexit__``. Other tasks are not affected. A loop or a task has no other way to take part in that."""
    leave = asyncio.TaskGroup.__aexit__

    @wraps(leave)
    def __aexit__(group: Any, kind: Any, error: Any, trace: Any) -> Any:
        task = group._parent_task
        if type(task) is task_type:
            return wrapper(task, partial(leave, group), error, trace)
        return leave(group, kind, error, trace)

    asyncio.TaskGroup.__aexit__ = __aexit__  # type: ignore[method-assign,assignment]


def wrap_timeouts(task_type: type[Any]) -> None:
    """Tell tasks of this type which timeout they leave. A timeout calls ``mark = task.enter_timeout()``, and ends
    through ``task.leave_timeout(leave, error, mark)``, where ``leave`` is its own ``__aexit__``."""
    enter, leave = asyncio.Timeout.__aenter__, asyncio.Timeout.__aexit__

    @wraps(enter)
    def __aenter__(timeout: Any) -> Any:
        task: Any = asyncio.current_task()
        if type(task) is task_type:
            timeout._holdfast_mark = task.enter_timeout()
        return enter(timeout)

    @wraps(leave)
    def __aexit__(timeout: Any, kind: Any, error: Any, trace: Any) -> Any:
        if type(timeout._task) is task_type:
            return timeout._task.leave_timeout(
                partial(leave, timeout, kind, error, trace), error, timeout._holdfast_mark
            )
        return leave(timeout, kind, error, trace)

    asyncio.Timeout.__aenter__ = __aenter__  # type: ignore[method-assign,assignment]
    asyncio.Timeout.__aexit__ = __aexit__  # type: ignore[method-assign,assignment]


def watch_wrapped_futures(on_wrapped: Callable[[Any, Any], None]) -> None:
    """Make `asyncio.wrap_future` call ``on_wrapped(future, wrapper)``. `asyncio.run_coroutine_threadsafe` then does
    so too, with its task and its future. Watching the loop's ``create_future`` instead would slow down every wait."""
    attributes = vars(asyncio.futures)
    chain = attributes["_chain_future"]

    def chain_and_tell(source: Any, destination: Any) -> None:
        chain(source, destination)
        on_wrapped(source, destination)

    attributes["_chain_future"] = chain_and_tell


def expire_now(timeout: Any) -> None:
    """Let an `asyncio.Timeout` cancel its task before that has another turn, which ``reschedule`` would allow."""
    timeout.reschedule(None)
    timeout._on_timeout()


def is_anyio_timeout(error: TimeoutError) -> bool:
    """Return whether ``anyio.fail_after`` raised the error, which has no cause."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    return trace is not None and trace.tb_frame.f_globals.get("__name__") == "anyio._core._tasks"


def is_anyio_reason(message: object) -> bool:
    """Return whether a message for `Task.cancel` comes from a cancel scope of anyio, which it then identifies."""
    return isinstance(message, str) and message.startswith(
        ("Cancelled via cancel scope ", "Cancelled by cancel scope ")
    )


def is_anyio_delivery(callback: object) -> bool:
    """Return whether this is the callback that a cancelled scope of anyio schedules again as long as it has tasks."""
    return getattr(callback, "__qualname__", "") == "CancelScope._deliver_cancellation"


@cache
def guard_anyio_threads(check: Callable[[], None]) -> None:
    """Make anyio call ``check`` before it runs a function in a thread."""

    def run_after_check(run: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        check()
        return run(*args, **kwargs)

    wrap_anyio_threads(run_after_check)


@cache
def wrap_anyio_threads(wrapper: Callable[..., Any]) -> None:
    """Make anyio await ``wrapper(run, function, ...)`` to run a function in a thread, where ``run`` is its own way.
    It uses nothing of the loop to start one."""
    module = import_module("anyio._backends._asyncio")
    backend: Any = getattr(module, "AsyncIOBackend", module)  # anyio 3 has no such class.
    backend.run_sync_in_worker_thread = staticmethod(partial(wrapper, backend.run_sync_in_worker_thread))


def anyio_shield() -> AbstractContextManager[object]:
    """Return a context manager in which anyio does not cancel the current task, if anyio is in use."""
    backend = sys.modules.get("anyio._backends._asyncio")
    return nullcontext() if backend is None else backend.CancelScope(shield=True)


def abandon_task(task: Any) -> None:
    """Abandon a pending task permanently: it is never woken, and is freed without a warning."""
    task._log_destroy_pending = False
    future = task._fut_waiter
    for callback, _ in getattr(future, "_callbacks", None) or ():
        future.remove_done_callback(callback)
    # anyio keeps a member of a task group in a global table until the task is done.
    getattr(sys.modules.get("anyio._backends._asyncio"), "_task_states", {}).pop(task, None)


def run_timer(handle: Any) -> None:
    """Run the callback of an `asyncio.TimerHandle`, unless that was cancelled."""
    if not handle._cancelled:
        handle._context.run(handle._callback, *handle._args)


def sleeping_future(handle: Any) -> asyncio.Future[Any] | None:
    """Return the future that a timer handle completes, if the timer is that of `asyncio.sleep`."""
    is_sleep = handle._callback is asyncio.futures._set_result_unless_cancelled  # type: ignore[attr-defined]
    return handle._args[0] if is_sleep else None


def custom_executor(loop: asyncio.AbstractEventLoop) -> ThreadPoolExecutor | None:
    """Return the loop's default executor if it differs from the one that the loop would create itself."""
    executor: Any
    if isinstance(loop, asyncio.BaseEventLoop):
        executor = vars(loop)["_default_executor"]
        return executor if executor is not None and executor._thread_name_prefix != "asyncio" else None
    # uvloop has no attribute for its executor, and creates that without arguments.
    executor = next((each for each in gc.get_referents(loop) if isinstance(each, ThreadPoolExecutor)), None)
    is_custom = executor is not None and (
        executor._max_workers != ThreadPoolExecutor()._max_workers
        or _initializer_of(executor) is not None
        or type(executor) is not ThreadPoolExecutor
    )
    return executor if is_custom else None


def _initializer_of(executor: Any) -> object:
    return executor._create_worker_context().initializer if sys.version_info >= (3, 14) else executor._initializer
