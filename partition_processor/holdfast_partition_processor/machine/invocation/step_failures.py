"""The failures of steps that have no result yet; `invoker.step_retries` decides what follows a failure.

Each such step has its own count and start time in the invocation's row, so that its retry policy continues exactly in
a later attempt. The invocation's ``retry_count`` follows the step that has failed most often, rather than the sum: a
hundred concurrent steps that each fail once must not use up the handler's attempts.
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


def apply_report(context: ApplyContext, update: InvocationUpdate, report: ep.StepReport) -> None:
    """Store a validated report."""
    if report.resumed:
        _recount(context, update, tuple(replace(record, crashes=0) for record in update.row.failed_steps))
    if report.resumed or not report.step:
        return
    error = pb.ErrorMessage.FromString(report.error)
    record = FailedStep(report.step, report.failures, max(0, context.now_ms - report.elapsed_ms))
    records = (*_without(update, report.step), record)[-FAILED_STEPS_MAX:]
    counted, last = report.failures - 1, update.row.last_failure  # Without an error, AttemptFailed adds this failure.
    if report.error:
        failure = Failure(error.code, error.message, (("stacktrace", error.stacktrace),) if error.stacktrace else ())
        related = (error.related_command_index, error.related_command_name, error.related_command_type)
        counted, last = report.failures, LastFailure(failure, context.now_ms, *related)
        update.record(context, Status.INVOKED, failure)
    added = max(0, counted + update.unreached - update.retry_count)
    update.save(
        context, Status.INVOKED,
        failed_steps=records, last_failure=last, retry_count=update.retry_count + added, unreached=update.unreached,
        failed_in_steps=update.failed_in_steps + (added if error.behavior == pb.KEEP_TRYING else 0),
    )  # fmt: skip


def count_crash(update: InvocationUpdate, waiting: tuple[int, ...]) -> None:
    """Count a failed attempt as an execution of each failed step that was running again. The caller saves the row."""
    spared = set(waiting)
    records = (
        each if each.step in spared else replace(each, crashes=each.crashes + 1) for each in update.row.failed_steps
    )
    update.row = replace(update.row, failed_steps=tuple(records))


def forget(context: ApplyContext, update: InvocationUpdate, step: int) -> None:
    """Drop the record of a step that has its result."""
    records = _without(update, step)
    if len(records) < len(update.row.failed_steps):
        _recount(context, update, records)


def _recount(context: ApplyContext, update: InvocationUpdate, records: tuple[FailedStep, ...]) -> None:
    """The invocation has made progress, so only the failures of the steps in ``records`` still count."""
    count = min(update.retry_count, max((record.failures for record in records), default=0))
    update.save(
        context, Status.INVOKED,
        failed_steps=records, retry_count=count, unreached=0, failed_in_steps=min(count, update.failed_in_steps),
    )  # fmt: skip


def _without(update: InvocationUpdate, step: int) -> tuple[FailedStep, ...]:
    return tuple(record for record in update.row.failed_steps if record.step != step)
