"""Validates the options of ``ctx.step`` that most steps don't have."""

from __future__ import annotations

import inspect
import operator
from collections.abc import Callable
from typing import Any, cast

import msgspec

from holdfast._handler.diagnostics.location import caller
from holdfast._handler.steps.at_most_once import failure_decoder
from holdfast._handler.steps.exceptions import DeclaredExceptions, declared_exceptions, rebuild_terminal_error
from holdfast._handler.steps.retry_after import from_headers
from holdfast._handler.steps.step import StepPolicy
from holdfast.context import StepOptions
from holdfast.errors import UsageError
from holdfast.limit import Limit
from holdfast.retry_policy import When, to_ms
from holdfast_proto import protocol_pb2 as pb

COMMON_OPTIONS = frozenset(("name", "type", "retry", "identity"))
"""A step that has no other options needs neither `failure_options` nor `policy_of`."""
WEIGHT_MAX = 1_000_000_000
"""The largest count of a rate."""


class FailureOptions(msgspec.Struct, frozen=True):
    """The options that decide how a step fails. They are validated even if its result is recorded."""

    timeout_seconds: float | None
    heartbeat_seconds: float | None
    raises: DeclaredExceptions | None
    decode: Callable[[pb.Failure], Exception]  # replaces the future's `decode_failure`


def failure_options(options: StepOptions) -> FailureOptions:
    """Validate the options that decide how a step fails. Raises TypeError, ValueError, UsageError."""
    timeout = options.get("timeout")
    timeout_seconds = None if timeout is None else to_ms(timeout, "timeout") / 1000
    heartbeat = options.get("heartbeat_timeout")
    heartbeat_seconds = None if heartbeat is None else to_ms(heartbeat, "heartbeat_timeout") / 1000
    if heartbeat_seconds == 0:
        raise ValueError("heartbeat_timeout must be above zero; leave it out for a step that may be silent")
    raises = declared_exceptions(options) if "raises" in options or "retry_if" in options else None
    decode: Callable[[pb.Failure], Exception] = rebuild_terminal_error if raises is None else raises.rebuild
    if options.get("at_most_once"):
        decode = failure_decoder(decode)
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
        return from_headers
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
