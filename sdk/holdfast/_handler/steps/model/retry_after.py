"""Finds the delay that a step's exception asks for, such as the Retry-After header of a provider's response."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, cast

from holdfast._calls.wire import format_error
from holdfast._sdk_logger import SdkLogger
from holdfast.errors import RetryableError, UsageError, time_until_ms
from holdfast.retry_policy import When
from holdfast_proto.network.retry_after import RETRY_AFTER_SECONDS_MAX, retry_after_ms

logger = SdkLogger()

CAUSES_MAX = 10
"""Most exceptions in a chain of causes that are searched for headers."""


def requested_delay_ms(error: BaseException, retry_after: Callable[[Any], When | None] | None) -> int | None:
    """Return the delay that ``error`` asks for, or None. Raises UsageError if the step's ``retry_after`` fails."""
    if isinstance(error, RetryableError) and error.after_ms is not None:
        return error.after_ms
    if retry_after is None:
        return None
    try:
        after = retry_after(error)
    except Exception as problem:
        raise UsageError(f"retry_after raised {format_error(problem)} for {format_error(error)}") from problem
    try:
        return None if after is None else min(time_until_ms(after), RETRY_AFTER_SECONDS_MAX * 1000)
    except (TypeError, ValueError, OverflowError) as problem:  # An invalid header must not hide the step's error.
        logger.warning("the retry policy sets the delay, because the result of retry_after is invalid: %s", problem)
        return None


def from_response(error: BaseException) -> When | None:
    """Return the delay in the response of an exception or of its causes.

    The errors of httpx, requests and the model providers' clients have ``response.headers``; those of aiohttp and
    urllib have ``headers``. OpenAI and Azure send the more precise ``retry-after-ms``, and Google puts the
    delay into the body."""
    cause: BaseException | None = error
    for _ in range(CAUSES_MAX):
        if cause is None:
            break
        for holder in (_attribute(cause, "response"), cause):
            if (items := _attribute(_attribute(holder, "headers"), "items")) is None:
                continue
            headers = {str(name).lower(): str(value).strip() for name, value in items()}
            if (milliseconds := headers.get("retry-after-ms", "")).replace(".", "", 1).isdecimal():
                return float(milliseconds) / 1000
            if text := headers.get("retry-after"):
                delay_ms = retry_after_ms(
                    {name.encode(): headers.get(name, "").encode(errors="replace") for name in ("retry-after", "date")}
                )
                return text if delay_ms is None else delay_ms / 1000  # Some servers send a duration, such as 2.5.
        for name in ("details", "body"):  # Google's client has the first, and OpenAI's client the second.
            if (seconds := _retry_info_seconds(_attribute(cause, name))) is not None:
                return seconds
        cause = cause.__cause__
    return None


def _retry_info_seconds(body: object) -> float | None:
    """Return the delay of the ``google.rpc.RetryInfo`` in an error's JSON, which may be wrapped in a list."""
    for document in _objects(body):
        for status in _objects(document.get("error", document)):
            for detail in _objects(status.get("details")):
                if found := re.fullmatch(r"([0-9]{1,12}(?:\.[0-9]+)?)s", str(detail.get("retryDelay"))):
                    return float(found[1])
    return None


def _objects(value: object) -> list[dict[str, object]]:
    members = cast("list[object]", value) if isinstance(value, list) else [value]
    return [cast("dict[str, object]", each) for each in members if isinstance(each, dict)]


def _attribute(holder: object, name: str) -> Any:
    try:
        return getattr(holder, name)
    except Exception:  # noqa: BLE001 - a property of a foreign exception may raise anything if it has no value
        return None
