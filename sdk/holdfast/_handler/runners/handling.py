"""What the handler is dealing with when it issues work, which decides whom that work waits for; see `left_steps`."""

from __future__ import annotations

import sys
from asyncio import CancelledError, TaskGroup
from contextvars import ContextVar
from enum import IntEnum, auto
from weakref import ref

from holdfast_proto.system.asyncio_internals import has_failed_task


class Handling(IntEnum):
    NOTHING = auto()
    ERROR = auto()
    """It is in an ``except`` clause after which it may go on."""
    CLEANUP = auto()
    """An error is passing through cleanup; see `cleanup_code`."""
    GROUP_FAILURE = auto()
    """It handles the error of a task group in either way, or the cancellation that this error has caused."""


TASK_HANDLING: ContextVar[Handling] = ContextVar("holdfast_task_handling", default=Handling.NOTHING)
"""What the cleanup that has created the running task was dealing with."""
TASK_GROUPS: ContextVar[tuple[ref[TaskGroup], ...]] = ContextVar("holdfast_task_groups", default=())
"""The groups to which the running task and its creators belong."""


def present_handling(outer_error: BaseException | None, *, is_cleanup: bool) -> Handling:
    """``outer_error`` is what was being handled when the handler's code was entered."""
    if (handled := sys.exception()) is None or handled is outer_error:
        return TASK_HANDLING.get()
    return handling_of(handled, is_cleanup=is_cleanup)


def handling_of(error: BaseException, *, is_cleanup: bool) -> Handling:
    is_cancelled = isinstance(error, CancelledError)
    if is_group_failure(error) or (is_cancelled and any(has_failed_task(group()) for group in TASK_GROUPS.get())):
        return Handling.GROUP_FAILURE
    return Handling.CLEANUP if is_cleanup else Handling.ERROR


def is_group_failure(error: BaseException | None) -> bool:
    """Return whether the error is an exception group, as a task group raises, or was raised while one was handled."""
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        if isinstance(error, BaseExceptionGroup):
            return True
        seen.add(id(error))
        error = error.__context__
    return False
