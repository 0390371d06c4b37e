"""Executes durable steps, the functions passed to ``ctx.run``.

An ``async def`` step runs as a task on the process's event loop and a ``def`` step in a thread, never on the handler's
own loop. The result is sent to the node, and reaches the handler only after it is recorded.

A ``def`` step with a timeout, a limit or interceptors also gets a task, which waits for the thread.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Mapping
from contextvars import Context, ContextVar, copy_context
from functools import partial
from os import getpid
from threading import local
from types import FunctionType, MethodType
from typing import Any, Protocol
from weakref import WeakKeyDictionary

import msgspec

from holdfast._handler.interception import AroundStep
from holdfast._handler.invocation import CURRENT, Invocation
from holdfast._handler.steps.abandoned_threads import AbandonedThreads
from holdfast._handler.steps.detached import DetachedSteps
from holdfast._handler.steps.resources import OpenResources, needed_by, needs_resources
from holdfast._handler.threads import Job, WorkerThreads, describe, exit_forked_child
from holdfast._values.hints import result_serde
from holdfast._values.wire import Decode, validate_name, value_decoder
from holdfast.context import Future, StepOptions
from holdfast.errors import UsageError
from holdfast.limit import Limit
from holdfast.retry_policy import RetryPolicy, to_ms
from holdfast.serde import Serde, as_serde
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import FRAME_BYTES_MAX

PROPOSAL_OVERHEAD_BYTES = 64
"""Bytes reserved in a proposal for everything but the value."""
RESULT_BYTES_MAX = FRAME_BYTES_MAX - PROPOSAL_OVERHEAD_BYTES


STARTED_STEPS: ContextVar[list[int] | None] = ContextVar("holdfast_begun_steps", default=None)
"""The list in which the enclosing `saga` collects the completion ids of the steps that its block starts."""


class StepKind(msgspec.Struct, frozen=True):
    """Everything about a step that follows from its function, its name and its result type."""

    name: str
    serde: Serde[Any]
    decode: Decode[Any]
    is_async: bool
    is_plain: bool  # it needs no resources, and is an `async def` or a `def` itself
    name_field: bytes  # the encoded name, as in a Run command


KINDS_MAX = 10_000
"""Most cached kinds; the cache is cleared when it is full."""
_kinds: dict[tuple[Callable[..., Any], str | None], StepKind] = {}


def kind_of(function: Any, options: StepOptions) -> StepKind:
    """Inspect a step's function; ``options`` take precedence. Functions that each call creates anew are not cached."""
    given, hint = options.get("name"), options.get("type")
    plain = function.__func__ if type(function) is MethodType else function
    cached = type(plain) is FunctionType and hint is None and (given is None or type(given) is str)
    if cached and (kind := _kinds.get((plain, given))) is not None:
        return kind
    name = validate_name(describe(function) if given is None else given, "the name of a step", FRAME_BYTES_MAX)
    serde = result_serde(function) if hint is None else as_serde(hint)
    is_async = inspect.iscoroutinefunction(function)
    code = getattr(function, "__code__", None)
    is_unwrapped = code is not None and is_async == bool(code.co_flags & inspect.CO_COROUTINE)
    kind = StepKind(
        name,
        serde,
        value_decoder(serde, f"the result of step {name!r}"),
        is_async,
        is_unwrapped and not needs_resources(function),
        pb.RunCommandMessage(name=name).SerializeToString(),
    )
    if cached and "<locals>" not in plain.__qualname__:
        if len(_kinds) >= KINDS_MAX:
            _kinds.clear()
        _kinds[plain, given] = kind
    return kind


def timeout_of(options: StepOptions) -> float | None:
    """Return the step's timeout in seconds. Raises TypeError, ValueError."""
    timeout = options.get("timeout")
    return None if timeout is None else to_ms(timeout, "timeout") / 1000


class Cancellable(Protocol):
    """A task, or a timer."""

    def cancel(self) -> object: ...


class Step(msgspec.Struct, eq=False):
    """One ``ctx.run`` whose result is not recorded yet."""

    completion_id: int
    name: str
    function: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]
    serde: Serde[Any]
    is_async: bool
    is_plain: bool  # certainly needs no resources
    context: Context
    future: Future[Any] | None  # None while it is detached
    invocation: Invocation  # as seen by the attempt that created it
    retry: RetryPolicy | None = None
    timeout_seconds: float | None = None
    limit: Limit | None = None
    command_index: int = 0
    failures: int = 0  # number of failed executions so far
    elapsed_ms: int = 0  # from its first execution until `started_ms`
    around: AroundStep | None = None
    after: frozenset[int] = frozenset()  # completion ids of the steps that must end before this one starts
    is_last_attempt: bool = False  # abandoned by the handler, so a failure is not retried
    is_backing_off: bool = False  # failed, and waiting for its retry
    started_ms: int = 0  # when this attempt first executed it, on the executor's clock
    first_context: Context | None = None  # `context` as it was before the first execution
    task: Cancellable | None = None
    thread: asyncio.Future[tuple[Any, BaseException | None]] | None = None  # done when a plain `def` has returned
    job: Job | None = None  # the job that runs a plain `def`
    cancelled: bool = False
    again: bool = False  # an earlier attempt may have started it
    has_started: bool = False  # its execution no longer waits for a permit or a thread
    on_end: StepDone | None = None  # callback of the current owner: an attempt, or DetachedSteps
    outcome: tuple[Any, BaseException | None] | None = None  # result or error, if it ended while it was detached
    proposal: bytes = b""  # the frame with its result, once that was sent

    @property
    def is_settled(self) -> bool:
        """Whether the handler has received its result, or has stopped waiting for it."""
        return self.future is not None and self.future.done()

    @property
    def thread_runs(self) -> bool:
        """Whether its function was handed to a thread and has not returned."""
        return self.job is not None and not self.job.has_ended


def new_step(
    kind: StepKind,
    options: StepOptions,
    function: Callable[..., Any],
    args: tuple[Any, ...],
    kwargs: Mapping[str, Any],
    invocation: Invocation,
    completion_id: int,
    future: Future[Any],
) -> Step:
    """Create a step, with a copy of the handler's current context variables."""
    context = copy_context()
    context.run(CURRENT.set, (invocation, False, completion_id))
    step = Step(
        completion_id, kind.name, function, args, kwargs, kind.serde, kind.is_async, kind.is_plain, context, future,
        invocation,
    )  # fmt: skip
    if options:
        step.retry = options.get("retry")
        if "limit" in options:
            step.limit = _limit_of(options)
        if not (step.retry is None or isinstance(step.retry, RetryPolicy)):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise TypeError(f"retry is a RetryPolicy, such as RetryPolicy(max_attempts=3), not {step.retry!r}")
    return step


def _limit_of(options: StepOptions) -> Limit | None:
    """Return the step's limit. Raises TypeError, to which `failure.with_advice` adds the user's line."""
    given = options.get("limit")
    limit = Limit(name=given) if isinstance(given, str) else given
    if limit is None:
        return None
    if not isinstance(limit, Limit):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise TypeError(f"the limit of a step is a Limit or the name of one, not {limit!r}")
    if not limit.name and (limit.rate or limit.at_once is None):
        raise TypeError(f"{limit!r} needs a name: a step's limit without one holds in one process, as Limit(5)")
    if "{" in limit.name or "}" in limit.name:
        raise TypeError(f"nothing is put between the braces of {limit.name!r} for a step: make it an f-string")
    return limit


StepDone = Callable[[Step, Any, BaseException | None], None]
"""Called on the event loop with the result or the error."""


class StepWatch(Protocol):
    def step(self, step: Step, done: StepDone) -> StepDone:
        """Observe the start of an execution, and return the callback for its end: ``done`` or a wrapper of it."""
        ...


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
        step.is_backing_off = step.has_started = False
        step.thread = None
        if step.first_context is None:
            step.first_context = step.context.copy()
        else:  # A retry must not see the variables that a failed execution has set.
            step.context = step.first_context.copy()
        if self.watch is not None:
            done = self.watch.step(step, done)
        has_local_limit = step.limit is not None and not step.limit.name
        if step.timeout_seconds is not None or has_local_limit or step.around is not None:
            self._run_async(step, self._within_limits(step), done)
            return
        if step.is_plain:
            self._execute(step, done)
            return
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
    usage_error = UsageError(f"step {step.name!r} can't be called like this: {error}{where}")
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
