"""The functions with which a long step records its progress, and continues from it when it runs again."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Generator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar
from threading import get_ident
from typing import Any, TypeVar, overload

from holdfast._calls import wire
from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.journal.size import too_large
from holdfast._handler.steps.model.interruption import Interrupted, raise_if_interrupted
from holdfast._handler.steps.model.notes import HANDOVER_POLL_SECONDS, Handover, StepNotes
from holdfast._handler.steps.process.execution import note_progress
from holdfast._handler.steps.process.thread_call import is_result_unneeded
from holdfast._handler.steps.reports.progress_sender import INCREMENT_BYTES_MAX, ProgressSender
from holdfast._handler.steps.reports.reporting import notes_of, running_step
from holdfast._values.changes import LossyValue
from holdfast._values.notes import for_reader
from holdfast._values.type_form import TypeForm
from holdfast.errors import InvalidValue, TerminalError
from holdfast.serde import Serde, as_serde, serde_of_report
from holdfast_proto.journal.framing import SIZE_ADVICE, STEP_INCREMENTS_MAX
from holdfast_proto.system.asyncio_internals import count_callbacks, running_loop

T = TypeVar("T")
D = TypeVar("D")

PROGRESS_BYTES_MAX = 256 * 1024
"""Largest progress of a step. The start of each attempt carries that of all its open steps."""
ENCODED_PROGRESS_BYTES_MAX = 2 * PROGRESS_BYTES_MAX
"""The most that a node takes, which leaves room for a codec."""
HANDED_OVER = "this process is stopping, so the step continues from its progress in another"

_ALLOWS_HANDOVER: ContextVar[bool] = ContextVar("holdfast_allows_handover", default=True)


def heartbeat() -> None:
    """From a step that has a ``heartbeat_timeout``: report that it is making progress, so that this time starts again::

        def transcode(video: str) -> None:
            for frame in frames(video):
                encode(frame)
                heartbeat()

    It stores nothing, so it may be called often. With or without that option, the calls that wait behind the step are
    not reported as stuck."""
    invocation, _ = running_step("heartbeat")
    note_progress(invocation)


def record_progress(value: Any, /, *, serde: Serde[Any] | None = None) -> Awaitable[None]:
    """From a long step: store a small value from which it continues if it runs again, after a crash or a failure::

        async def export(pages: int) -> None:
            for page in range(last_progress(int, 0), pages):
                await upload(page)
                await record_progress(page + 1)

    Each value replaces the previous one. Awaiting the result waits until the value is durable, unless the node is
    gone or the app is served in request-response mode. A plain ``def`` step calls it without ``await``, and blocks.

    Once a step has called `last_progress`, a stopping process *hands it over* here: the value is stored, the call
    raises a ``BaseException``, and the step continues in the next process without using an attempt. So record only
    what is done, such as after a commit. Whatever the step returns or raises afterwards is discarded. There is no
    handover in an ``at_most_once`` step, in a transaction step, or in a task that nothing awaits. A step with others
    beside it is handed over when those have ended or have reached a record too.

    Progress resets neither the step's count of failures nor its ``timeout``. When a step runs again, readers are told
    to discard the stream items that it has emitted, even if it continues from its progress.
    """
    invocation, step = running_step("record_progress")
    chosen = serde if serde is not None else serde_of_report(value)
    content = wire.write_value(chosen, value, "the progress of a step")
    if len(content) > PROGRESS_BYTES_MAX:
        raise _too_large(len(content), PROGRESS_BYTES_MAX)
    if invocation.payloads is not None and invocation.payloads.encoded_size(content) > ENCODED_PROGRESS_BYTES_MAX:
        raise too_large("the progress of a step", len(content), ENCODED_PROGRESS_BYTES_MAX, invocation.rules)
    return _report(invocation, step, content, may_hand_over=_ALLOWS_HANDOVER.get())


def increment_limits() -> tuple[int, int] | None:
    """From a step: return the most bytes and the most values that `record_increments` takes.

    The result is None on Lambda, and while the step has lost its node."""
    attempt = running_step("increment_limits")[0].active_attempt
    sender = None if attempt is None else attempt.progress_sender()
    return (sender.increment_bytes_max, STEP_INCREMENTS_MAX) if sender and sender.increment_bytes_max else None


def record_increments(increments: Sequence[bytes], /) -> Awaitable[None]:
    """Like `record_progress`, for progress that is a growing list. Pass the whole list; only its changed end is sent.
    A stopping process does not hand the step over here.

    Use it once `increment_limits` has returned limits. Raises TerminalError if the list exceeds them."""
    invocation, step = running_step("record_increments")
    bytes_max, count_max = increment_limits() or (INCREMENT_BYTES_MAX, STEP_INCREMENTS_MAX)
    if (size := sum(map(len, increments))) > bytes_max:
        raise _too_large(size, bytes_max)
    if len(increments) > count_max:
        raise TerminalError(f"a step has {len(increments):,} increments, the limit is {count_max:,}", code=413)
    return _report(invocation, step, tuple(increments), may_hand_over=False)


def last_increments() -> tuple[bytes, ...]:
    """From a step: return the list that it last passed to `record_increments`, in this execution or an earlier one."""
    return notes_of(*running_step("last_increments")).increments or ()


@contextmanager
def without_handover() -> Generator[None]:
    """In this block, a step uses progress although it can't be ended at a record, or does not continue from there."""
    token = _ALLOWS_HANDOVER.set(False)
    try:
        yield
    finally:
        _ALLOWS_HANDOVER.reset(token)


def _too_large(size: int, bytes_max: int) -> TerminalError:
    message = f"the progress of a step has {size:,} bytes, the limit is {bytes_max:,}"
    return TerminalError(f"{message}: store it elsewhere, and record a reference; {SIZE_ADVICE}", code=413)


def _report(
    invocation: Invocation, step: int, content: bytes | tuple[bytes, ...], *, may_hand_over: bool
) -> Awaitable[None]:
    """Replace a step's progress or its increments."""
    raise_if_interrupted()
    notes = notes_of(invocation, step)
    if notes.handover is Handover.ENDED:
        raise Interrupted(HANDED_OVER)
    if is_result_unneeded():
        if notes.is_cut_off:  # Lambda thaws this thread with the next request, which continues the same work.
            raise TimeoutError("the step was stopped before its function's time-out, and continues in another request")
        return _Stored(None)
    note_progress(invocation)
    if isinstance(content, tuple):  # Before the attempt is read: one that adopts the step from now on sends this.
        notes.increments = content
    else:
        notes.progress = content
    attempt = invocation.active_attempt
    sender = None if attempt is None else attempt.progress_sender()
    if sender is None:
        return _Stored(None)
    stored, is_on_loop = sender.add(step, notes), get_ident() == sender.thread
    if stored is not None and not is_on_loop:
        stored.result()
    if not (may_hand_over and notes.resumes):
        return _Stored(stored)
    point = _HandoverPoint(invocation, step, notes, sender)
    if is_on_loop:
        point.pass_unawaited()
        return _Stored(stored, point)
    while point.must_wait():
        time.sleep(HANDOVER_POLL_SECONDS)
    return _Stored(None)


@overload
def last_progress(type: TypeForm[T] | Serde[T], /) -> T | None: ...
@overload
def last_progress(type: TypeForm[T] | Serde[T], default: D, /) -> T | D: ...
@overload
def last_progress(type: Any, default: Any = None, /) -> Any: ...
def last_progress(type: Any, default: Any = None, /) -> Any:
    """From a step: return the value that it last passed to `record_progress`, in this execution or an earlier one, or
    ``default``. Raises InvalidValue if the value does not fit ``type``, which is a type or a `Serde`.

    A step that has called it may be handed over at its next `record_progress`."""
    notes = notes_of(*running_step("last_progress"))
    notes.resumes = notes.resumes or _ALLOWS_HANDOVER.get()
    if (content := notes.progress) is None:
        return default
    try:
        serde = as_serde(type)
        return wire.read_value(serde, for_reader(serde, content), "the progress of the step")
    except InvalidValue as error:
        if isinstance(error.__cause__, LossyValue):  # A retry would not help.
            raise wire.lossy("the progress of the step", error.__cause__) from error
        raise


class _HandoverPoint:
    """A record of a step that resumes from its progress."""

    __slots__ = ("_invocation", "_notes", "_sender", "_step")

    def __init__(self, invocation: Invocation, step: int, notes: StepNotes, sender: ProgressSender) -> None:
        self._invocation = invocation
        self._step = step
        self._notes = notes
        self._sender = sender

    def must_wait(self) -> bool:
        """Return whether to ask again after a pause. Raises Interrupted if the step is handed over."""
        notes = self._notes
        notes.ignores_storing = False
        if notes.handover is not Handover.ENDED:
            notes.handover = self._decide()
        if notes.handover is Handover.ENDED:
            raise Interrupted(HANDED_OVER)
        if notes.handover is Handover.WAITING:
            note_progress(self._invocation)
        return notes.handover is Handover.WAITING

    def pass_unawaited(self) -> None:
        """Raise Interrupted in the call itself if the step is due, and has not awaited its previous record."""
        if self._decide() is Handover.ENDED:
            if self._notes.ignores_storing:
                self._notes.handover = Handover.ENDED
                raise Interrupted(HANDED_OVER)
            self._notes.ignores_storing = True

    def _decide(self) -> Handover:
        decision = self._sender.decide_handover(self._step)
        return decision if decision is Handover.WORKING or _reaches_step() else Handover.WORKING


def _reaches_step() -> bool:
    """Return whether an exception would be passed on. In a background task, it would leave the step's work running."""
    if running_loop() is None:
        return True
    task = asyncio.current_task()
    return task is not None and count_callbacks(task) > 0


class _Stored:
    """An awaitable that completes when a report is stored. Unlike a coroutine, it need not be awaited."""

    __slots__ = ("_point", "_stored")

    def __init__(self, stored: Future[None] | None, point: _HandoverPoint | None = None) -> None:
        self._stored = stored
        self._point = point

    def __await__(self) -> Generator[Any, Any, None]:
        if self._stored is not None:
            yield from asyncio.wrap_future(self._stored).__await__()
        while self._point is not None and self._point.must_wait():
            yield from asyncio.sleep(HANDOVER_POLL_SECONDS).__await__()
