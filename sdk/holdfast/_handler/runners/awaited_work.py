"""Finds what a task of a handler is waiting for."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any, TypeGuard

from holdfast._handler.runners.cleanup_code import is_leaving, waiting_frames
from holdfast._handler.runners.runner import DurableFuture, SignalFuture
from holdfast._handler.runners.tasks import DurableTask
from holdfast_proto.system.asyncio_internals import awaited_future, gathered_futures

_is_done = asyncio.Future[Any].done
"""Unlike the method of a signal's future, this takes no signal."""


def awaited_work(task: DurableTask[Any], through: Callable[[DurableTask[Any]], bool] = lambda _: True) -> Iterator[Any]:
    """Yield the futures of the steps and calls that a task awaits.

    The search follows gathers, shields, and the other tasks that ``through`` accepts."""
    loop: Any = task.get_loop()
    pending: list[Any] = [awaited_future(task)]
    seen: set[int] = set()  # Tasks may await each other.
    while pending:
        if (future := pending.pop()) is None or id(future) in seen or _is_done(future):
            continue
        seen.add(id(future))
        if is_task(future):
            pending.append(awaited_future(future) if through(future) else None)
        elif is_step_or_call(future):
            yield future
        else:
            pending += (loop.shields.get(future), *gathered_futures(future))


def awaits_step_or_call(task: DurableTask[Any]) -> bool:
    return next(awaited_work(task), None) is not None


def is_cleaning_up(task: DurableTask[Any]) -> bool:
    """Return whether the task waits in cleanup or an ``except`` clause, or for the tasks of a group that it leaves."""
    return is_leaving([*waiting_frames(task.get_coro())])


def is_task(future: object) -> TypeGuard[DurableTask[Any]]:
    return isinstance(future, DurableTask)


def is_step_or_call(future: asyncio.Future[Any]) -> bool:
    """A sleep, a signal or an event does no work, so nothing is lost if the invocation ends without it."""
    if isinstance(future, SignalFuture):  # That of an event has `on_cancel`, as a call's has.
        return False
    return isinstance(future, DurableFuture) and (getattr(future, "is_step", False) or future.on_cancel is not None)
