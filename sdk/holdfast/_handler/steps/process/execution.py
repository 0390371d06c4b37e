"""One execution of a step: it waits for what the step needs, calls the function, and reports the outcome.

::

    unnamed limit ─▶ resources ─▶ thread ─▶ the holder's permission ─▶ interceptors ─▶ function
    └───────────── QUEUED ─────────────┘    └─── AWAITING_START ──┘    └────── RUNNING ───────┘

An ``async def`` runs as a task on the process's event loop and a ``def`` in a thread, never on the handler's own loop.
Until it is RUNNING, an execution has had no effect, its timeout does not run, and it can be dropped. The thread is
reserved before the interceptors are entered, so that one which opens a transaction does not hold it in the queue.

`Execution` serves the steps that need a thread at most, with callbacks alone. `GuardedExecution` serves all others, in
a task.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextvars import Context, ContextVar
from enum import Enum, auto
from functools import partial
from time import monotonic
from typing import Any, Protocol

from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.capacity.pool import Pool
from holdfast._handler.capacity.threads import Job, WorkerThreads, when_all_ended
from holdfast._handler.steps.model.bad_arguments import explain_bad_arguments
from holdfast._handler.steps.model.interruption import STEP_CHILDREN
from holdfast._handler.steps.model.resources import (
    OpenResources,
)
from holdfast._handler.steps.model.step import CANCELLED, IN_DOUBT, Step, StepDone
from holdfast._handler.steps.model.wait_table import STOP_SECONDS
from holdfast._handler.steps.process.abandoned_threads import AbandonedThreads
from holdfast._handler.steps.process.awaited_threads import STEP_POOL, AwaitedCalls
from holdfast._handler.steps.process.collector import COLLECTOR
from holdfast._handler.steps.process.function_calls import FUNCTION_CALLS, FunctionCalls
from holdfast._handler.steps.process.hard_limit import HardLimit
from holdfast._handler.steps.process.local_limits import LocalLimits
from holdfast._handler.steps.process.stalls import Stalls
from holdfast._handler.steps.process.task_search import TaskSearch
from holdfast._handler.steps.process.thread_call import ThreadCall
from holdfast._handler.steps.results.error_frames import clear_ended_frames
from holdfast._sdk_logger import SdkLogger
from holdfast_proto.system.asyncio_internals import count_callbacks

logger = SdkLogger()

ON_PROGRESS: ContextVar[Callable[[], None] | None] = ContextVar("holdfast_on_progress", default=None)
"""Restarts the heartbeat timeout of the execution that runs in this context, if it has one."""

STEP_ATTEMPT: ContextVar[int] = ContextVar("holdfast_step_attempt", default=1)
"""The attempt number of the execution that runs in this context."""

LAG_SECONDS = 0.4
"""The event loop lags if work waits this long for its turn."""


def note_progress(invocation: Invocation) -> None:
    """Tell the current execution, and with the next heartbeat the node, that a step is making progress."""
    invocation.has_progress = True
    if (on_progress := ON_PROGRESS.get()) is not None:
        on_progress()


def is_late(queued_at: float) -> bool:
    return monotonic() - queued_at > LAG_SECONDS


class NotBegun(Exception):
    """The outcome of an execution that was dropped before it began, as when the handler no longer waits for it."""


class _Interruption(Enum):
    NOT_REQUESTED = auto()
    PENDING = auto()
    """The function is in a thread or has returned. A coroutine that the thread returns is not awaited."""
    RAISED = auto()


_NOT_REQUESTED, _PENDING, _RAISED = _Interruption


class Facilities(Protocol):
    """What the executions of a process share."""

    loop: asyncio.AbstractEventLoop
    threads: WorkerThreads
    limits: LocalLimits
    stalls: Stalls
    task_search: TaskSearch
    resources: OpenResources
    abandoned: AbandonedThreads
    hard_limit: HardLimit | None
    stop_seconds: float
    serves_one_request: bool
    on_wait: Callable[[Step, Pool], None]
    """Called when a step has to wait for a thread or a permit."""
    on_late: Callable[[Step], None]
    """Called when a step's task starts more than `LAG_SECONDS` late. The step may be cancelled in a callback."""

    @property
    def hard_limit_seconds(self) -> float: ...

    def now_ms(self) -> int: ...

    async def wait_for_leftovers(self, invocation_id: str, until: float, steps: frozenset[int]) -> None: ...


class Execution:
    """The execution of a step that has no timeout, unnamed limit, interceptors or resources."""

    __slots__ = (
        "_call", "_context", "_coroutine", "_done", "_facilities", "_interruption", "_is_called", "_reserved", "_step",
        "_task",
    )  # fmt: skip

    def __init__(self, facilities: Facilities, step: Step, context: Context, done: StepDone) -> None:
        self._facilities = facilities
        self._step = step
        self._context = context
        self._done = done
        self._task: asyncio.Task[Any] | None = None
        self._reserved: Job | None = None  # the claim on a thread, until the function is handed to that thread
        self._call: ThreadCall | None = None
        self._is_called = False  # an `async def` has been entered
        self._coroutine: object = None  # what that call has returned, or what the thread has
        self._interruption = _NOT_REQUESTED

    @property
    def has_begun(self) -> bool:
        return self._is_called or (self._call is not None and self._call.has_begun)

    @property
    def has_timed_out(self) -> bool:
        return False

    @property
    def is_cut_off(self) -> bool:
        return False

    @property
    def timeout_reason(self) -> str:
        return ""

    @property
    def thread_runs(self) -> bool:
        return self._call is not None and not self._call.job.has_ended

    @property
    def is_cut_short(self) -> bool:
        return self._interruption is _RAISED or (self._call is not None and self._call.is_cut_short)

    @property
    def _is_interrupted(self) -> bool:
        return self._interruption is not _NOT_REQUESTED

    @property
    def has_coroutine(self) -> bool:
        return True

    @property
    def awaits_function(self) -> bool:
        return bool(self._awaited_threads())

    def _awaited_threads(self) -> list[Job]:
        calls = self._function_calls() or self._awaited_calls()
        return [] if calls is None else list(calls.running)

    def _function_calls(self) -> FunctionCalls | None:
        calls = self._context.get(FUNCTION_CALLS)
        return calls if calls is not None and calls.running else None

    def _awaited_calls(self) -> AwaitedCalls | None:
        """Return the calls in threads, if the step's coroutine has begun and has made any."""
        pool = self._context.get(STEP_POOL)
        is_running = self._task is not None and self.has_coroutine and self._coroutine is not None
        return pool.awaited if pool is not None and is_running else None

    def _after_threads(self, interrupt: Callable[[], None]) -> None:
        """Call ``interrupt`` as soon as that can't lose the result of a thread."""
        if (functions := self._context.get(FUNCTION_CALLS)) is not None and functions.may_have_result:
            functions.stop(interrupt)
        elif (calls := self._awaited_calls()) is not None and self._task is not None:
            calls.stop(self._task, self._coroutine, interrupt)
        else:
            interrupt()

    @property
    def has_got_ctrl_c(self) -> bool:
        return (children := self._context.get(STEP_CHILDREN)) is not None and children.is_interrupted()

    @property
    def thread(self) -> Job | None:
        return self._call.job if self._call is not None and self.thread_runs else None

    @property
    def task(self) -> asyncio.Task[Any] | None:
        return self._task

    def end_thread_wait(self) -> None:
        raise AssertionError("steps that may time out are guarded")

    def expire(self, reason: str) -> None:
        raise AssertionError("steps that may be cut off are guarded")

    def start(self) -> None:
        if self._step.kind.is_async:
            self._ask()
        else:
            self._reserved = job = Job(self._step.function)
            if self._facilities.threads.reserve(job, self._ask):
                self._wait_for(self._facilities.threads)

    def _ask(self, job: Job | None = None) -> None:
        """Begin now that the step has all that it needs, unless the handler or the holder objects."""
        step = self._step
        if step.is_settled:
            self.refuse_start(NotBegun())
        elif step.holder is not None and step.holder.may_begin(step):
            self._begin()

    def permit_start(self) -> None:
        if self._step.phase is CANCELLED:
            return
        if self._step.is_settled:
            self.refuse_start(NotBegun())
        else:
            self._begin()

    def _begin(self) -> None:
        step, facilities, now = self._step, self._facilities, monotonic()
        if now >= facilities.stalls.clear_until and (delay := facilities.stalls.delay_seconds()):
            facilities.loop.call_later(delay, self.permit_start)
            return
        step.begin(facilities.now_ms())
        if facilities.hard_limit is not None:
            facilities.hard_limit.begin(step)
        if (job := self._reserved) is None:
            self._task = task = facilities.loop.create_task(self._call_async(step.kwargs, now), context=self._context)
            task.add_done_callback(self._task_ended)
            return
        self._reserved, self._call = None, ThreadCall(job)
        facilities.threads.run(job, partial(self._call.run, step, self._context, step.kwargs, None), self._returned)

    def refuse_start(self, error: BaseException) -> None:
        self._release_thread()
        self._done(self._step, None, error)

    def cancel(self) -> None:
        self._abandon_thread()
        if self._task is not None and self._interruption is not _RAISED:  # Otherwise it is cleaning up.
            self._cancel_task(self._task)
        self._release_thread()

    def _cancel_task(self, task: asyncio.Task[Any]) -> None:
        """An at-most-once step that the handler has given up may finish, as its thread would if it had one."""
        if self._step.policy.at_most_once and self._step.is_closed and self.has_begun:
            timer = task.get_loop().call_later(STOP_SECONDS, task.cancel, context=Context())
            task.add_done_callback(lambda _: timer.cancel())
        else:
            task.cancel()

    def interrupt(self) -> None:
        if self._interruption is _NOT_REQUESTED:
            self._interruption = _PENDING
            self._after_threads(partial(self._interrupt_after_threads, self.awaits_function))

    def _interrupt_after_threads(self, had_threads: bool) -> None:
        if self._raise_interruption() and had_threads:
            self._warn_of_lost_work()

    def _warn_of_lost_work(self) -> None:
        title = self._step.title
        logger.warning("%s was stopped before it could return, so the work of its threads has no result", title)

    def interrupt_unless_adopted(self) -> None:
        def interrupt() -> None:
            if self._step.stopping is IN_DOUBT and self._raise_interruption():
                self._step.tell_to_stop()

        if self._function_calls() is None and (calls := self._awaited_calls()) is not None and self._task is not None:
            calls.after_wait(self._task, self._coroutine, interrupt)

    def _raise_interruption(self) -> bool:
        step, task = self._step, self._task
        is_due = step.phase is not CANCELLED and self._interruption is not _RAISED and self.has_coroutine
        if not (is_due and task is not None and task.cancel()):
            return False
        self._interruption = _RAISED
        return True

    def _wait_for(self, pool: Pool) -> None:
        self._step.wait_for_place(self._facilities.now_ms())
        self._facilities.on_wait(self._step, pool)

    def _release_thread(self) -> None:
        job, self._reserved = self._reserved, None
        if job is not None:
            self._facilities.threads.release(job)

    def _abandon_thread(self) -> None:
        if (call := self._call) is not None:
            call.withdraw()
            call.job.abandon()
            call.when_ended(call.drop_error)
            self._facilities.abandoned.add(self._step, call.job)

    async def _call_async(self, kwargs: Mapping[str, Any], queued_at: float | None = None) -> Any:
        step = self._step
        if queued_at is not None and is_late(queued_at):
            await self._report_lag()
        self._is_called = True
        try:
            awaitable = self._coroutine = step.function(*step.args, **kwargs)
        except TypeError as error:
            raise explain_bad_arguments(step, kwargs, error)  # noqa: B904 - the cause is set
        try:
            value = await awaitable
        except (SystemExit, KeyboardInterrupt) as error:
            raise wrap_exit(error) from error
        if step.invocation.may_offer:
            self._note_leftovers()
        return value

    def _note_leftovers(self) -> None:
        """Rule out an offer if the job has left tasks or done-callbacks behind: no line is stored after its output.

        This is called when the function returns, and again after the callbacks that were due then."""
        invocation, own = self._step.invocation, self._task
        has_tasks = self._facilities.task_search.may_find(invocation, besides=own)
        if has_tasks or (own is not None and count_callbacks(own) > 1):  # The first one is `_task_ended`.
            invocation.may_offer = False

    async def _report_lag(self) -> None:
        self._facilities.on_late(self._step)
        await asyncio.sleep(0)

    def _returned(self) -> None:
        call = self._call
        assert call is not None
        if self._step.phase is CANCELLED:
            call.close_coroutine()
        elif not call.has_awaitable:
            self._done(self._step, call.value, call.take_error())
        elif self._interruption is _NOT_REQUESTED:  # such as `lambda: charge(card)` with an async charge
            self._coroutine = call.value
            self._run_task(_awaited(call.value))
        else:
            call.close_coroutine()
            self._done(self._step, None, NotBegun())

    def _run_task(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        self._task = task = self._facilities.loop.create_task(coroutine, context=self._context)
        task.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Task[Any]) -> None:
        self._task = self._coroutine = None
        self._leave_threads()
        error: BaseException | None
        try:
            error = task.exception()
        except asyncio.CancelledError as cancellation:
            clear_ended_frames(cancellation)
            error = asyncio.CancelledError("the step was cancelled by its own code")
            if self._call is not None:
                self._call.close_coroutine()  # It may never have started.
        if self._step.phase is not CANCELLED:
            if self._step.invocation.may_offer:
                self._note_leftovers()
            if self._interruption is _RAISED:
                when_all_ended(self._leftovers(), partial(self._report_interruption, error))
            else:
                self._done(self._step, task.result() if error is None else None, error)
        elif error is not None:
            clear_ended_frames(error)
        if self._is_called:
            COLLECTOR.after_step_on_loop()

    def _leave_threads(self) -> None:
        """Count the calls that outlive the execution as its leftovers. Nothing cancels them, as behind a shield."""
        if (pool := self._context.get(STEP_POOL)) is not None and pool.awaited is not None:
            step = self._step
            for job in pool.awaited.unfinished:
                step.invocation.may_offer = False  # The node must learn of the thread before the run ends.
                self._facilities.abandoned.add_awaited(step.invocation, step.completion_id, step.name, job)

    def _leftovers(self) -> list[Job]:
        return self._facilities.abandoned.awaitable_jobs(self._step.invocation.id, (self._step.completion_id,))

    def _report_interruption(self, error: BaseException | None) -> None:
        if self._step.phase is not CANCELLED:
            self._done(self._step, None, error)


def wrap_exit(error: BaseException) -> RuntimeError:
    wrapped = RuntimeError(f"the step raised {type(error).__name__}")
    wrapped.__cause__ = error
    return wrapped


async def _awaited(awaitable: Awaitable[Any]) -> Any:
    """Await a step, wrapping SystemExit and KeyboardInterrupt, with which a task would stop the whole event loop."""
    try:
        return await awaitable
    except (SystemExit, KeyboardInterrupt) as error:
        raise wrap_exit(error) from error
