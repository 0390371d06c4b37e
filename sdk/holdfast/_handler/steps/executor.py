"""Executes durable steps, the functions passed to ``ctx.run``.

An ``async def`` step runs as a task on the process's event loop and a ``def`` step in a thread, never on the handler's
own loop. The result is sent to the node, and reaches the handler only after it is recorded.

A ``def`` step with a timeout, a limit or interceptors also gets a task, which waits for the thread.

An *execution* is one call of a step's function; a retry is another. *Resources* are shared objects, such as a
connection pool, that are opened on first use and passed to the function. An unnamed limit is enforced here with a
semaphore; a named one is enforced by the nodes before the step gets here.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from contextvars import Context, ContextVar, copy_context
from functools import partial
from os import getpid
from threading import local
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from holdfast._handler.steps.abandoned_threads import AbandonedThreads
from holdfast._handler.steps.detached import DetachedSteps
from holdfast._handler.steps.resources import OpenResources, needed_by
from holdfast._handler.steps.step import Cancellable, Step, StepDone
from holdfast._handler.threads import Job, WorkerThreads, exit_forked_child
from holdfast.errors import UsageError
from holdfast.limit import Limit
from holdfast_proto.framing import FRAME_BYTES_MAX

PROPOSAL_OVERHEAD_BYTES = 64
"""Bytes reserved in a proposal for everything but the value."""
RESULT_BYTES_MAX = FRAME_BYTES_MAX - PROPOSAL_OVERHEAD_BYTES


class StepWatch(Protocol):
    def step(self, step: Step, done: StepDone) -> StepDone:
        """Observe the start of an execution, and return the callback for its end: ``done`` or a wrapper of it."""
        ...


THREAD_SCOPE: ContextVar[Callable[[], AbstractContextManager[None]]] = ContextVar("holdfast_thread_scope")
"""Creates a context manager that a plain ``def`` step runs in. Interceptors run on the event loop, so they set this to
manage resources that belong to the step's thread."""

_thread_state = local()
"""Holds the ``step`` and ``job`` that the current thread is running."""


def step_cancelled() -> bool:
    """For long-running plain ``def`` steps: whether the result is no longer needed, because the step timed out, or its
    invocation was cancelled or continues in another process. A thread can't be stopped from outside::

        def export(rows: list[Row]) -> None:
            for row in rows:
                if step_cancelled():
                    return
                ...

    An ``async def`` step is cancelled like any asyncio task."""
    step: Step | None = getattr(_thread_state, "step", None)
    return step is not None and (_thread_state.job.abandoned or step.is_settled)


class StepExecutor:
    """Runs the steps of all invocations of this process."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        threads: WorkerThreads,
        resources: OpenResources | None = None,
        result_bytes_max: int = RESULT_BYTES_MAX,
    ) -> None:
        self.result_bytes_max = result_bytes_max
        self._loop = loop
        self._threads = threads
        self.resources = resources or OpenResources(loop)
        self.watch: StepWatch | None = None
        self.abandoned = AbandonedThreads()
        self.detached = DetachedSteps(self)
        self._semaphores: WeakKeyDictionary[Limit, asyncio.Semaphore] = WeakKeyDictionary()

    @property
    def stuck(self) -> str:
        """A description of what occupies all threads, while steps have long been waiting for one; otherwise empty."""
        return self._threads.stuck

    def now_ms(self) -> int:
        """Return the monotonic time that measures the duration of steps."""
        return int(self._loop.time() * 1000)

    def start(self, step: Step, done: StepDone) -> None:
        if not step.started_ms:
            step.started_ms = self.now_ms()
        if step.first_context is None:
            step.first_context = step.context.copy()
        else:  # A retry must not see the variables that a failed execution has set.
            step.context = step.first_context.copy()
            step.is_backing_off = step.has_started = False
            step.thread = None
        if self.watch is not None:
            done = self.watch.step(step, done)
        if step.timeout_seconds is not None or step.around is not None or (step.limit and not step.limit.name):
            self._run_async(step, self._within_limits(step), done)
        elif step.is_plain:
            self._execute(step, done)
        else:
            self._execute_with_resources(step, done)

    def _execute_with_resources(self, step: Step, done: StepDone) -> None:
        try:
            needed = needed_by(step.function, step.args, step.kwargs)
        except TypeError as error:  # the arguments do not fit
            done(step, None, error)
            return
        if not needed:
            self._execute(step, done)
            return

        def opened(step: Step, resources: Any, error: BaseException | None) -> None:
            if error is not None:
                done(step, None, error)
            else:
                step.kwargs = {**step.kwargs, **resources}
                self._execute(step, done)

        self._run_async(step, self.resources.of(needed), opened)

    def _execute(self, step: Step, done: StepDone) -> None:
        if not step.is_async:
            self._run_in_thread(step, done)
            return
        step.has_started = True
        try:
            awaitable = step.context.run(step.function, *step.args, **step.kwargs)
        except TypeError as error:
            done(step, None, _explain_bad_arguments(step, error))
            return
        self._run_async(step, awaitable, done)

    async def _within_limits(self, step: Step) -> Any:
        """Run the step under its process-local limit, timeout and interceptors. Raises TimeoutError and its errors."""
        semaphore = None if step.limit is None or step.limit.name else self._semaphore_for(step.limit)
        if semaphore is not None:
            await semaphore.acquire()
        timeout = asyncio.timeout(step.timeout_seconds)
        try:
            async with timeout:
                if step.around is None:
                    return await self._function(step)
                return await step.around(partial(self._function, step), self.resources)
        except TimeoutError:
            if timeout.expired():
                step.has_timed_out = True
                raise TimeoutError(f"step {step.name!r} took longer than {step.timeout_seconds:g} s") from None
            raise
        finally:
            if semaphore is not None:
                if step.thread is None:
                    semaphore.release()
                else:  # A thread can't be stopped, so it holds its permit until it ends.
                    step.thread.add_done_callback(lambda _: semaphore.release())

    async def _function(self, step: Step) -> Any:
        """Open the step's resources and call its function, from within a task."""
        resources = await self.resources.of(needed_by(step.function, step.args, step.kwargs))
        if step.at_most_once and step.may_have_run:
            raise UsageError(f"an interceptor called step {step.name!r} a second time, but it runs at most once")
        step.kwargs = {**step.kwargs, **resources}
        if inspect.iscoroutinefunction(step.function):
            step.has_started = True
            return await step.function(*step.args, **step.kwargs)
        step.thread = ended = self._loop.create_future()
        # Copy the context, because this task has entered it, and an abandoned thread may have too.
        self._in_thread(step, copy_context(), lambda value, error: ended.set_result((value, error)))
        try:
            value, error = await asyncio.shield(ended)
        except asyncio.CancelledError:
            self._abandon_thread(step)
            raise
        if error is not None:
            raise error
        return await value if inspect.isawaitable(value) else value

    def _semaphore_for(self, limit: Limit) -> asyncio.Semaphore:
        semaphore = self._semaphores.get(limit)
        if semaphore is None:
            semaphore = self._semaphores[limit] = asyncio.Semaphore(limit.at_once or 1)
        return semaphore

    def call_later(self, delay_ms: int, callback: Callable[[], None]) -> Cancellable:
        return self._loop.call_later(delay_ms / 1000, callback)

    def cancel(self, step: Step) -> None:
        """Cancel the step's task. A thread can't be cancelled, so its result is dropped."""
        step.cancelled = True
        self._abandon_thread(step)
        if step.task is not None:
            step.task.cancel()

    def _abandon_thread(self, step: Step) -> None:
        if step.job is not None:
            step.job.abandoned = True
            self.abandoned.add(step.invocation.id, step.completion_id, step.job)

    def _run_async(self, step: Step, awaitable: Awaitable[Any], done: StepDone) -> None:
        def finished(task: asyncio.Task[Any]) -> None:
            step.task = None
            error: BaseException | None
            if task.cancelled():
                error = asyncio.CancelledError("the step was cancelled by its own code")
                if inspect.iscoroutine(awaitable):
                    awaitable.close()  # It may never have started.
            else:
                error = task.exception()
            if not step.cancelled:
                done(step, task.result() if error is None else None, error)

        step.task = task = self._loop.create_task(_awaited(awaitable), context=step.context)
        task.add_done_callback(finished)

    def _run_in_thread(self, step: Step, done: StepDone) -> None:
        def ended(value: Any, error: BaseException | None) -> None:
            if step.cancelled:
                if inspect.iscoroutine(value):
                    value.close()
            elif inspect.isawaitable(value):  # such as `lambda: charge(card)` with an async charge
                self._run_async(step, value, done)
            else:
                done(step, value, error)

        self._in_thread(step, step.context, ended)

    def _in_thread(self, step: Step, context: Context, ended: Callable[[Any, BaseException | None], None]) -> None:
        value: Any = None
        error: BaseException | None = None

        def work(job: Job) -> None:
            nonlocal value, error
            if step.cancelled:
                return
            _thread_state.step, _thread_state.job, step.has_started = step, job, True
            process = getpid()
            try:
                if THREAD_SCOPE in context:
                    with context[THREAD_SCOPE]():
                        value = context.run(step.function, *step.args, **step.kwargs)
                else:
                    value = context.run(step.function, *step.args, **step.kwargs)
            except BaseException as problem:  # noqa: BLE001 - it becomes the step's outcome
                error = _explain_bad_arguments(step, problem)
            finally:
                _thread_state.step = _thread_state.job = None
            if getpid() != process:
                exit_forked_child(error)

        step.job = self._threads.submit(work, lambda: ended(value, error), step.function)


def _explain_bad_arguments(step: Step, error: BaseException) -> BaseException:
    """Convert a TypeError from binding the step's arguments into a UsageError, because a retry can't fix it."""
    trace = error.__traceback__
    if not isinstance(error, TypeError) or (trace is not None and trace.tb_next is not None):
        return error
    code = getattr(step.function, "__code__", None)
    where = "" if code is None else f", which is in {code.co_filename}:{code.co_firstlineno}"
    usage_error = UsageError(f"step {step.name!r} can't be called with these arguments: {error}{where}")
    usage_error.__cause__ = error
    return usage_error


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
