"""Decides, for all adapters, whether a failed request to a model is repeated. Each repetition may be paid for.

An error is *refused* if the same request would fail again, *transient* if it is known to pass, and otherwise *unknown*.
A provider reports the same cause as an HTTP status, or inside a response with status 200, and each framework wraps it
differently. So the verdict follows from the error and its causes, without importing any client: first from a status,
then from the provider's code, and last from the classes.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Callable, Hashable, Mapping
from enum import Enum
from threading import Lock
from time import monotonic
from typing import Any, cast

from holdfast import RetryableError, TerminalError, UsageError
from holdfast.agents._recording.errors import FRAMEWORK_ERROR_CODE, as_terminal, causes, status_of
from holdfast.errors import FinalError

TRANSIENT_STATUSES = frozenset({408, 409, 425, 429})
"""The statuses below 500 that a later request may not get."""
UNKNOWN_FAILURES_MAX = 3
"""A step without a limit of its own stops after so many unknown errors."""
FORGOTTEN_AFTER_SECONDS = 24 * 3_600
"""The count of a step that has not failed for this long is dropped. The step was cancelled, or has moved elsewhere."""
TEXT_CHARACTERS_MAX = 2_000
"""How much of an error's text is searched."""

_TRANSIENT_CODE = re.compile(r"server_|internal|rate_limit|overload|unavailable|timeout|slow_down|api_error|quota")
_REFUSED_TYPE = re.compile(r"invalid_request|request_too_large|authentication|permission|not_found")
_QUOTED_CODE = re.compile(r"""ResponseError\(code='(\w+)'|^\{.*?'code': '(\w+)'""")
"""LangChain and the Agents SDK keep only the text of a failed response's error."""
_REFUSED_TEXT = re.compile(
    r"context_length_exceeded|exceeds the context window|maximum context length|prompt is too long|^invalid_prompt: "
    r"|Invalid JSON: EOF while parsing"  # Pydantic, for structured output that was cut off
)
_VAGUE_LABEL = re.compile(r"request|valid|param|argument|field|unknown|unsupported|error|^[0-9]*$", re.IGNORECASE)
"""A code or type of error that does not tell what is wrong with a request."""
_REFUSED_CLASSES = frozenset({"LengthFinishReasonError", "ContentFilterFinishReasonError", "ContextOverflowError"})
_TRANSIENT_CLASS = re.compile(r"Connect|Timeout|Transport|RateLimit|Unavailable|Overloaded|ServerError|gaierror")


class Verdict(Enum):
    REFUSED = "refused"
    TRANSIENT = "transient"
    UNKNOWN = "unknown"


class ResponseFailed(Exception):
    """A response has ended with an error event, which the framework has passed on instead of raising it."""

    def __init__(self, code: object, message: object) -> None:
        super().__init__(f"the model's response failed: {message} ({code})")
        self.body = {"code": code}


class RepeatedModelError(UsageError):
    """A model call keeps failing for an unknown reason. As a UsageError, it ends the invocation's attempts at once."""


def verdict_of(error: BaseException) -> Verdict:
    """Classify an error of a model's request. A group of fallbacks is worth repeating if one of them is."""
    if isinstance(error, BaseExceptionGroup):
        verdicts = set(map(verdict_of, cast("BaseExceptionGroup[BaseException]", error).exceptions))
        return next(each for each in (Verdict.TRANSIENT, Verdict.UNKNOWN, Verdict.REFUSED) if each in verdicts)
    if (status := status_of(error)) is not None:
        return _by_status(status)
    for judge in (_by_code, _by_class):
        for cause in causes(error):
            if (verdict := judge(cause)) is not Verdict.UNKNOWN:
                return verdict
    return Verdict.UNKNOWN


def classify_provider_error(error: Exception, *, is_from_model: bool = True) -> Exception:
    """Return a terminal copy if the request was refused, and otherwise ``error``, which is retried.

    If the step has not called a model, only a status counts. A request that has no UTF-8 encoding is terminal too,
    because each retry would be built from the same journal.
    """
    if isinstance(error, UnicodeEncodeError) and error.encoding == "utf-8":
        text = error.object[error.start : error.end]
        message = f"a prompt or a tool's result can't be sent to the model: it has the lone surrogate {text!a}"
        return TerminalError(message, code=FRAMEWORK_ERROR_CODE)
    if isinstance(error, FinalError | RetryableError) or verdict_of(error) is not Verdict.REFUSED:
        return error
    status = status_of(error)
    return error if status is None and not is_from_model else as_terminal(error, status or FRAMEWORK_ERROR_CODE)


def refuses_stream_options(error: Exception) -> bool:
    """Return whether a server's error names the option that asks for a stream's usage."""
    return status_of(error) is not None and any(name in str(error) for name in ("stream_options", "include_usage"))


def is_vague_refusal(error: Exception) -> bool:
    """Return whether a server has refused a request as malformed, without naming a parameter or a cause."""
    details = _details(getattr(error, "body", None))
    return (
        status_of(error) in (400, 422)
        and not details.get("param")
        and not _REFUSED_TEXT.search(str(error)[:TEXT_CHARACTERS_MAX])
        and all(_VAGUE_LABEL.search(str(details.get(label) or "")) for label in ("code", "type"))
    )


class UnknownFailures:
    """Counts the unknown errors of each step in this process.

    The node counts all of a step's failures together, so its count would let an outage use up this limit.
    """

    def __init__(self, clock: Callable[[], float] = monotonic) -> None:
        self._clock = clock
        self._counts = OrderedDict[Hashable, tuple[int, float]]()  # With the time of the last failure, in that order.
        self._lock = Lock()  # A process may have several endpoints, each with its own event loop.

    def count(self, step: Hashable, name: str, error: Exception) -> None:
        """Raise RepeatedModelError if this error of a model is unknown, and is the step's last."""
        if isinstance(error, RetryableError | UsageError) or verdict_of(error) is not Verdict.UNKNOWN:
            return
        with self._lock:
            count, now = self._counts.pop(step, (0, 0.0))[0] + 1, self._clock()
            while self._counts and next(iter(self._counts.values()))[1] < now - FORGOTTEN_AFTER_SECONDS:
                self._counts.popitem(last=False)
            if count < UNKNOWN_FAILURES_MAX:
                self._counts[step] = count, now
                return
        raise RepeatedModelError(
            f"step {name!r} has called a model and failed {count} times with an error that is not known to pass, the "
            f"last time with {type(error).__name__}: {error}. To allow more, give model_retry a limit of its own"
        ) from error

    def forget(self, step: Hashable) -> None:
        with self._lock:
            self._counts.pop(step, None)


def _by_status(status: int) -> Verdict:
    return Verdict.REFUSED if status < 500 and status not in TRANSIENT_STATUSES else Verdict.TRANSIENT


def _by_code(error: BaseException) -> Verdict:
    """Judge the provider's own description. A cause that it names is final unless the name says otherwise."""
    details = _details(getattr(error, "body", None))
    text = str(error)[:TEXT_CHARACTERS_MAX]
    quoted = _QUOTED_CODE.search(text)
    code = str(details.get("code") or (quoted and (quoted[1] or quoted[2])) or "").lower()
    kind = str(details.get("type") or "").lower()
    if re.fullmatch("[45][0-9][0-9]", code):  # Proxies put the upstream's status here.
        return _by_status(int(code))
    if _TRANSIENT_CODE.search(f"{code} {kind}"):
        return Verdict.TRANSIENT
    is_named = bool(re.fullmatch("[a-z_0-9]*[a-z][a-z_0-9]*", code)) and code not in (
        "error",
        "unknown",
        "unknown_error",
    )
    if is_named or _REFUSED_TYPE.search(kind) or _REFUSED_TEXT.search(text):
        return Verdict.REFUSED
    return Verdict.TRANSIENT if text.startswith("rate_limit_exceeded: ") else Verdict.UNKNOWN


def _details(body: object) -> Mapping[str, Any]:
    if not isinstance(body, Mapping):
        return {}
    members = cast("Mapping[str, Any]", body)
    return _details(members.get("error")) or members


def _by_class(error: BaseException) -> Verdict:
    names = [kind.__name__ for kind in type(error).__mro__]
    if not _REFUSED_CLASSES.isdisjoint(names):
        return Verdict.REFUSED
    is_transient = getattr(error, "is_retryable", None) is True or any(map(_TRANSIENT_CLASS.search, names))
    return Verdict.TRANSIENT if is_transient else Verdict.UNKNOWN
