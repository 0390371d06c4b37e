"""Logs the errors of a job, which is an invocation of a task, and reports them to Sentry.

A handler can catch its step's failure. A task has no such code, and its sender rarely waits for the result.
"""

from __future__ import annotations

from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.diagnostics import sentry_scope
from holdfast._sdk_logger import SdkLogger
from holdfast.errors import TerminalError

logger = SdkLogger()


def report_failed_job(
    invocation: Invocation, failure: TerminalError, cause: BaseException | None = None, remedy: str = ""
) -> None:
    """Report a failure that the SDK has decided, rather than an exception of the task's function."""
    error = failure if cause is None else cause
    text = f"{failure.message.rstrip('.')}.{remedy}" if remedy else failure.message
    with sentry_scope.reporting(invocation, error):
        logger.error("task %s (%s) has failed: %s", invocation.path, invocation.id, text, exc_info=error)


def report_late_finish(invocation: Invocation, reason: str) -> None:
    """Report that a task has done its work in vain. ``reason`` is as in "took longer than 5 s"."""
    error = TimeoutError(
        f"it {reason}, so its result is discarded, and a retry repeats its work. Raise the timeout, or set "
        "raises=TimeoutError to let the job fail without a retry"
    )
    with sentry_scope.reporting(invocation, error):
        # Without `exc_info`, Sentry would take the record and the error for two events.
        logger.error("task %s (%s) has finished too late: %s", invocation.path, invocation.id, error, exc_info=error)
