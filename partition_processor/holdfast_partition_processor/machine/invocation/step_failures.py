"""The failures of steps that have no result yet; `invoker.failures.step_retries` decides what follows a failure.

Each such step has its own count, start time and due time in the invocation's row, so that its retry policy continues
exactly in a later attempt. The invocation's ``retry_count`` follows the step that has failed most often, rather than
the sum: a hundred concurrent steps that each fail once must not use up the handler's attempts.

Of the failures in ``retry_count``, ``unreached`` never reached the app, and ``failed_in_steps`` fall under a step's own
retry limits.
"""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.model.command import Failure
from holdfast_partition_processor.model.invocation import FailedStep, LastFailure, Status
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb

FAILED_STEPS_MAX = 1_000
"""Most failed steps in one row. The one that failed longest ago is dropped; only its app then knows its count."""


def apply_step_report(context: ApplyContext, update: InvocationUpdate, report: ep.StepReport) -> None:
    """Record a step's failure in the invocation's row, and update its failure counts. ``report`` is validated."""
    if report.resumed:
        update.row = replace(update.row, suspicion=None)
        failed = (replace(record, crashes=0) for record in update.row.failed_steps if record.failures)
        _recount(context, update, tuple(failed))
    if report.resumed or not report.step or (report.due_ms and not report.error):
        return  # It reports no new failure.
    error = pb.ErrorMessage.FromString(report.error)
    record = FailedStep(report.step, report.failures, max(0, context.now_ms - report.elapsed_ms), due_ms=report.due_ms)
    records = (*_without(update, report.step), record)[-FAILED_STEPS_MAX:]
    counted, last = report.failures - 1, update.row.last_failure  # Without an error, AttemptFailed adds this failure.
    if report.error:
        failure = Failure(error.code, error.message, (("stacktrace", error.stacktrace),) if error.stacktrace else ())
        related = (error.related_command_index, error.related_command_name, error.related_command_type)
        counted, last = report.failures, LastFailure(failure, context.now_ms, *related)
        after_suspension = Status.PAUSED if update.row.pause_requested else Status.BACKING_OFF
        update.record(context, after_suspension if report.suspends else Status.INVOKED, failure)
    added = max(0, counted + update.unreached - update.retry_count)
    update.save(
        context, Status.INVOKED,
        failed_steps=records, last_failure=last, retry_count=update.retry_count + added, unreached=update.unreached,
        failed_in_steps=update.failed_in_steps + (added if error.behavior == pb.KEEP_TRYING else 0),
    )  # fmt: skip


def count_crash(context: ApplyContext, update: InvocationUpdate, waiting: tuple[int, ...]) -> None:
    """Count a failed attempt as an execution of each failed step that was running again. The caller saves the row.

    ``waiting`` lists the failed steps whose retry had not started, which are not counted.
    """
    spared = {*waiting, *(each.step for each in update.row.failed_steps if each.due_ms > context.now_ms)}
    records = (
        each if each.step in spared else replace(each, crashes=each.crashes + 1) for each in update.row.failed_steps
    )
    update.row = replace(update.row, failed_steps=tuple(records))


def counts_while_waiting(update: InvocationUpdate, steps: tuple[int, ...]) -> dict[str, int]:
    """Return the row's failure counts for the time in which it waits for the retries of ``steps``.

    Commands of the handler's other tasks reset the counts, but the invocation is still failing. The restored failures
    use up none of the handler's attempts: the retry policy takes a step's failures from its reports."""
    waiting = set(steps)
    failures = max((record.failures for record in update.row.failed_steps if record.step in waiting), default=1)
    reached = update.retry_count - update.unreached
    restored = max(0, failures - reached)
    return {"retry_count": reached + restored, "unreached": 0, "failed_in_steps": update.failed_in_steps + restored}


def forget(context: ApplyContext, update: InvocationUpdate, step: int) -> None:
    """Drop the record of a step that has its result."""
    records = _without(update, step)
    if len(records) < len(update.row.failed_steps):
        _recount(context, update, records)


def _recount(context: ApplyContext, update: InvocationUpdate, records: tuple[FailedStep, ...]) -> None:
    """Reset the failure counts after progress, so that only the failures of the steps in ``records`` still count."""
    count = min(update.retry_count, max((record.failures for record in records), default=0))
    update.save(
        context, Status.INVOKED,
        failed_steps=records, retry_count=count, unreached=0, failed_in_steps=min(count, update.failed_in_steps),
    )  # fmt: skip


def _without(update: InvocationUpdate, step: int) -> tuple[FailedStep, ...]:
    return tuple(record for record in update.row.failed_steps if record.step != step)
