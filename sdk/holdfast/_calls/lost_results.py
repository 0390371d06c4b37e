"""Raises where a caller uses the result of a task that has succeeded with null, because its own was no JSON.

``result()`` and ``await`` are also how a caller waits for a job, and that must go on working. So only a line whose
bytecode proves that it takes the value gets the error.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Coroutine
from functools import wraps
from types import FrameType
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from holdfast._calls import wire
from holdfast._calls.call_sites import uses_result
from holdfast._calls.task_values import UndeclaredResult
from holdfast._values.notes import missing_in
from holdfast.errors import InvalidValue
from holdfast.serde import Serde
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.system.asyncio_internals import running_loop

T = TypeVar("T")
_unraised: WeakKeyDictionary[Any, InvalidValue] = WeakKeyDictionary()
"""By the coroutine of a client's task, for the thread that may be waiting for it."""


def checked(decode: wire.Decode[Any], serde: Serde[Any], *, is_by_name: bool = False) -> wire.Decode[Any]:
    """Return the decoder for the future that a handler is about to get. A name or an id may be that of any task."""
    may_be_lost = serde.__class__ is UndeclaredResult or (is_by_name and hasattr(serde, "reads_models"))
    if not (may_be_lost and _is_used(is_future=True)):
        return decode

    @wraps(decode)
    def decode_or_raise(notification: pb.Notification) -> Any:
        if reason := missing_in(notification.value.content):
            raise _lost(reason)
        return decode(notification)

    return decode_or_raise


def check_in_client(data: bytes) -> None:
    """Call this in the coroutine that returns ``data`` as None. Raises InvalidValue."""
    if reason := missing_in(data):
        if _is_used(is_future=False):
            raise _lost(reason)
        if running_loop() is not None and (task := asyncio.current_task()) is not None:
            _unraised[task.get_coro()] = _lost(reason)


def blocking_result(run: Callable[[Coroutine[Any, Any, T]], T], coroutine: Coroutine[Any, Any, T]) -> T:
    """Let ``run`` complete a client's coroutine on another thread. Raises InvalidValue, or the coroutine's error."""
    value = run(coroutine)
    if value is None and coroutine in _unraised and _is_used(is_future=False):
        raise _unraised.pop(coroutine)
    return value


def _is_used(is_future: bool) -> bool:
    frame: FrameType | None = sys._getframe(1)  # pyright: ignore[reportPrivateUsage]
    method = ""
    while frame is not None and frame.f_globals.get("__name__", "").startswith("holdfast."):
        method, frame = frame.f_code.co_name, frame.f_back
    return frame is not None and uses_result(frame.f_code, frame.f_lasti, method, is_future)


def _lost(reason: str) -> InvalidValue:
    return InvalidValue(
        f"{reason}. This caller uses that result. Annotate the task with `-> None` to get None, or let it return a "
        "value of a type that it declares. A caller by name or by id gets None with `type=None`"
    )
