"""Makes the errors of model providers and of agent frameworks terminal.

A terminal error keeps its class, so that ``except UsageLimitExceeded`` and a framework's fallbacks still match: it is
replaced by a copy whose class also inherits from `TerminalError`.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, cast

from holdfast import TerminalError
from holdfast.errors import FinalError

FRAMEWORK_ERROR_CODE = 422
CAUSES_MAX = 10
"""Longest chain of causes that is searched. A chain can be cyclic."""
CLASSES_MAX = 1_000


def status_of(error: BaseException) -> int | None:
    """Return the HTTP status of the response that caused an error, as the providers' clients and httpx report it.

    It is None for an error inside a successful response. A group has the status of its first member.
    """
    if isinstance(error, BaseExceptionGroup):
        return status_of(cast("BaseExceptionGroup[BaseException]", error).exceptions[0])
    for cause in causes(error):
        for holder in (cause, getattr(cause, "response", None)):
            if isinstance(status := getattr(holder, "status_code", None), int) and status >= 400:
                return status
    return None


def as_terminal(error: Exception, code: int = FRAMEWORK_ERROR_CODE) -> TerminalError:
    """Return a copy of the error that is also a TerminalError. Its metadata ``error`` is the name of the class."""
    if isinstance(error, TerminalError):
        return error
    try:
        terminal = _terminal_copy(error)
    except TypeError:  # The class of an extension module, such as Pydantic's ValidationError, may refuse that.
        terminal = TerminalError(str(error))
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
        if isinstance(error, FinalError):
            raise
        wrapped = next((cause for cause in causes(error) if isinstance(cause, FinalError)), None)
        if wrapped is not None:
            raise wrapped from None
        raise as_terminal(error) from error


def causes(error: BaseException) -> Iterator[BaseException]:
    cause: BaseException | None = error
    for _ in range(CAUSES_MAX):
        if cause is None:
            return
        yield cause
        cause = cause.__cause__


def _terminal_copy(error: Exception) -> TerminalError:
    """Copy an error into a class that also inherits from TerminalError, without calling a constructor."""
    kind: Any = _terminal_class(cast("Any", type(error)))
    copy: Any
    if isinstance(error, ExceptionGroup):
        group = cast("ExceptionGroup[Exception]", error)
        copy = BaseExceptionGroup.__new__(kind, group.message, group.exceptions)
    else:
        builtin = kind
        while builtin.__module__ != "builtins" or builtin is kind:  # The base with the largest layout, such as OSError.
            builtin = builtin.__base__
        copy = builtin.__new__(kind)
    copy.args = error.args
    state: dict[str, Any] = copy.__dict__
    state.update(vars(error))
    return cast("TerminalError", copy)


@lru_cache(maxsize=CLASSES_MAX)
def _terminal_class(kind: type[Exception]) -> type[Exception]:
    if issubclass(TerminalError, kind):
        return TerminalError
    names = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
    attributes = dict.fromkeys(("message", "code", "metadata"))  # They hide properties of `kind` with these names.
    bases: Any = (kind, TerminalError)
    return type(kind.__name__, bases, names | attributes)
