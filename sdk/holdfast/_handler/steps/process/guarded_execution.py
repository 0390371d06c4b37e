"""The execution of a step that needs a task around its function: for a timeout, a limit, interceptors or resources.

An execution that times out can't stop its thread. If a retry would follow, it waits for that thread for a limited time,
and a success still counts. It waits inside its interceptors, which would otherwise roll the work back. Holding back the
retry instead would not do: during a back-off the attempt may end, and continue in another process.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextvars import Context, copy_context
from functools import partial
from time import monotonic
from typing import Any

from holdfast._handler.capacity.threads import HARD_LIMIT_ADVICE, Job, when_all_ended
from holdfast._handler.diagnostics.job_errors import report_late_finish
from holdfast._handler.steps.model.references import STEP_DRAWS
from holdfast._handler.steps.model.resources import (
    call_with_unshared,
    has_unshared,
    needed_by,
)
from holdfast._handler.steps.model.step import CANCELLED, Step, StepDone, StepHolder
from holdfast._handler.steps.process.execution import (
    ON_PROGRESS,
    Execution,
    Facilities,
    NotBegun,
    is_late,
    wrap_exit,
)
from holdfast._handler.steps.process.local_limits import LocalLimit
from holdfast._handler.steps.process.retry_rules import fails_job, thread_wait_seconds
from holdfast._handler.steps.process.thread_call import ThreadCall
from holdfast._sdk_logger import SdkLogger
from holdfast.errors import UsageError
from holdfast_proto.system.asyncio_internals import expire_now

logger = SdkLogger()

RETURNED_GRACE_SECONDS = 1.0
"""How much longer an execution may take if its thread has returned in time, but the event loop has not seen that."""


class GuardedExecution(Execution):
    """The execution of a step with a timeout, an unnamed limit, interceptors or resources."""

    __slots__ = (
        "_called_at",
        "_decision",
        "_has_expired",
        "_has_result",
        "_is_awaiting_thread",
        "_is_cut_off",
        "_is_process_ending",
        "_overdue_until",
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
        self._is_cut_off = False
        self._has_result = False  # The function has returned, and only the interceptors are left.
        self._overdue_until = 0.0  # once its time is up, if its coroutine may wait for its threads until then
        self._is_process_ending = False  # so its thread ends before the retry
        self._thread_wait: asyncio.Event | None = None  # after a timeout; setting it ends the wait for the thread

    @property
    def is_cut_off(self) -> bool:
        return self._is_cut_off

    @property
    def timeout_reason(self) -> str:
        return self._reason

    @property
    def has_timed_out(self) -> bool:
        return self._has_expired or self._overdue_until > 0 or self._timeout.expired()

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
            self._reason, self._is_cut_off = f"was stopped, because {reason}", True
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
        if is_late(queued_at):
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
            self._leave_threads()
            await self._wait_for_threads(error)
            self._warn_unless_awaited()
            if not fails_job(step, error):
                self._expect_late_success()
            raise
        except (SystemExit, KeyboardInterrupt) as error:
            raise wrap_exit(error) from error
        finally:
            self._leave_threads()  # before the permits are released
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
        self._thread_wait = ended = asyncio.Event()
        if self._overdue_until:
            seconds = self._overdue_until - facilities.loop.time()
        else:
            self._log_wait(seconds)
        if seconds > 0:
            withdraw, timer = when_all_ended(threads, ended.set), facilities.loop.call_later(seconds, ended.set)
            try:
                await ended.wait()
            finally:
                withdraw()
                timer.cancel()
        if self._leftovers() and not (step.is_settled or self._is_process_ending):
            facilities.abandoned.note_outlasted(invocation_id, (step.completion_id,))
            advice = "set timeouts on its blocking calls" + ("" if facilities.hard_limit else f"; {HARD_LIMIT_ADVICE}")
            outcome = "fails" if fails_job(step, error) else "is retried"
            logger.warning("%s %s although its thread still runs: %s", step.title, outcome, advice)

    def _log_wait(self, seconds: float) -> None:
        logger.warning("%s has timed out, and waits up to %.3g s for its thread to end", self._step.title, seconds)

    def _thread_wait_seconds(self, error: TimeoutError) -> float:
        return thread_wait_seconds(self._step, error, self._facilities.now_ms(), self._facilities.hard_limit_seconds)

    def _warn_unless_awaited(self) -> None:
        """In request-response mode the invocation may even have been cancelled, which the app can't know yet.

        A job has nothing to undo, and its failure is logged as an error."""
        step = self._step
        if self._thread_wait is None and self._leftovers() and not (step.is_settled or step.invocation.is_job):
            logger.warning(
                "%s has timed out for good while its thread runs, so the handler can't learn of its success: if that "
                "must be undone, use a saga",
                step.title,
            )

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
        """Put the timeout off while the step's threads run, as long as a ``def`` step would wait for its own."""
        step, facilities = self._step, self._facilities
        if self._function_calls() is None and self._awaited_calls() is None:
            return False
        try:
            seconds = self._thread_wait_seconds(TimeoutError(f"step {step.name!r} {self._reason}"))
        except UsageError:  # It is raised again once the step has timed out.
            return False
        if seconds:
            self._overdue_until = facilities.loop.time() + seconds
            if threads := self._awaited_threads():
                self._log_wait(seconds)
            for job in threads:
                facilities.abandoned.add_awaited(step.invocation, step.completion_id, step.name, job)
            end = partial(self._end_overdue, had_threads=bool(threads))
            self._timer = facilities.loop.call_later(seconds, end, context=Context())
            self._after_threads(end)
        return seconds > 0

    def _end_overdue(self, *, had_threads: bool = False) -> None:
        if self._overdue_until and self._timer is not None and not (self._timeout.expired() or self._has_result):
            expire_now(self._timeout)
            if had_threads:
                self._warn_of_lost_work()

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
        if self._is_interrupted:
            call.close_coroutine()
            raise NotBegun
        self._coroutine = call.value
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
