"""The call of a plain ``def`` step in its thread, and what the code in that thread can ask about it."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from contextvars import Context, ContextVar
from os import getpid
from threading import local
from typing import Any

from holdfast._handler.capacity.threads import Job, exit_forked_child
from holdfast._handler.steps.model.bad_arguments import explain_bad_arguments
from holdfast._handler.steps.model.resources import (
    call_with_unshared_in_thread,
    has_unshared,
)
from holdfast._handler.steps.model.step import IN_DOUBT, TOLD_TO_STOP, Step
from holdfast._handler.steps.process.awaited_threads import is_call_abandoned, is_call_cancelled
from holdfast._handler.steps.process.collector import COLLECTOR
from holdfast._handler.steps.results.error_frames import clear_ended_frames
from holdfast._sdk_logger import SdkLogger
from holdfast._values.parts import PLAIN
from holdfast._values.placeholder import Placeholder

logger = SdkLogger()

THREAD_SCOPE: ContextVar[Callable[[Context], AbstractContextManager[None]]] = ContextVar("holdfast_thread_scope")
"""Creates a context manager that a plain ``def`` step runs in, from the step's context variables. Interceptors run on
the event loop, so they set this to manage resources that belong to the step's thread."""

_NEVER_AWAITABLE = PLAIN | {Placeholder}

_thread_state = local()
"""Holds the ``step`` and ``call`` that the current thread is running."""
_cleanups: dict[Job, set[Callable[[], None]]] = {}


def step_cancelled() -> bool:
    """For long-running plain ``def`` steps: whether the step is asked to stop, because it has timed out, or its
    invocation was cancelled outside a commit, has ended, or continues in another process::

        def export(rows: list[Row]) -> None:
            for row in rows:
                if step_cancelled():
                    return
                ...

    Once this has said yes, what the step returns is no result. A step that never asks keeps its success.
    An ``async def`` step is cancelled like any asyncio task, unless a saga waits for it.
    """
    call: ThreadCall | None = getattr(_thread_state, "call", None)
    if call is None:
        return is_call_cancelled()
    if is_cancelled := call.is_overdue or _thread_state.step.is_settled or is_result_unneeded():
        call.is_cut_short = True
    return is_cancelled


def is_result_unneeded() -> bool:
    """Return whether nothing waits for this thread's step. Its function does not learn that, so it will work on."""
    step: Step | None = getattr(_thread_state, "step", None)
    if step is None:
        return is_call_abandoned()
    if step.stopping is IN_DOUBT or step.is_closed:
        step.tell_to_stop()
    return _thread_state.call.job.abandoned or step.stopping is TOLD_TO_STOP


def is_thread_abandoned() -> bool:
    """Return whether this thread runs an execution whose outcome is not awaited, or is no result."""
    call: ThreadCall | None = getattr(_thread_state, "call", None)
    if call is not None and call.job.abandoned:
        call.is_cut_short = True  # The caller is about to leave work undone.
    return call is not None and call.is_cut_short


def clean_up_after_step(cleanup: Callable[[], None]) -> None:
    """If this thread runs a step, call ``cleanup`` in it once when that ends, before another step gets the thread."""
    if (call := getattr(_thread_state, "call", None)) is not None:
        _cleanups.setdefault(call.job, set()).add(cleanup)


def _run_cleanups(job: Job) -> None:
    for cleanup in _cleanups.pop(job, ()):
        try:
            cleanup()
        except Exception:  # A step that has done its work must not run again.
            logger.exception("the cleanup after a step has failed")


class ThreadCall:
    """One call of a plain ``def``. The thread and the event loop race to begin it or to withdraw it."""

    __slots__ = (
        "_is_opening", "_ticket", "error", "has_returned", "has_succeeded", "is_cut_short", "is_overdue",
        "is_withdrawn", "job", "value",
    )  # fmt: skip

    def __init__(self, job: Job) -> None:
        self.job = job
        self._ticket = [True]  # Removing it is atomic, and costs less than a lock.
        self._is_opening = False  # The thread has got as far as the resources, but not to the function.
        self.is_withdrawn = False
        self.has_returned = False
        self.has_succeeded = False  # The function has returned a value without having been told to stop.
        self.is_overdue = False  # It has timed out, but its success would still count.
        self.is_cut_short = False  # `step_cancelled` has told the function to stop.
        self.value: Any = None
        self.error: BaseException | None = None

    @property
    def has_begun(self) -> bool:
        """A thread that is still opening resources counts, because nothing keeps it from calling the function."""
        return not self._ticket and not self.is_withdrawn and not self.has_failed_to_open

    @property
    def has_failed_to_open(self) -> bool:
        return self.has_returned and self._is_opening

    @property
    def has_awaitable(self) -> bool:
        return type(self.value) not in _NEVER_AWAITABLE and inspect.isawaitable(self.value)

    def close_coroutine(self) -> None:
        if self.has_awaitable and inspect.iscoroutine(self.value):
            self.value.close()

    def _note_open(self) -> None:
        self._is_opening = False

    def take_error(self) -> BaseException | None:
        """Remove and return the error. Its traceback leads back to this call, so the two would form a cycle."""
        error, self.error = self.error, None
        return error

    def drop_error(self) -> None:
        """Free an error that nobody will report, because the thread was abandoned."""
        if (error := self.take_error()) is not None:
            clear_ended_frames(error)

    def when_ended(self, callback: Callable[[], None]) -> None:
        if self.job.has_ended:
            callback()
        else:
            self.job.on_end.append(callback)

    def withdraw(self) -> None:
        """Keep the function from being called, unless the thread has been faster."""
        try:
            self.is_withdrawn = self._ticket.pop()
        except IndexError:
            return

    def run(
        self, step: Step, context: Context, kwargs: Mapping[str, Any], on_begin: Callable[[], None] | None, job: Job
    ) -> None:
        """Call the function, in the job's thread."""
        try:
            self._ticket.pop()
        except IndexError:
            return
        if on_begin is not None:
            on_begin()
        _thread_state.step, _thread_state.call = step, self
        process = getpid()
        try:
            if THREAD_SCOPE in context or (kwargs and has_unshared(kwargs)):
                self._is_opening = True
                with context[THREAD_SCOPE](context) if THREAD_SCOPE in context else nullcontext():
                    if has_unshared(kwargs):
                        self.value = context.run(
                            call_with_unshared_in_thread, step.function, step.args, kwargs, self._note_open
                        )
                    else:
                        self._note_open()
                        self.value = context.run(step.function, *step.args, **kwargs)
            else:
                self.value = context.run(step.function, *step.args, **kwargs)
        except BaseException as problem:  # noqa: BLE001 - it becomes the step's outcome
            self.error = explain_bad_arguments(step, kwargs, problem)
        else:
            self.has_succeeded = not self.is_cut_short
        finally:
            _thread_state.step = _thread_state.call = None
            if _cleanups and getpid() == process:
                _run_cleanups(job)
        self.has_returned = True
        if getpid() != process:
            exit_forked_child(self.error)
        COLLECTOR.after_step_in_thread()  # The call has returned, so finalizers don't count towards its timeout.
