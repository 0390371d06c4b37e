"""One execution of a step: it waits for what the step needs, calls the function, and reports the outcome.

::

    unnamed limit ─▶ resources ─▶ thread ─▶ the holder's permission ─▶ interceptors ─▶ function
    └───────────── QUEUED ─────────────┘    └─── AWAITING_START ──┘    └────── RUNNING ───────┘

An ``async def`` runs as a task on the process's event loop and a ``def`` in a thread, never on the handler's own loop.
Until it is RUNNING, an execution has had no effect, its timeout does not run, and it can be dropped. The thread is
reserved before the interceptors are entered, so that one which opens a transaction does not hold it in the queue.

An execution that times out can't stop its thread. If a retry would follow, it waits for that thread for a limited time,
and a success still counts. It waits inside its interceptors, which would otherwise roll the work back. Holding back the
retry instead would not do: during a back-off the attempt may end, and continue in another process.

`Execution` serves the steps that need a thread at most, with callbacks alone. `GuardedExecution` serves all others, in
a task.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextvars import Context, ContextVar, copy_context
from enum import Enum, auto
from functools import partial
from time import monotonic
from typing import Any, Protocol

from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.capacity.pool import Pool
from holdfast._handler.capacity.threads import HARD_LIMIT_ADVICE, Job, WorkerThreads, when_all_ended
from holdfast._handler.diagnostics.job_errors import report_late_finish
from holdfast._handler.steps.model.additions import in_turns
from holdfast._handler.steps.model.bad_arguments import explain_bad_arguments
from holdfast._handler.steps.model.interruption import STEP_CHILDREN
from holdfast._handler.steps.model.references import STEP_DRAWS
from holdfast._handler.steps.model.resources import (
    OpenResources,
    call_with_unshared,
    has_unshared,
    needed_by,
)
from holdfast._handler.steps.model.step import CANCELLED, Step, StepDone, StepHolder
from holdfast._handler.steps.process.abandoned_threads import AbandonedThreads
from holdfast._handler.steps.process.awaited_threads import last_awaited_call
from holdfast._handler.steps.process.collector import COLLECTOR
from holdfast._handler.steps.process.function_calls import FUNCTION_CALLS, FunctionCalls
from holdfast._handler.steps.process.hard_limit import HardLimit
from holdfast._handler.steps.process.local_limits import LocalLimit, LocalLimits
from holdfast._handler.steps.process.retry_rules import thread_wait_seconds
from holdfast._handler.steps.process.stalls import Stalls
from holdfast._handler.steps.process.task_search import TaskSearch
from holdfast._handler.steps.process.thread_call import ThreadCall
from holdfast._handler.steps.results.error_frames import clear_ended_frames
from holdfast._sdk_logger import SdkLogger
from holdfast.errors import UsageError
from holdfast_proto.system.asyncio_internals import count_callbacks

logger = SdkLogger()

ON_PROGRESS: ContextVar[Callable[[], None] | None] = ContextVar("holdfast_on_progress", default=None)
"""Restarts the heartbeat timeout of the execution that runs in this context, if it has one."""

STEP_ATTEMPT: ContextVar[int] = ContextVar("holdfast_step_attempt", default=1)
"""The attempt number of the execution that runs in this context."""

LAG_SECONDS = 0.4
"""The event loop lags if work waits this long for its turn."""
RETURNED_GRACE_SECONDS = 1.0
"""How much longer an execution may take if its thread has returned in time, but the event loop has not seen that."""


def note_progress(invocation: Invocation) -> None:
    """Tell the current execution, and with the next heartbeat the node, that a step is making progress."""
    invocation.has_progress = True
    if (on_progress := ON_PROGRESS.get()) is not None:
        on_progress()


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
        self._coroutine: object = None  # what that call has returned
        self._interruption = _NOT_REQUESTED

    @property
    def has_begun(self) -> bool:
        return self._is_called or (self._call is not None and self._call.has_begun)

    @property
    def has_timed_out(self) -> bool:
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
    def has_coroutine(self) -> bool:
        return True

    @property
    def awaits_function(self) -> bool:
        return self._function_calls() is not None

    def _function_calls(self) -> FunctionCalls | None:
        """Return the plain functions whose end the step's coroutine is to await, instead of being cancelled."""
        if (calls := self._context.get(FUNCTION_CALLS)) is not None and calls.running:
            return calls
        coroutine = self._call.value if self._call is not None and self._call.has_awaitable else self._coroutine
        return None if self._task is None else last_awaited_call(self._task, coroutine)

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
            self._task.cancel()
        self._release_thread()

    def interrupt(self) -> None:
        if self._interruption is _NOT_REQUESTED:
            self._interruption = _PENDING
            if (calls := self._function_calls()) is not None:
                calls.stop(self._raise_interruption)
            else:
                self._raise_interruption()

    def _raise_interruption(self) -> None:
        if self._task is not None and self.has_coroutine and self._task.cancel():
            self._interruption = _RAISED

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
        if queued_at is not None and monotonic() - queued_at > LAG_SECONDS:
            await self._report_lag()
        self._is_called = True
        try:
            awaitable = self._coroutine = step.function(*step.args, **kwargs)
        except TypeError as error:
            raise explain_bad_arguments(step, kwargs, error)  # noqa: B904 - the cause is set
        if step.watched is not None and (followed := step.watched.followed()):
            awaitable = in_turns(awaitable, step.completion_id, followed)
        try:
            value = await awaitable
        except (SystemExit, KeyboardInterrupt) as error:
            raise _wrap_exit(error) from error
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
            self._run_task(_awaited(call.value))
        else:
            call.close_coroutine()
            self._done(self._step, None, NotBegun())

    def _run_task(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        self._task = task = self._facilities.loop.create_task(coroutine, context=self._context)
        task.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Task[Any]) -> None:
        self._task = None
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

    def _leftovers(self) -> list[Job]:
        return self._facilities.abandoned.awaitable_jobs(self._step.invocation.id, (self._step.completion_id,))

    def _report_interruption(self, error: BaseException | None) -> None:
        if self._step.phase is not CANCELLED:
            self._done(self._step, None, error)


class GuardedExecution(Execution):
    """The execution of a step with a timeout, an unnamed limit, interceptors or resources."""

    __slots__ = (
        "_called_at",
        "_decision",
        "_has_expired",
        "_has_result",
        "_is_awaiting_thread",
        "_is_overdue",
        "_is_process_ending",
        "_progress_at",
        "_reason",
        "_thread_wait",
        "_timeout",
        "_timer",
    )

    def __init__(self, facilities: Facilities, step: Step, context: Context, done: StepDone) -> None:
        super().__init__(facilities, step, context, done)
        self._decision: asyncio.Future[BaseException | None] = facilities.loop.create_future()  # None: it may begin
        self._timeout = asyncio.timeout(None)  # cancels the task when `_timer` says so
        self._has_expired = False  # what `_timeout` said when the task ended
        self._timer: asyncio.TimerHandle | None = None  # while the timeout runs
        self._called_at: float | None = None  # when the function was first called, on the loop's clock
        self._progress_at = 0.0  # when the function was called or last reported progress; its thread may write this
        self._reason = ""  # which of its timeouts has expired
        self._is_awaiting_thread = False
        self._has_result = False  # The function has returned, and only the interceptors are left.
        self._is_overdue = False  # Its time is up, but it waits for its `FunctionCalls`.
        self._is_process_ending = False  # so its thread ends before the retry
        self._thread_wait: asyncio.Event | None = None  # after a timeout; setting it ends the wait for the thread

    @property
    def timeout_reason(self) -> str:
        return self._reason

    @property
    def has_timed_out(self) -> bool:
        return self._has_expired or self._is_overdue or self._timeout.expired()

    @property
    def has_coroutine(self) -> bool:
        return not (self._is_awaiting_thread or self._has_result)

    def end_thread_wait(self) -> None:
        self._is_process_ending = True
        self._stop_waiting_for_thread()
        self._end_overdue()

    def _stop_waiting_for_thread(self) -> None:
        self._thread_wait = self._thread_wait or asyncio.Event()
        self._thread_wait.set()

    def expire(self, reason: str) -> None:
        self._stop_waiting_for_thread()
        if self._task is not None and not self._task.done() and not self._timeout.expired():
            if self._timer is not None:
                self._timer.cancel()
            self._reason = f"was stopped, because {reason}"
            self._timeout.reschedule(self._facilities.loop.time())

    def start(self) -> None:
        self._run_task(self._within_limit(monotonic()))

    def _begin(self) -> None:
        self._decision.set_result(None)

    def refuse_start(self, error: BaseException) -> None:
        self._decision.set_result(error)

    def _task_ended(self, task: asyncio.Task[Any]) -> None:
        # The timeout and the context lead back to this execution, and that cycle would keep the step's arguments.
        self._has_expired, self._timeout, self._context = self._timeout.expired(), asyncio.timeout(None), Context()
        super()._task_ended(task)

    async def _within_limit(self, queued_at: float) -> Any:
        if monotonic() - queued_at > LAG_SECONDS:
            await self._report_lag()
        step, facilities = self._step, self._facilities
        if step.again and not facilities.serves_one_request and self._leftovers():  # such as those of a lost request
            until = facilities.loop.time() + facilities.stop_seconds
            await facilities.wait_for_leftovers(step.invocation.id, until, frozenset((step.completion_id,)))
        limit = step.policy.limit
        if limit is None or limit.name:
            return await self._prepare_and_run()
        return await self._with_permits(*self._facilities.limits.of(limit))

    async def _with_permits(self, permits: LocalLimit, *further: LocalLimit) -> Any:
        if permits.is_used_up and permits.is_inline:  # The process still has room for other invocations.
            self._step.wait_for_place(self._facilities.now_ms())
        elif permits.is_used_up:
            self._wait_for(permits)
        acquired_at = await permits.acquire()
        try:
            return await (self._with_permits(*further) if further else self._prepare_and_run())
        finally:
            threads = self._leftovers() if self.thread is None else [self.thread]  # They can't be stopped.
            when_all_ended(threads, partial(permits.release, acquired_at))

    async def _prepare_and_run(self) -> Any:
        step, facilities = self._step, self._facilities
        proceed: Callable[[], Awaitable[Any]]
        try:
            resources = await facilities.resources.of(needed_by(step.function, step.args, step.kwargs))
        except Exception as error:
            if step.around is None:
                raise
            proceed = partial(_raise, error)  # The interceptors see it as the step's failure.
        else:
            kwargs = {**step.kwargs, **resources} if resources else step.kwargs
            proceed = partial(self._call_function, kwargs)
            if has_unshared(resources):
                proceed = partial(call_with_unshared, self._call_function, kwargs, only_async=not step.kind.is_async)
        try:
            if not step.kind.is_async:
                await self._reserve_thread()
            self._ask()
            refusal = await self._decision
            while delay := facilities.stalls.delay_seconds():  # noqa: ASYNC110
                await asyncio.sleep(delay)
            if refusal is not None or step.is_settled:
                raise refusal or NotBegun()
            step.begin(facilities.now_ms())
            if step.policy.timeout_seconds is not None:
                facilities.stalls.expect(self, step.policy.timeout_seconds + facilities.hard_limit_seconds)
            if facilities.hard_limit is not None:
                facilities.hard_limit.begin(step)
            return await self._within_timeout(proceed)
        except TimeoutError as error:
            if self._is_called:
                await asyncio.sleep(0)  # A call that the step has only just cancelled counts after one turn.
            await self._wait_for_threads(error)
            self._expect_late_success()
            raise
        except (SystemExit, KeyboardInterrupt) as error:
            raise _wrap_exit(error) from error
        finally:
            facilities.stalls.forget(self)
            self._release_thread()

    async def _wait_for_threads(self, error: TimeoutError) -> None:
        """Keep a retry from running beside the threads that have timed out. Only the first call waits."""
        step, facilities = self._step, self._facilities
        invocation_id, threads = step.invocation.id, self._leftovers()
        if not threads or self._thread_wait is not None:
            return
        if not (seconds := self._thread_wait_seconds(error)):
            return
        what = f"step {step.name} of {step.invocation.path} ({invocation_id})"
        self._thread_wait = ended = asyncio.Event()
        if not self._is_overdue:
            logger.warning("%s has timed out, and waits up to %.3g s for its thread to end", what, seconds)
            withdraw, timer = when_all_ended(threads, ended.set), facilities.loop.call_later(seconds, ended.set)
            try:
                await ended.wait()
            finally:
                withdraw()
                timer.cancel()
        if self._leftovers() and not (step.is_settled or self._is_process_ending):
            facilities.abandoned.note_outlasted(invocation_id, (step.completion_id,))
            advice = "set timeouts on its blocking calls" + ("" if facilities.hard_limit else f"; {HARD_LIMIT_ADVICE}")
            logger.warning("%s is retried although its thread still runs: %s", what, advice)

    def _thread_wait_seconds(self, error: TimeoutError) -> float:
        return thread_wait_seconds(self._step, error, self._facilities.now_ms(), self._facilities.hard_limit_seconds)

    def _expect_late_success(self) -> None:
        """Let a thread that has outlasted the wait end the step, if it succeeds before the retry does."""
        step, call = self._step, self._call
        if call is not None and self._thread_wait is not None and self.thread_runs and not step.is_settled:
            call.when_ended(partial(_take_late_success, call, step, step.holder, self._reason))

    async def _reserve_thread(self) -> Job:
        if self._reserved is None:
            self._reserved, is_reserved = Job(self._step.function), asyncio.Event()
            if self._facilities.threads.reserve(self._reserved, lambda _: is_reserved.set()):
                self._wait_for(self._facilities.threads)
            try:
                await is_reserved.wait()
            except asyncio.CancelledError:
                self._release_thread()
                raise
        return self._reserved

    async def _within_timeout(self, proceed: Callable[[], Awaitable[Any]]) -> Any:
        """Run the interceptors and the function. Raises TimeoutError and their errors."""
        step = self._step
        try:
            async with self._timeout:
                if step.policy.heartbeat_seconds is not None:
                    ON_PROGRESS.set(self._note_progress)
                if step.policy.has_timeout:
                    self._note_progress()
                    self._start_timer(self._next_timeout(self._progress_at)[0])
                return await (proceed() if step.around is None else step.around(proceed, self._facilities.resources))
        except TimeoutError:
            if self._timeout.expired():
                raise TimeoutError(f"step {step.name!r} {self._reason}") from None
            raise
        finally:
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None

    def _start_timer(self, due: float) -> None:
        # The loop may keep a cancelled timer until it is due, and with it the context, which leads to the step.
        self._timer = self._facilities.loop.call_at(due, self._check_timeout, context=Context())

    def _check_timeout(self) -> None:
        """End the execution, unless its function was called later than its interceptors and still has time."""
        call, now = self._call, self._facilities.loop.time()
        if self._called_at is None and call is not None:  # The thread is about to call the function.
            self._note_progress()
        due, self._reason = self._next_timeout(self._progress_at if self._called_at is None else self._called_at)
        if call is not None and call.has_returned and self._is_awaiting_thread:
            due = max(due, now + RETURNED_GRACE_SECONDS)
        if due > now:
            self._start_timer(due)
        elif not self._awaits_functions():
            self._timeout.reschedule(now)

    def _awaits_functions(self) -> bool:
        """Put the timeout off while the step's `FunctionCalls` run, as long as a ``def`` step would wait for them."""
        step, facilities, calls = self._step, self._facilities, self._function_calls()
        if calls is None:
            return False
        try:
            seconds = self._thread_wait_seconds(TimeoutError(f"step {step.name!r} {self._reason}"))
        except UsageError:  # It is raised again once the step has timed out.
            return False
        if seconds:
            self._is_overdue = True
            for job in calls.running:
                facilities.abandoned.add_awaited(step.invocation, step.completion_id, step.name, job)
            self._timer = facilities.loop.call_later(seconds, self._end_overdue, context=Context())
            calls.stop(self._end_overdue)
        return seconds > 0

    def _end_overdue(self) -> None:
        if self._is_overdue and self._timer is not None and not (self._timeout.expired() or self._has_result):
            self._timeout.reschedule(self._facilities.loop.time())

    def _next_timeout(self, started_at: float) -> tuple[float, str]:
        """Return when the first of the step's timeouts expires, and the words for that."""
        policy, timeouts = self._step.policy, list[tuple[float, str]]()
        if (seconds := policy.timeout_seconds) is not None:
            timeouts.append((started_at + seconds, f"took longer than {seconds:g} s"))
        if (seconds := policy.heartbeat_seconds) is not None:
            timeouts.append((self._progress_at + seconds, f"reported no progress for {seconds:g} s"))
        return min(timeouts)

    def _note_progress(self) -> None:
        self._progress_at = self._facilities.loop.time()

    def _note_call(self) -> None:
        """Start the timeout afresh when the function is first called, which may be in its thread."""
        if self._called_at is None:
            self._called_at = self._progress_at = self._facilities.loop.time()

    async def _call_function(self, kwargs: Mapping[str, Any]) -> Any:
        step = self._step
        is_in_thread = self._call is not None and not self._call.has_failed_to_open
        if step.policy.at_most_once and (self._is_called or is_in_thread):
            raise UsageError(f"an interceptor called step {step.name!r} a second time, but it runs at most once")
        if step.is_settled and not self.has_begun:
            raise NotBegun
        if step.around is not None:  # An interceptor may call the function again.
            self._has_result = False
            STEP_DRAWS.set(step.new_draws())
        if self._facilities.hard_limit is not None and self._called_at is None:  # The timeout starts afresh.
            self._facilities.hard_limit.begin(step)
        if step.kind.is_async:
            self._note_call()
            value = await self._call_async(kwargs)
        else:
            value = await self._call_in_thread(kwargs)
        self._has_result = True
        return value

    async def _call_in_thread(self, kwargs: Mapping[str, Any]) -> Any:
        step = self._step
        job = await self._reserve_thread()  # It has one, unless an interceptor calls it again.
        returned = asyncio.Event()
        self._reserved = None
        self._call = call = ThreadCall(job)
        # Copy the context, because this task has entered it, and an abandoned thread may have too.
        self._facilities.threads.run(
            job, partial(call.run, step, copy_context(), kwargs, self._note_call), returned.set
        )
        self._is_awaiting_thread = True
        try:
            await returned.wait()
        except asyncio.CancelledError:
            if not await self._succeeds_late(call):
                raise
        finally:
            self._is_awaiting_thread = False
        if (error := call.take_error()) is not None:
            raise error
        if not call.has_awaitable:
            return call.value
        if self._interruption is not _NOT_REQUESTED:
            call.close_coroutine()
            raise NotBegun
        return await call.value

    async def _succeeds_late(self, call: ThreadCall) -> bool:
        """After the wait for a thread was cancelled: return whether that was the timeout, and the thread succeeds."""
        has_succeeded = False
        try:
            if self._timeout.expired() and self._step.phase is not CANCELLED:
                call.withdraw()
                call.is_overdue = True
                self._facilities.abandoned.add(self._step, call.job)
                await self._wait_for_threads(TimeoutError(f"step {self._step.name!r} {self._reason}"))
                has_succeeded = call.has_succeeded and not call.has_awaitable
        finally:
            if not has_succeeded:
                self._abandon_thread()
        return has_succeeded


def _take_late_success(call: ThreadCall, step: Step, holder: StepHolder | None, reason: str) -> None:
    """Interceptors have seen the timeout, and may have rolled the work back."""
    if not call.has_succeeded or call.has_awaitable:
        return
    is_taken = step.around is None and holder is not None and holder.take_late_success(step, call.value)
    if not is_taken and step.invocation.is_job and not step.is_closed:
        report_late_finish(step.invocation, reason)


async def _raise(error: Exception) -> Any:
    raise error


def _wrap_exit(error: BaseException) -> RuntimeError:
    wrapped = RuntimeError(f"the step raised {type(error).__name__}")
    wrapped.__cause__ = error
    return wrapped


async def _awaited(awaitable: Awaitable[Any]) -> Any:
    """Await a step, wrapping SystemExit and KeyboardInterrupt, with which a task would stop the whole event loop."""
    try:
        return await awaitable
    except (SystemExit, KeyboardInterrupt) as error:
        raise _wrap_exit(error) from error
