"""The tasks of a handler, and how an invocation's cancellation is raised in them.

asyncio cancels a task with CancelledError, and gather, TaskGroup and timeout rely on that type. Handlers undo their
work in ``except Cancelled``, ``except TerminalError`` or ``except Exception``. So the error that a task receives is
both, a `TaskCancelled`, when the invocation's cancellation is its cause. The cause spreads with the error::

    cancel_task(main) ──▶ main.cancel() ──▶ what it awaits: a task, the tasks of a gather
                              └─ raised in main ──▶ code that handles it, as TaskGroup does, cancels other tasks

A task that is cancelled while such an error is being handled gets one too, once for each cancellation and only if it is
older than the error. Any other ``cancel()``, as by a timeout in cleanup code, raises a plain CancelledError.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import partial
from hashlib import blake2b
from types import TracebackType
from typing import Any, TypeVar, cast
from weakref import ref

import msgspec

from holdfast._handler.journal.draws import CountingRandom
from holdfast._values.changes import cached_by_class
from holdfast.errors import Cancelled
from holdfast_proto.system.asyncio_internals import awaited_future, is_anyio_reason, wrap_task_group_exit, wrap_timeouts

T = TypeVar("T")

_PATH_HASH_BITS, _PATH_RANK_MAX = 48, 0xFFFF
_PATH_MODULUS, _PATH_MULTIPLIER = 2**48 - 59, 0x9E37_79B9_7F4B
"""A prime, and a large factor. Changing either changes the references of work that is repeated after a restore."""


class CancelRequest(msgspec.Struct, frozen=True, eq=False):
    """One cancellation of the invocation."""

    error: Cancelled
    """The template of the errors that its tasks receive."""
    on_reach: Callable[[DurableTask[Any]], None]
    """Called with each task that it reaches."""
    puts_off: Callable[..., bool] | None = None
    """`OwedTasks.puts_off`, if it has waited for steps."""
    on_missed: Callable[[DurableTask[Any], object], None] | None = None
    """Likewise, `OwedTasks.note_missed`."""


class TaskCancelled(asyncio.CancelledError):
    """The second base class of a `Cancelled` that is raised in a task."""

    request: CancelRequest
    last_serial: int
    """The `DurableTask.serial` of the newest task when the error was raised."""

    @staticmethod
    def of(request: CancelRequest, loop: Any) -> TaskCancelled:
        kind = _also_task_cancelled(type(request.error))
        error = kind.__new__(kind, *request.error.args)
        vars(error).update(vars(request.error), request=request, last_serial=loop.last_number)
        return error


@cached_by_class
def _also_task_cancelled(kind: type[Cancelled]) -> type[TaskCancelled]:
    members = {"__module__": kind.__module__, "__reduce__": _reduce_to_template}
    return type(kind.__name__, (kind, TaskCancelled), members)


def _reduce_to_template(error: TaskCancelled) -> Any:
    return error.request.error.__reduce__()


class TaskCoroutine(msgspec.Struct, eq=False):
    """Stands between a task and its coroutine, to replace the CancelledError that the task throws into it.

    ``send`` and ``throw`` are the coroutine's own methods, except for one step after `replace_next_cancel`. So a task
    that is never cancelled runs no additional Python code.
    """

    coroutine: Any
    send: Callable[[Any], Any]
    throw: Callable[..., Any]

    def replace_next_cancel(self, request: CancelRequest, loop: Any, on_missed: Callable[[], None]) -> None:
        coroutine = self.coroutine

        def send(value: Any) -> Any:  # What the task awaited has ignored the cancellation.
            self.send, self.throw = coroutine.send, coroutine.throw
            on_missed()
            return coroutine.send(value)

        def throw(error: BaseException) -> Any:
            self.send, self.throw = coroutine.send, coroutine.throw
            if isinstance(error, asyncio.CancelledError):
                error = TaskCancelled.of(request, loop).with_traceback(error.__traceback__)
                cast("DurableTask[Any]", asyncio.current_task(loop)).note_cancellation()
            else:
                on_missed()
            try:
                return coroutine.throw(error)
            finally:
                del error  # Its traceback holds this frame.

        self.send, self.throw = send, throw

    def close(self) -> None:
        self.coroutine.close()

    def __await__(self) -> Any:
        return self.coroutine.__await__()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.coroutine, name)  # asyncio reads the name and the frame for a task's repr.


class NamedTask(msgspec.Struct, eq=False):
    """Work whose references follow from its name, not from its place among the tasks: an update, which may be missing
    or come in another order when work is repeated. The fields are those of `DurableTask`."""

    path: int
    seed: str | None
    random: CountingRandom | None = None
    awakeable_draws: int = 0

    @staticmethod
    def of(name: str) -> NamedTask:
        digest = blake2b(name.encode(), digest_size=_PATH_HASH_BITS // 8).digest()
        return NamedTask(1 << _PATH_HASH_BITS | int.from_bytes(digest, "big"), name)


NAMED_TASK: ContextVar[NamedTask | None] = ContextVar("holdfast_named_task", default=None)
"""Stands in for the current task in code that runs outside of any, such as an update that is a plain ``def``."""


class DurableTask(asyncio.Task[T]):
    """A task with a deterministic hash, because asyncio stores tasks in sets and cancels them in set order."""

    number = 0
    """Assigned after the constructor has run. That registers the task in one weak set for the whole process, where the
    numbers of different invocations would collide, and the set remembers the hash that it has seen."""
    path = 0
    """Identifies the task by its creator's path and its position among that task's children; 0 for the main task.
    Unlike `number`, it does not depend on the order in which tasks proceed. See ``task`` in `pb.CallCommandMessage`."""
    children = 0
    seed: str | None = None
    """Set by `TaskGenerators` at the task's first draw; empty if the task shares the values of the main task."""
    awakeable_draws = 0
    random: CountingRandom | None = None
    """The task's generator for ``ctx.random``, from its first use on."""
    serial = 0
    """Orders the tasks of an invocation by their creation; 0 is the handler's main task."""
    creator = 0
    """The `serial` of the task that created this one."""
    request: CancelRequest | None = None
    """The latest cancellation of the invocation that has reached this task."""
    was_shielded = False
    """Whether a shield kept the invocation's first cancellation from it or its creator, and no later one reached it."""
    is_cleanup = False
    """Whether cleanup has created it."""
    is_of_gather = False
    """Whether ``asyncio.gather`` has created it for a coroutine, so that the handler can't await it by itself."""
    is_of_failed_gather = False
    """Whether it was unfinished when another part of a ``gather`` failed."""
    is_of_group = False
    """Whether a task group has created it, and would pass a cancellation on to it."""
    is_told = False
    """Whether the cancellation was raised in it, or in its creator before it was created."""
    has_missed = False
    """Whether what it awaited has ignored that, so that it has gone on without the error."""
    follows_cancellation = False
    """Whether cleanup has created it after that cancellation."""
    ignores_shield = False
    """Whether a shield directly around it protects nothing; see `holdfast.adapters.ignore_shield`."""
    defers_cancel = False
    """Whether a plain cancellation is deferred until `stop_deferring`; see `late_timeouts`."""
    _deferred_cancels = 0  # They count like asyncio's own, so that each timeout withdraws only its own.
    _requests = 0  # How many of asyncio's count of cancellations are the invocation's.
    _requests_before_timeout = 0  # Set only in `leave_timeout`.
    _is_leaving_group = False
    _anyio_reason: str | None = None
    """Identifies the cancel scope of anyio that passed `request` on. It would repeat that at each await, which would
    keep the task from undoing its work."""

    def __hash__(self) -> int:
        return self.number or id(self) >> 4

    def next_child_path(self) -> int:
        self.children += 1
        rank = min((self.path >> _PATH_HASH_BITS) + self.children, _PATH_RANK_MAX)
        return rank << _PATH_HASH_BITS | (self.path * _PATH_MULTIPLIER + self.children) % _PATH_MODULUS

    @property
    def is_cancelled(self) -> bool:
        """Whether it was asked to stop, by the invocation's cancellation or another. It may still be cleaning up."""
        return self.request is not None or self.cancelling() > 0

    @property
    def is_too_late(self) -> bool:
        """Whether the cancellation has not reached it, but applies to it all the same."""
        return self.request is None and self.is_told

    def note_cancellation(self) -> None:
        self.is_told = True

    def get_coro(self) -> Any:
        return cast("TaskCoroutine", super().get_coro()).coroutine

    def cancel(self, msg: Any = None) -> bool:
        if self.done():
            return super().cancel(msg)
        loop: Any = self.get_loop()
        cause = sys.exception()
        is_passed_on = isinstance(cause, TaskCancelled) and self.serial <= cause.last_serial
        request = cast("TaskCancelled", cause).request if is_passed_on else None
        if msg is not None and is_anyio_reason(msg):
            if getattr(awaited_future(self), "outlasts_scopes", False):
                loop.anyio.stop_spinning()
                return True
            if msg == self._anyio_reason or loop.anyio.defer(self, msg, request):
                return True
            if request is not None:
                self._anyio_reason = msg
                loop.anyio.stop_spinning()
        elif self.defers_cancel and request is None:
            self._deferred_cancels += 1
            return True
        is_first = request is not self.request
        if request is not None and request.puts_off is not None and request.puts_off(self, is_first=is_first):
            self.request = request
            return True
        if request is not None and is_first:
            self.request = request
            self._requests += 1
            request.on_reach(self)
            on_missed = partial(self._miss, request, awaited_future(self))
            cast("TaskCoroutine", super().get_coro()).replace_next_cancel(request, loop, on_missed)
        return super().cancel(msg)

    def stop_deferring(self, *, is_overdue: bool) -> bool:
        """Carry out the deferred cancellations, and return whether there were any.

        The invocation's own goes first: it will be raised at this wait, and a TimeoutError would skip the refund."""
        if self.request is not None and not is_overdue:
            self.defers_cancel = False
            return False
        count, self._deferred_cancels, self.defers_cancel = self._deferred_cancels, 0, False
        for _ in range(count):
            self.cancel()
        return count > 0

    def hold_back(self, gate_of: Callable[[DurableTask[Any]], asyncio.Future[None] | None]) -> None:
        """Each time it is woken, first wait for the future that ``gate_of`` returns, if any. An error is not held
        back, and the invocation's cancellation ends this."""
        steps = cast("TaskCoroutine", super().get_coro())
        resume, task = steps.send, ref(self)

        def send(value: Any) -> Any:
            gate = gate_of(cast("DurableTask[Any]", task()))
            return resume(value) if gate is None else next(gate.__await__())

        steps.send = send

    def _miss(self, request: CancelRequest, awaited: object) -> None:
        self.has_missed = True
        if request.on_missed is not None:
            request.on_missed(self, awaited)

    # A handler that catches `Cancelled` does not have to call `uncancel`. asyncio is told of the invocation's
    # cancellations only where it needs them to tell a cancellation from a timeout.

    def cancelling(self) -> int:
        """From Python 3.13 on, a task group that raises errors cancels its task again if this is above zero."""
        count = super().cancelling() + self._deferred_cancels
        return count - self._requests if self._is_leaving_group else count

    def uncancel(self) -> int:
        if self._deferred_cancels:  # The task has left the block of such a timeout.
            self._deferred_cancels -= 1
        else:
            super().uncancel()
        count = super().cancelling() + self._deferred_cancels
        self._requests = min(self._requests, count)
        return count - min(self._requests, self._requests_before_timeout)

    def enter_timeout(self) -> int:
        return self._requests

    async def leave_timeout(
        self, leave: Callable[[], Awaitable[Any]], error: BaseException | None, requests_before: int
    ) -> Any:
        """Run ``Timeout.__aexit__``. If the timeout has interrupted the cleanup of a cancellation, the cancellation
        goes on, and so ``except Cancelled`` must still match.

        Before Python 3.11.3, a timeout raises TimeoutError only if `uncancel` returns zero. So the cancellations that
        came before the timeout began are hidden from it.
        """
        self._requests_before_timeout = requests_before if sys.version_info < (3, 11, 3) else 0
        try:
            result = await leave()
            if type(error) is asyncio.CancelledError and self.request is not None and self._requests > requests_before:
                raise TaskCancelled.of(self.request, self.get_loop()) from error
            return result
        finally:
            self._requests_before_timeout = 0
            del self, leave, error  # The traceback of the task's error holds this frame.

    async def leave_group(
        self,
        leave: Callable[[type[BaseException] | None, BaseException | None, TracebackType | None], Awaitable[Any]],
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> Any:
        """Run ``TaskGroup.__aexit__`` so that it passes the invocation's cancellation on, in each release of Python.

        Python 3.11 takes a subclass of CancelledError for a failure. And all releases drop a cancellation that arrives
        while the group waits for tasks that it has cancelled already.
        """
        is_cancelled, earlier = isinstance(error, TaskCancelled), self.request
        kind = None if error is None else asyncio.CancelledError if is_cancelled else type(error)
        self._is_leaving_group = True
        try:
            return await leave(kind, error, trace)
        except (asyncio.CancelledError, BaseExceptionGroup) as raised:
            if isinstance(raised, TaskCancelled) or self.request is None:
                raise
            if not is_cancelled and self.request is earlier:
                raise
            cancelled = TaskCancelled.of(self.request, self.get_loop())
            if not isinstance(raised, BaseExceptionGroup):
                raise cancelled from None
            raise BaseExceptionGroup(raised.message, [*raised.exceptions, cancelled]) from None
        finally:
            self._is_leaving_group = False
            del self, leave, error, trace  # The traceback of the task's error holds this frame.


wrap_task_group_exit(DurableTask, DurableTask[Any].leave_group)
wrap_timeouts(DurableTask)


def cancel_task(task: DurableTask[Any], request: CancelRequest, message: str | None = None) -> None:
    """Cancel a task, and what it awaits, because the invocation was cancelled."""
    try:
        raise TaskCancelled.of(request, task.get_loop())
    except TaskCancelled:
        task.cancel(message)
