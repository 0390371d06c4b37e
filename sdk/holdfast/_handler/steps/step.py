"""The description and execution state of one durable step, built from the arguments of ``ctx.run``.

An *attempt* is one run of the handler; an *execution* is one call of the step's function, which a retry repeats. A step
is *detached* while it has outlived its attempt and waits for the next one to adopt it. Its *completion id* is the
number under which the journal records its result. *Resources* are objects, such as a connection pool, that the process
opens once and passes to the parameters that default to ``needs(provider)``. A *permit* is the right to run under a
concurrency or rate limit.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Mapping
from contextvars import Context, ContextVar, copy_context
from types import FunctionType, MethodType
from typing import Any, Protocol, cast

import msgspec

from holdfast._handler.diagnostics.location import caller
from holdfast._handler.interception import AroundStep
from holdfast._handler.invocation import CURRENT, Invocation
from holdfast._handler.steps.exceptions import DeclaredExceptions
from holdfast._handler.steps.resources import needs_resources
from holdfast._handler.threads import Job, describe
from holdfast._values.hints import result_serde
from holdfast._values.wire import Decode, validate_name, value_decoder
from holdfast.context import Future, StepOptions
from holdfast.errors import UsageError
from holdfast.handler import Handler, Keyed
from holdfast.limit import Limit
from holdfast.retry_policy import RetryPolicy, When
from holdfast.serde import Serde, as_serde
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import FRAME_BYTES_MAX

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
_kinds: dict[tuple[Callable[..., Any], str | None, Any], StepKind] = {}  # by function, name and type


def kind_of(function: Any, options: StepOptions) -> StepKind:
    """Return what follows from a step's function; ``options`` take precedence. Raises UsageError."""
    plain = function.__func__ if type(function) is MethodType else function
    if type(plain) is not FunctionType:
        _check_callable(function)
        return _inspect(function, options)
    key = (plain, options.get("name"), options.get("type"))
    try:
        return _kinds[key]
    except (KeyError, TypeError):  # An option may be unhashable.
        pass
    kind = _inspect(function, options)
    # Functions that each call creates anew are not cached.
    if key[2] is None and (key[1] is None or type(key[1]) is str) and "<locals>" not in plain.__qualname__:
        if len(_kinds) >= KINDS_MAX:
            _kinds.clear()
        _kinds[key] = kind
    return kind


def _check_callable(function: Any) -> None:
    """Raise UsageError for a value that can only have been passed to ``ctx.run`` by mistake."""
    if not callable(function):
        remedy = ", as in ctx.run(function, argument), without calling it" if inspect.isawaitable(function) else ""
        if isinstance(function, str):
            remedy = f" (a name is an option: ctx.step(name={function!r})(function, argument))"
        raise UsageError(f"ctx.run takes a function and its arguments{remedy}, not {function!r}, in {caller()}")
    if isinstance(function, Handler | Keyed):
        handler = cast("Handler[..., Any] | Keyed[..., Any]", function)
        key = "[key]" if isinstance(function, Keyed) else ""
        raise UsageError(
            f"{handler.definition.path} is a handler, and ctx.run is for functions, in {caller()}: write "
            f"ctx.call({handler.name}{key}, ...), or ctx.send to continue without its result"
        )


def _inspect(function: Any, options: StepOptions) -> StepKind:
    given, hint = options.get("name"), options.get("type")
    name = validate_name(describe(function) if given is None else given, "the name of a step", FRAME_BYTES_MAX)
    serde = result_serde(function) if hint is None else as_serde(hint)
    is_async = inspect.iscoroutinefunction(function)
    code = getattr(function, "__code__", None)
    is_unwrapped = code is not None and is_async == bool(code.co_flags & inspect.CO_COROUTINE)
    return StepKind(
        name,
        serde,
        value_decoder(serde, f"the result of step {name!r}"),
        is_async,
        is_unwrapped and not needs_resources(function),
        pb.RunCommandMessage(name=name).SerializeToString(),
    )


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
    command_index: int = 0
    retry: RetryPolicy | None = None
    timeout_seconds: float | None = None
    limit: Limit | None = None
    raises: DeclaredExceptions | None = None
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
    retry_after: Callable[[Any], When | None] | None = None
    requested_ms: int | None = None  # the delay that its last failure has asked for
    pauses_limit: bool = False
    weight: int | None = None
    at_most_once: bool = False
    start_token: int = 0  # with `at_most_once`, the token of a request to start that has no answer yet
    has_timed_out: bool = False

    @property
    def is_settled(self) -> bool:
        """Whether the handler has received its result, or has stopped waiting for it."""
        return self.future is not None and self.future.done()

    @property
    def may_have_run(self) -> bool:
        """Whether its function was called, or handed to a thread."""
        return self.has_started or self.job is not None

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
    command_index: int,
) -> Step:
    """Create a step with its retry policy, and a copy of the handler's current context variables."""
    retry = options.get("retry")
    if not (retry is None or isinstance(retry, RetryPolicy)):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise TypeError(f"retry must be a RetryPolicy, such as RetryPolicy(max_attempts=3), got {retry!r}")
    context = copy_context()
    # Code in the step reads CURRENT as (invocation, is_handler, completion id), to attribute its logs and items.
    context.run(CURRENT.set, (invocation, False, completion_id))
    return Step(
        completion_id, kind.name, function, args, kwargs, kind.serde, kind.is_async, kind.is_plain, context, future,
        invocation, command_index, retry,
    )  # fmt: skip


StepDone = Callable[[Step, Any, BaseException | None], None]
"""Called on the event loop with the result or the error."""
