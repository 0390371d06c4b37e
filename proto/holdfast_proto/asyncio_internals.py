"""Every use of a private name of asyncio or anyio, for Python 3.11 to 3.14.

Handlers and the simulator run event loops of their own inside a callback of the process's loop, for which asyncio has
no public interface. This is the one module to check against a new release of Python; a test keeps private names out of
all others.
"""

# pyright: reportPrivateUsage=false

from __future__ import annotations

import asyncio
import asyncio.futures
import sys
from asyncio.tasks import _enter_task, _leave_task
from collections.abc import Callable, Generator
from contextlib import contextmanager
from operator import attrgetter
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
