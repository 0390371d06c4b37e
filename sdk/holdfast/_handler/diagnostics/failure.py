"""Classifies, explains and logs the errors of attempts.

A terminal error ends the invocation, because another attempt would fail in the same way. A programming error pauses it
until the code is fixed. Any other error is retried.
"""

from __future__ import annotations

import asyncio
import re
import sys
import time
import traceback
from difflib import get_close_matches
from types import CodeType, TracebackType
from typing import Any, cast

from holdfast._calls.wire import cause_of_group, format_error, terminal_cause, unknown_first, utf8_safe
from holdfast._handler.attempt.interception import NO_LOOP_IN_THREAD
from holdfast._handler.attempt.newer_fields import ForeignValue
from holdfast._handler.diagnostics.location import UNKNOWN_LOCATION, raise_location, raised_by_sdk
from holdfast._handler.diagnostics.subprocess_output import after_message
from holdfast._handler.journal.rules import TASK_RULES
from holdfast._handler.runners.loop import BusyLoop
from holdfast._handler.runners.runner import DurableFuture
from holdfast._handler.steps.model.step import Step
from holdfast._sdk_logger import SdkLogger
from holdfast.context import Context
from holdfast.errors import (
    Cancelled,
    InvalidValue,
    JournalMismatch,
    NotDurable,
    RetryableError,
    TerminalError,
    UsageError,
    text_of,
)
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.workers import JOURNAL_MISMATCH, NEWER_FIELD
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.journal.stack_traces import shorten_trace
from holdfast_proto.notation.quantity import BadQuantity
from holdfast_proto.system.asyncio_internals import is_anyio_timeout

logger = SdkLogger()

TIMED_OUT = 504
FAILED = 500
MESSAGE_CHARACTERS_MAX = 8_192
SHOWN_CHARACTERS_MAX = 300
"""Longest error text in a one-line log entry."""
PLACES_MAX = 1_000
TRACEBACK_INTERVAL_SECONDS = 600.0
"""A recurring failure is logged with its traceback at most this often."""

_stacks: dict[tuple[tuple[str, CodeType, int], ...], str] = {}
_NOT_AWAITED = re.compile(r"""\b(Async|Blocking)(Answer)?Future\b|['"]coroutine['"]""")
"""Matches Python's own errors about an unsupported operation on a future or coroutine."""
_MISUSE_TYPES = {TypeError, ValueError, BadQuantity}
"""Exact types of the errors by which the SDK rejects arguments. Their subclasses have other meanings."""
NEXT_ACTIONS = {
    pb.RETRY: "will be tried again",
    pb.KEEP_TRYING: "will be tried again",
    pb.PAUSE: "is paused until it is resumed",
    pb.FAIL: "will not be tried again",
}


def final_cause(error: BaseException, rules: int) -> TerminalError | None:
    """Return the terminal error for the caller, or None if ``error`` is not terminal under the journal's ``rules``.

    A timeout that the handler set itself (``asyncio.timeout``, ``asyncio.wait_for``) is terminal, because it is
    recorded and fires in every attempt. It is recognised by its cause: only asyncio raises TimeoutError from a
    CancelledError. An error that was raised from `Cancelled` is terminal for the same reason.
    """
    if isinstance(error, TimeoutError) and isinstance(_timeout_cause(error), asyncio.CancelledError):
        return _timed_out(error)
    terminal = terminal_cause(error)
    if terminal is not None or rules < TASK_RULES:
        return terminal
    if isinstance(error, TimeoutError) and is_anyio_timeout(error):
        return _timed_out(error)
    if isinstance(error, BaseExceptionGroup):
        group = cast("BaseExceptionGroup[BaseException]", error)
        terminal = cause_of_group([final_cause(member, rules) for member in unknown_first(group)])
    causes = causes_of(cast("Any", error))
    return terminal or next((terminal_cause(each) for each in causes if isinstance(each, Cancelled)), None)


def causes_of(error: BaseException) -> list[BaseException]:
    """Return the error, the one that it was raised from, and so on."""
    chain = [error]
    while (cause := chain[-1].__cause__) is not None and not any(cause is each for each in chain):
        chain.append(cause)
    return chain


def _timed_out(error: TimeoutError) -> TerminalError:
    return TerminalError(text_of(error) or "timed out: the handler's own timeout expired", code=TIMED_OUT)


def _timeout_cause(error: TimeoutError) -> BaseException | None:
    """Return a timeout's cause. Before Python 3.11.3, ``asyncio.timeout`` sets only the error's context."""
    if sys.version_info < (3, 11, 3) and error.__cause__ is None and not error.args:
        return error.__context__
    return error.__cause__


def is_programming_error(error: BaseException) -> bool:
    """Return whether retrying is pointless until the program is fixed."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_programming_error, cast("BaseExceptionGroup[BaseException]", error).exceptions))
    return isinstance(error, UsageError | NotDurable) and not isinstance(error.__cause__, BusyLoop)


def with_advice(error: BaseException) -> BaseException:
    """Replace an error with which the SDK has rejected its use by a UsageError that names the user's line."""
    is_unknown_operation = type(error) is AttributeError and isinstance(error.obj, Context | DurableFuture)
    if not is_unknown_operation and not (type(error) in _MISUSE_TYPES and raised_by_sdk(error)):
        return error
    text = _likely_cause(error) or f"{text_of(error)}, in {raise_location(error)}"
    improved = UsageError(text)
    improved.__cause__ = error
    return improved.with_traceback(error.__traceback__)


def _likely_cause(error: BaseException) -> str | None:
    """Explain one of Python's own errors that suggests a mistake, such as a missing ``await``.

    This goes by the error's wording, so it must never decide whether the error is retried.
    """
    text = text_of(error)
    is_unsupported = type(error) in (TypeError, AttributeError)
    found = _NOT_AWAITED.search(text) if is_unsupported else None
    if is_unsupported and "HandlerContext" in text:
        problem, remedy = _with_public_names(error, text), ""
    elif found is not None or (type(error) is RuntimeError and "await wasn't used with future" in text):
        problem = "a future was used as if it were its result"
        remedy = (
            ": wait for it with .result()" if found and found[1] == "BlockingFuture" else ": write `await` before it"
        )
    elif type(error) is RuntimeError and "attached to a different loop" in text:
        problem, remedy = "a future of another event loop was awaited", ": in a handler, wrap this in ctx.run"
    elif type(error) is RuntimeError and text.startswith(("no running event loop", "There is no current event loop")):
        problem, remedy = NO_LOOP_IN_THREAD, ""
    elif isinstance(error, asyncio.InvalidStateError) and text == "Result is not set.":
        problem = "there is no result yet"
        remedy = ": an `async def` handler awaits it; .result() waits in a plain `def` handler only"
    else:
        return None
    return f"{problem}, in {raise_location(error)}{remedy}"


def _with_public_names(error: BaseException, text: str) -> str:
    """Rewrite ``text`` with the context's public name, and suggest a similar attribute for a misspelled one."""
    name = error.name if isinstance(error, AttributeError) else None
    close = get_close_matches(name, dir(Context), n=1, cutoff=0.75) if name else []
    advice = f"; did you mean {close[0]}?" if close else ""
    return text.replace("HandlerContext.", "ctx.").replace("'HandlerContext' object", "the context") + advice


def error_message(
    error: BaseException,
    step: Step | None = None,
    retry_ms: int | None = None,
    *,
    pauses: bool = True,
    output: str = "",
) -> pb.ErrorMessage:
    """Build the Error message that ends an attempt.

    ``step`` is the failed step, if the handler itself did not fail. ``retry_ms`` overrides the node's back-off.
    ``pauses`` is whether a programming error pauses the invocation, rather than failing it. ``output`` is the
    error's `error_output`.
    """
    if isinstance(error, JournalMismatch):
        return pb.ErrorMessage(
            code=JOURNAL_MISMATCH,
            message=str(error),
            related_command_index=error.command_index,
            related_command_name=error.command_name,
            related_command_type=error.command_type,
        )
    message = pb.ErrorMessage(
        code=NEWER_FIELD if isinstance(error, ForeignValue) else FAILED,
        message=utf8_safe(summarize_error(error)[:MESSAGE_CHARACTERS_MAX]),
        stacktrace=stored_traceback(error, output),
        next_retry_delay=retry_ms,
    )
    if isinstance(error, RetryableError) and error.after_ms is not None:
        message.next_retry_delay = error.after_ms
    elif step is not None and step.retry is None and step.requested_ms is not None:
        message.retry_delay_min = step.requested_ms  # The step follows the handler's policy, which the node applies.
    if isinstance(error, RetryableError):
        if error.pause:
            message.behavior = pb.PAUSE
    elif isinstance(error, ForeignValue):
        message.behavior = pb.KEEP_TRYING  # No retry policy may end work that only waits for a release.
    elif is_programming_error(error):
        message.behavior = pb.PAUSE if pauses else pb.FAIL
    if step is not None:
        if step.retry is not None and step.retry.ends and not message.behavior:
            message.behavior = pb.KEEP_TRYING
        message.related_command_index = step.command_index
        message.related_command_name = step.name
        message.related_command_type = MessageType.RUN
    return message


def raised_at(error: BaseException, output: str) -> bytes:
    """Encode the location and traceback that are appended to a failed Output, for inspection of the journal."""
    place = utf8_safe(raise_location(error))
    return pb.IssuedAt(place=place, stacktrace=stored_traceback(error, output)).SerializeToString()


def stored_traceback(error: BaseException, output: str) -> str:
    """Return a traceback in the form that a node stores, below the error's `error_output`."""
    return output + utf8_safe(shorten_trace(format_traceback(error), text_of(error)))


def format_traceback(error: BaseException) -> str:
    """Format an error as Python does. Stacks are cached: in an outage every call fails in the same place, and
    formatting one takes as long as several steps."""
    is_chained = error.__cause__ is not None or error.__context__ is not None
    is_special = issubclass(type(error), BaseExceptionGroup | NameError | AttributeError)
    if is_chained or error.__traceback__ is None or is_special:
        return "".join(traceback.format_exception(error))  # An unknown name gets suggestions from its frame.
    places: list[tuple[str, CodeType, int]] = []
    trace: TracebackType | None = error.__traceback__
    while trace is not None:
        code = trace.tb_frame.f_code
        places.append((code.co_filename, code, trace.tb_lasti))  # Equal code objects can be from different files.
        trace = trace.tb_next
    stack = _stacks.get(key := tuple(places))
    if stack is None:
        if len(_stacks) >= PLACES_MAX:
            _stacks.clear()
        stack = _stacks[key] = "".join(traceback.format_tb(error.__traceback__))
    return "".join(["Traceback (most recent call last):\n", stack, *traceback.format_exception_only(error)])


def summarize_error(error: BaseException) -> str:
    """Describe an error without its traceback.

    An exception group is described by its members. An InvalidValue gets the line that requested the value, and a
    likely mistake its remedy.
    """
    if isinstance(error, BaseExceptionGroup):
        group = cast("BaseExceptionGroup[BaseException]", error)
        return f"{type(group).__name__} of " + "; ".join(
            summarize_error(with_advice(member)) for member in group.exceptions
        )
    if isinstance(error, InvalidValue) and (place := raise_location(error)) != UNKNOWN_LOCATION:
        return f"{format_error(error)} (asked for in {place})"
    cause = _likely_cause(error)
    return format_error(error) if cause is None else f"{format_error(error)} ({cause})"


class FailureLog:
    """Logs a failure with its traceback once, and its repetitions from the same line in one line each."""

    def __init__(self) -> None:
        self._logged_at: dict[tuple[str, type[BaseException], object], float] = {}  # by handler, error type and line
        self._warnings: set[tuple[str, str]] = set()

    def warn_once(self, message: str, handler: str) -> None:
        """Log a warning about how a handler would fail, once in this process. ``message`` has a ``%s`` for it."""
        if (message, handler) not in self._warnings:
            self._warnings.add((message, handler))
            logger.warning(message, handler)

    def report(
        self, where: str, what: str, error: BaseException, next_action: str, repeats: bool = True, output: str = ""
    ) -> None:
        """Log a failure. ``where`` names the handler or step and groups repetitions; ``what`` names the invocation.

        Without ``repeats``, a repetition is not logged."""
        now = time.monotonic()
        failure = (where, type(error), _line(error))
        logged_at = self._logged_at.get(failure)
        if logged_at is not None and now - logged_at < TRACEBACK_INTERVAL_SECONDS:
            if not repeats:
                return
            text = " ".join(summarize_error(error).split())
            shown = text if len(text) <= SHOWN_CHARACTERS_MAX else f"{text[:SHOWN_CHARACTERS_MAX]}..."
            logger.warning("%s failed in the same place as before and %s: %s", what, next_action, shown)
            return
        if len(self._logged_at) >= PLACES_MAX:
            self._logged_at.clear()
        self._logged_at[failure] = now
        text = text_of(error)
        if len(text) > MESSAGE_CHARACTERS_MAX:  # for example a whole HTTP response
            shown = f"{text[:SHOWN_CHARACTERS_MAX]}...{after_message(output)}"
            logger.warning(
                "%s failed and %s, in %s: %s: %s", what, next_action, raise_location(error), type(error).__name__, shown
            )
            return
        logger.warning("%s failed and %s%s", what, next_action, _explanation(error, output), exc_info=error)


def log_stop(what: str, error: BaseException, next_action: str, output: str) -> None:
    """Log the failure after which an invocation is not tried again. Error trackers report such records."""
    logger.error("%s failed and %s%s", what, next_action, _explanation(error, output), exc_info=error)


def _explanation(error: BaseException, output: str) -> str:
    cause = _likely_cause(error)
    return (f" ({cause})" if cause else "") + after_message(output)


def describe_next_action(message: pb.ErrorMessage) -> str:
    return NEXT_ACTIONS[message.behavior]


def _line(error: BaseException) -> object:
    """Return the code object and line number at which ``error`` was raised."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    return None if trace is None else (trace.tb_frame.f_code, trace.tb_lineno)
