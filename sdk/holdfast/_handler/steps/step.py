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
import operator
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
from holdfast._handler.steps.retry_after import from_headers
from holdfast._handler.threads import Job, describe
from holdfast._values.hints import result_serde
from holdfast._values.wire import Decode, validate_name, value_decoder
from holdfast.context import Future, StepOptions
from holdfast.errors import UsageError
from holdfast.limit import Limit
from holdfast.retry_policy import RetryPolicy, When, to_ms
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
    raises: DeclaredExceptions | None = None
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
) -> Step:
    """Create a step, with a copy of the handler's current context variables."""
    context = copy_context()
    # Code in the step reads CURRENT as (invocation, is_handler, completion id), to attribute its logs and items.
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
            raise TypeError(f"retry must be a RetryPolicy, such as RetryPolicy(max_attempts=3), got {step.retry!r}")
        if not _RARE_OPTIONS.isdisjoint(options):
            _set_rare_options(step, options)
    return step


_RARE_OPTIONS = frozenset(("retry_after", "pause_limit", "weight", "at_most_once"))
WEIGHT_MAX = 1_000_000_000
"""The largest count of a rate."""


def _set_rare_options(step: Step, options: StepOptions) -> None:
    """Validate `_RARE_OPTIONS`, and store them in the step. Raises UsageError."""
    retry_after: Any = options.get("retry_after")
    if retry_after is True:
        step.retry_after = from_headers
    elif callable(retry_after) and not (isinstance(retry_after, type) or inspect.iscoroutinefunction(retry_after)):
        step.retry_after = cast("Callable[[Any], When | None]", retry_after)
    elif retry_after is not None and retry_after is not False:
        raise UsageError(f"retry_after must be True or a plain function, got {retry_after!r}, in {caller()}")
    for name in ("pause_limit", "at_most_once"):
        if not isinstance(options.get(name), bool | None):
            raise UsageError(f"{name} must be True or False, got {options.get(name)!r}, in {caller()}")
    step.pauses_limit, step.at_most_once = bool(options.get("pause_limit")), bool(options.get("at_most_once"))
    if (weight := options.get("weight")) is not None:
        step.weight = check_weight(weight, "weight")
    if (step.weight is not None or step.pauses_limit) and (step.limit is None or not step.limit.name):
        option = "pause_limit" if step.weight is None else "weight"
        raise UsageError(
            f"{option} needs a limit with a name, such as Limit(name='model', rate='300/m'), in {caller()}"
        )
    if step.weight is not None and step.limit is not None and step.limit.at_once and not step.limit.rate:
        raise UsageError(f"weight counts against a rate, but {step.limit!r} has none, in {caller()}")
    sets_delay = step.retry_after is not None and not step.pauses_limit
    if step.at_most_once and (step.retry is not None or options.get("retry_if") is not None or sets_delay):
        raise UsageError(
            f"a step with at_most_once is never retried, so it takes no retry, retry_if or retry_after, in {caller()}"
        )


def check_weight(weight: Any, what: str) -> int:
    """Return a weight as an int. Raises UsageError."""
    try:
        number = -1 if isinstance(weight, bool) else operator.index(weight)
    except TypeError:
        number = -1
    if not 0 <= number <= WEIGHT_MAX:
        raise UsageError(f"{what} must be an integer from 0 to {WEIGHT_MAX:,}, got {weight!r}, in {caller()}")
    return number


def _limit_of(options: StepOptions) -> Limit | None:
    """Return the step's limit. Raises TypeError, to which `failure.with_advice` adds the user's line."""
    given = options.get("limit")
    limit = Limit(name=given) if isinstance(given, str) else given
    if limit is None:
        return None
    if not isinstance(limit, Limit):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise TypeError(f"the limit of a step must be a Limit or the name of one, got {limit!r}")
    if not limit.name and (limit.rate or limit.at_once is None):
        raise TypeError(
            f"{limit!r} needs a name: an unnamed limit of a step can only cap concurrency in one process, as Limit(5) "
            "does"
        )
    if "{" in limit.name or "}" in limit.name:
        raise TypeError(f"the braces of {limit.name!r} are not filled in for a step: make it an f-string")
    return limit


StepDone = Callable[[Step, Any, BaseException | None], None]
"""Called on the event loop with the result or the error."""
