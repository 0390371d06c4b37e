"""Decides whether the error of an execution ends its step, and which failure the handler then gets."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from holdfast._calls import wire
from holdfast._handler.diagnostics.failure import stored_traceback
from holdfast._handler.diagnostics.job_errors import is_unforeseen_by_job, report_failed_job
from holdfast._handler.diagnostics.subprocess_output import error_output
from holdfast._handler.steps.attempt.owner import StepOwner
from holdfast._handler.steps.model import at_most_once
from holdfast._handler.steps.model.step import Step
from holdfast._handler.steps.process.retry_rules import fails_job, is_final, may_retry
from holdfast.errors import TerminalError
from holdfast_proto import endpoint_pb2 as ep

RETRY_ADVICE = "(not retried: for retries, give the task retry=RetryPolicy(...), or raise RetryableError)"


class FinalFailure(NamedTuple):
    error: TerminalError
    raised: BaseException | None = None  # what the function has raised, if that is the cause
    stacktrace: str = ""


def unless_retried(
    step: Step, error: BaseException, owner: StepOwner, now_ms: Callable[[], int]
) -> FinalFailure | None:
    """Count an execution's failure, and return None if the step is retried. Raises UsageError."""
    if (terminal := wire.terminal_cause(error)) is not None:
        return _expected(step, terminal, error)
    step.count_failure()
    if not step.is_last_attempt:
        if is_final(step, error):
            return _declared(step, error, owner)
        if fails_job(step, error):
            return _give_up(step, TerminalError(f"{_failed_with(step, error).message} {RETRY_ADVICE}"), error, owner)
        if not owner.failures.uses_up_attempts(step, ep.FAIL, step.failures) and may_retry(
            step, step.total_elapsed_ms(now_ms())
        ):
            return None
    message = f"step {step.name!r} failed {step.failures} times, the last time with {wire.format_error(error)}"
    return _give_up(step, TerminalError(message), error, owner)


def after_only_execution(step: Step, error: BaseException, owner: StepOwner) -> FinalFailure:
    """Return the failure of a step that runs at most once and has begun, whatever the error."""
    if step.execution is not None and step.execution.has_timed_out:
        return FinalFailure(unknown_outcome(step, f"it {step.execution.timeout_reason}", error))
    if (terminal := wire.terminal_cause(error)) is not None:
        return _expected(step, terminal, error)
    if step.policy.raises is not None and error in step.policy.raises:
        return _declared(step, error, owner)
    return _give_up(step, at_most_once.unknown_if_only_execution(step, _failed_with(step, error)), error, owner)


def unknown_outcome(step: Step, reason: str, cause: BaseException | None = None) -> TerminalError:
    """Return the failure of a step that runs at most once and may have acted. Log it if it ends a job."""
    failure = at_most_once.unknown_outcome(step, reason)
    report_failed_job(step.invocation, failure, cause=cause)
    return failure


def _declared(step: Step, raised: BaseException, owner: StepOwner) -> FinalFailure:
    """Return the failure for an exception that ``raises`` covers."""
    if is_unforeseen_by_job(step, raised):
        return _give_up(step, _failed_with(step, raised), raised, owner)
    return _expected(step, _failed_with(step, raised), raised)


def _expected(step: Step, failure: TerminalError, raised: BaseException) -> FinalFailure:
    """Return a failure that the program has foreseen. Its traceback is kept only for the output of a subprocess."""
    output = error_output(raised, step.invocation)
    return FinalFailure(failure, raised, stored_traceback(raised, output) if output else "")


def _give_up(step: Step, failure: TerminalError, raised: BaseException, owner: StepOwner) -> FinalFailure:
    """Log an unexpected exception, whose traceback the handler never sees, and return the failure that replaces it."""
    owner.failures.report_giving_up(step, raised)
    if not step.has_timed_out and (step.policy.raises is None or raised not in step.policy.raises):
        failure = at_most_once.unknown_if_commit(step, failure)  # Perhaps only the reply was lost.
    return FinalFailure(failure, raised, stored_traceback(raised, error_output(raised, step.invocation)))


def _failed_with(step: Step, error: BaseException) -> TerminalError:
    return TerminalError(f"step {step.name!r} failed with {wire.format_error(error)}")
