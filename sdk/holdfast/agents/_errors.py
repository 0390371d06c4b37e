"""Classifies the errors of model providers and of agent frameworks as terminal or transient.

A classified error keeps its class, so that ``except UsageLimitExceeded`` and a framework's fallbacks still match: it is
replaced by a copy whose class also inherits from `TerminalError` or `RetryableError`.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, TypeVar, cast

from holdfast import RetryableError, TerminalError

E = TypeVar("E", bound=Exception)

TRANSIENT_STATUSES = frozenset({408, 409, 425, 429})
"""The statuses below 500 that a later request may not get."""
FRAMEWORK_ERROR_CODE = 422
CAUSES_MAX = 10
"""Longest chain of causes that is searched. A chain can be cyclic."""
CLASSES_MAX = 1_000


def classify_provider_error(error: Exception) -> Exception:
    """Return the exception with which a model call's step should fail.

    That is a terminal copy for a request that the provider has refused, a copy with the delay if the provider has sent
    ``Retry-After``, and otherwise ``error`` itself, which is retried.
    """
    if isinstance(error, TerminalError | RetryableError):
        return error
    if (status := _refusal_status(error)) is not None:
        return as_terminal(error, status)
    if (delay := _retry_after(error)) is None:
        return error
    retryable = _copy(error, RetryableError)
    retryable.after_ms = RetryableError(after=delay).after_ms
    return retryable


def status_of(error: BaseException) -> int | None:
    """Return the HTTP status of the response that caused an error, as the providers' clients and httpx report it."""
    for cause in _causes(error):
        for holder in (cause, getattr(cause, "response", None)):
            if isinstance(status := getattr(holder, "status_code", None), int):
                return status
    return None


def as_terminal(error: Exception, code: int = FRAMEWORK_ERROR_CODE) -> TerminalError:
    """Return a copy of the error that is also a TerminalError. Its metadata ``error`` is the name of the class."""
    if isinstance(error, TerminalError):
        return error
    terminal = _copy(error, TerminalError)
    message = getattr(error, "message", None)
    state = {"message": message if isinstance(message, str) else str(error), "code": code}
    vars(terminal).update(state, metadata={"error": type(error).__name__})
    return terminal


@contextmanager
def terminal_errors(*kinds: type[Exception]) -> Generator[None]:
    """Make these errors of a framework terminal, because every replay would raise them again.

    If the framework has wrapped a TerminalError, such as a cancellation, that error is raised instead.
    """
    try:
        yield
    except kinds as error:
        if isinstance(error, TerminalError):
            raise
        wrapped = next((cause for cause in _causes(error) if isinstance(cause, TerminalError)), None)
        if wrapped is not None:
            raise wrapped from None
        raise as_terminal(error) from error


def _refusal_status(error: BaseException) -> int | None:
    """Return the status if a repeated request would be refused again. A group of fallbacks counts if all were."""
    if isinstance(error, BaseExceptionGroup):
        statuses = [_refusal_status(each) for each in cast("BaseExceptionGroup[BaseException]", error).exceptions]
        return statuses[0] if all(statuses) else None
    status = status_of(error)
    return status if status is not None and 400 <= status < 500 and status not in TRANSIENT_STATUSES else None


def _causes(error: BaseException) -> Iterator[BaseException]:
    cause: BaseException | None = error
    for _ in range(CAUSES_MAX):
        if cause is None:
            return
        yield cause
        cause = cause.__cause__


def _retry_after(error: BaseException) -> str | None:
    for cause in _causes(error):
        headers = getattr(getattr(cause, "response", None), "headers", None)
        if isinstance(headers, Mapping) and (delay := cast("Mapping[str, str]", headers).get("retry-after")):
            return delay
    return None


def _copy(error: Exception, base: type[E]) -> E:
    """Copy an error into a class that also inherits from ``base``, without calling a constructor."""
    kind: Any = _subclass(type(error), base)
    if isinstance(error, ExceptionGroup):
        group = cast("ExceptionGroup[Exception]", error)
        copy = BaseExceptionGroup.__new__(kind, group.message, group.exceptions)
    else:
        builtin = kind
        while builtin.__module__ != "builtins" or builtin is kind:  # The base with the largest layout, such as OSError.
            builtin = builtin.__base__
        copy = builtin.__new__(kind)
    copy.args = error.args
    vars(copy).update(vars(error))
    return cast("E", copy)


@lru_cache(maxsize=CLASSES_MAX)
def _subclass(kind: type[Exception], base: type[Exception]) -> type[Exception]:
    if issubclass(base, kind):
        return base
    names: dict[str, object] = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
    if base is TerminalError:  # A property of `kind` would hide the instance's attribute with the same name.
        names |= dict.fromkeys(("message", "code", "metadata"))
    return type(kind.__name__, (kind, base), names)
