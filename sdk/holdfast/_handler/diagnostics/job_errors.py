"""Decides which failures are logged because they end a *job*, which is an invocation of a task, and logs them.

A handler can catch its step's failure. A task has no such code, and its sender rarely waits for the result. So a job's
failure goes to the log and to Sentry unless the program has chosen it: by a `TerminalError`, an exception that it has
foreseen, a cancellation or a kill. Callers pass the failures of all invocations, and don't ask whether it is a job.

Jobs and handlers alike log a step that gives up (`failure_reports`) and an invalid input (`invalid_inputs`).
"""

from __future__ import annotations

from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.diagnostics import sentry_scope
from holdfast._handler.steps.model.step import Step
from holdfast._sdk_logger import SdkLogger
from holdfast.errors import Cancelled, TerminalError
from holdfast_proto.features.endings import CRASH_CODES

logger = SdkLogger()


def report_failed_job(
    invocation: Invocation,
    failure: TerminalError,
    *,
    cause: BaseException | None = None,
    remedy: str = "",
    is_replay: bool = False,
) -> bool:
    """Report a failure that the function has not raised, such as an unknown outcome or a result that can't be stored.

    Return False, and report nothing, if the invocation is no job or only replays a recorded failure."""
    if not invocation.is_job or is_replay:
        return False
    error = failure if cause is None else cause
    text = f"{failure.message.rstrip('.')}.{remedy}" if remedy else failure.message
    with sentry_scope.reporting(invocation, error):
        logger.error("task %s (%s) has failed: %s", invocation.path, invocation.id, text, exc_info=error)
    return True


def report_if_crashed(invocation: Invocation, failure: TerminalError, *, is_replay: bool) -> None:
    """Report a job that ends with ``failure`` if the node has stopped it because crashes have used up its attempts."""
    if isinstance(failure, Cancelled) and failure.code in CRASH_CODES:
        report_failed_job(invocation, failure, is_replay=is_replay)


def is_unforeseen_by_job(step: Step, raised: BaseException) -> bool:
    """Return whether a job's step gives up, which is logged, although its ``raises`` covers the exception.

    A task declares `Exception` or `TimeoutError` only to prevent retries, so it has not foreseen such a failure."""
    assert step.policy.raises is not None, "it covers the exception"
    is_timeout = step.has_timed_out or type(raised) is TimeoutError
    return step.invocation.is_job and (is_timeout or not step.policy.raises.is_specific_to(raised))


def report_late_finish(invocation: Invocation, reason: str) -> None:
    """Report that a task has done its work in vain. ``reason`` is as in "took longer than 5 s"."""
    error = TimeoutError(
        f"it {reason}, so its result is discarded, and a retry repeats its work. Raise the timeout, or set "
        "raises=TimeoutError to let the job fail without a retry"
    )
    with sentry_scope.reporting(invocation, error):
        # Without `exc_info`, Sentry would take the record and the error for two events.
        logger.error("task %s (%s) has finished too late: %s", invocation.path, invocation.id, error, exc_info=error)
