"""Separates a step's options from its function's arguments, and validates the options that most steps don't have."""

from __future__ import annotations

import inspect
import operator
from collections.abc import Callable
from functools import lru_cache
from typing import Any, cast

import msgspec

from holdfast._handler.attempt.invocation import outside_replay
from holdfast._handler.capacity.threads import describe
from holdfast._handler.diagnostics.location import caller
from holdfast._handler.steps.model.retry_after import from_response
from holdfast._handler.steps.model.step import StepPolicy
from holdfast._handler.steps.results.exceptions import DeclaredExceptions, declared_exceptions, rebuild_terminal_error
from holdfast._sdk_logger import SdkLogger
from holdfast._values.annotations import signature_of
from holdfast.context import StepOptions
from holdfast.errors import UsageError
from holdfast.limit import Limit, count_step
from holdfast.retry_policy import RetryPolicy, When, finite_or_none, to_ms
from holdfast_proto import protocol_pb2 as pb

logger = SdkLogger()

OPTION_NAMES = frozenset(StepOptions.__annotations__)
COMMON_OPTIONS = frozenset(("name", "type", "retry", "identity"))
"""A step that has no other options needs neither `failure_options` nor `policy_of`."""
WEIGHT_MAX = 1_000_000_000
"""The largest count of a rate."""
_OWN_NAMES = frozenset(("at_most_once", "heartbeat_timeout", "raises", "retry_if"))
"""The options that are not also everyday keywords, as in ``ctx.run(requests.get, url, timeout=5)``."""


def take_options(function: Any, kwargs: dict[str, Any], beside: StepOptions | None = None) -> StepOptions:
    """Remove the step's options from the keywords that were passed with ``function``, and return them.

    A keyword goes to a parameter of its name. If the function takes ``**kwargs``, only an unmistakable option is
    removed: one of `_OWN_NAMES`, a `RetryPolicy` or a `Limit`. Wherever the author may have meant the opposite, a
    warning says where the keyword went. A refusal would stop released programs that are correct.

    ``beside`` are the options of ``ctx.step``, after which all but the unmistakable keywords are plain arguments.
    """
    names = [name for name in kwargs if name in OPTION_NAMES]
    if beside is not None:
        names = [name for name in names if name not in beside and _is_unmistakable(name, kwargs[name])]
    if not names:
        return {}
    declared, takes_any = _keywords_of(function)
    options: Any = {}
    for name in names:
        is_unmistakable = _is_unmistakable(name, kwargs[name])
        is_option = name not in declared and (is_unmistakable or not takes_any)
        if is_unmistakable if name in declared else takes_any:
            _warn_of_keyword(describe(function), name, is_option)
        if is_option:
            options[name] = kwargs.pop(name)
    return cast("StepOptions", options)


def _is_unmistakable(name: str, value: object) -> bool:
    return name in _OWN_NAMES or isinstance(value, RetryPolicy | Limit)


def _keywords_of(function: Any) -> tuple[set[str], bool]:
    """Return the keywords that the function declares, and whether it may take others."""
    try:
        parameters = signature_of(function).parameters.values()
    except (TypeError, ValueError):
        return set(), True
    declared = {each.name for each in parameters if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY)}
    return declared, any(each.kind is each.VAR_KEYWORD for each in parameters)


@lru_cache(maxsize=1_000)
def _warn_of_keyword(function: str, name: str, is_option: bool) -> None:
    logger.warning(
        "%(name)s= could be an argument of %(function)s or an option of its step, and is used as %(use)s, in "
        "%(where)s. For an argument, write partial(%(function)s, %(name)s=...). For an option, write "
        "ctx.step(%(name)s=...)(%(function)s, ...), or give commit or undo a function without parameters",
        {"name": name, "function": function, "use": "an option" if is_option else "an argument", "where": caller()},
        extra=outside_replay(),
    )


class FailureOptions(msgspec.Struct, frozen=True):
    """The options that decide how a step fails. They are validated even if its result is recorded."""

    timeout_seconds: float | None
    heartbeat_seconds: float | None
    raises: DeclaredExceptions | None
    decode: Callable[[pb.Failure], Exception]  # rebuilds the step's exception


def failure_options(options: StepOptions) -> FailureOptions:
    """Validate the options that decide how a step fails. Raises TypeError, ValueError, UsageError."""
    timeout = finite_or_none(options.get("timeout"))
    timeout_seconds = None if timeout is None else to_ms(timeout, "timeout") / 1000
    heartbeat = finite_or_none(options.get("heartbeat_timeout"))
    heartbeat_seconds = None if heartbeat is None else to_ms(heartbeat, "heartbeat_timeout") / 1000
    if heartbeat_seconds == 0:
        raise ValueError("heartbeat_timeout must be above zero; leave it out for a step that may be silent")
    raises = declared_exceptions(options) if "raises" in options or "retry_if" in options else None
    decode: Callable[[pb.Failure], Exception] = rebuild_terminal_error if raises is None else raises.rebuild
    return FailureOptions(timeout_seconds, heartbeat_seconds, raises, decode)


def policy_of(options: StepOptions, failures: FailureOptions) -> StepPolicy:
    """Validate and return the options beyond `COMMON_OPTIONS`. Raises TypeError, UsageError."""
    limit, retry_after = _limit_of(options), _retry_after_of(options)
    for name in ("pause_limit", "at_most_once"):
        if not isinstance(options.get(name), bool | None):
            raise UsageError(f"{name} must be True or False, got {options.get(name)!r}, in {caller()}")
    pauses_limit, at_most_once = bool(options.get("pause_limit")), bool(options.get("at_most_once"))
    weight = None if options.get("weight") is None else check_weight(options.get("weight"), "weight")
    if (weight is not None or pauses_limit) and (limit is None or not limit.name):
        option = "pause_limit" if weight is None else "weight"
        raise UsageError(
            f"{option} needs a limit with a name, such as Limit(name='model', rate='300/m'), in {caller()}"
        )
    if weight is not None and limit is not None and limit.at_once and not limit.rate:
        raise UsageError(f"weight counts against a rate, but {limit!r} has none, in {caller()}")
    sets_delay = retry_after is not None and not pauses_limit
    if at_most_once and (options.get("retry") is not None or options.get("retry_if") is not None or sets_delay):
        raise UsageError(
            f"a step with at_most_once is never retried, so it takes no retry, retry_if or retry_after, in {caller()}"
        )
    if limit is not None:
        count_step(limit)
    return StepPolicy(
        timeout_seconds=failures.timeout_seconds,
        heartbeat_seconds=failures.heartbeat_seconds,
        limit=limit,
        raises=failures.raises,
        retry_after=retry_after,
        pauses_limit=pauses_limit,
        weight=weight,
        at_most_once=at_most_once,
    )


def _retry_after_of(options: StepOptions) -> Callable[[Any], When | None] | None:
    """Return the function that reads the delay of a retry from an exception. Raises UsageError."""
    retry_after: Any = options.get("retry_after")
    if retry_after is None or retry_after is False:
        return None
    if retry_after is True:
        return from_response
    if callable(retry_after) and not (isinstance(retry_after, type) or inspect.iscoroutinefunction(retry_after)):
        return cast("Callable[[Any], When | None]", retry_after)
    raise UsageError(f"retry_after must be True or a plain function, got {retry_after!r}, in {caller()}")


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
