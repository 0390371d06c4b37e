"""The failures of steps that have no result yet; `invoker.failures.step_retries` decides what follows a failure.

Each such step has its own count, start time and due time (see `failed_steps`), so that its retry policy continues
exactly in a later attempt. The invocation's ``retry_count`` follows the step that has failed most often, rather than
the sum: a hundred concurrent steps that each fail once must not use up the handler's attempts.

Of the failures in ``retry_count``, ``unreached`` never reached the app, and ``failed_in_steps`` fall under a step's own
retry limits.
"""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation import failed_steps
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.journal import last_words
from holdfast_partition_processor.model.command import Failure
from holdfast_partition_processor.model.invocation import FailedStep, LastFailure, Status
from holdfast_partition_processor.model.tables import LastWord
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb


def apply_step_report(context: ApplyContext, update: InvocationUpdate, report: ep.StepReport) -> None:
    """Record a step's failure, and update the invocation's failure counts. ``report`` is validated."""
    if report.resumed:
        update.row = replace(update.row, suspicion=None)
        failed_steps.change_all(context, update, lambda record: replace(record, crashes=0) if record.failures else None)
        _recount(context, update)
    if report.resumed or not report.step or (report.due_ms and not report.error):
        return  # It reports no new failure.
    error = pb.ErrorMessage.FromString(report.error)
    record = FailedStep(report.step, report.failures, max(0, context.now_ms - report.elapsed_ms), due_ms=report.due_ms)
    failed_steps.put(context, update, [record])
    last_words.note(context, update, report.step, LastWord.FAILED)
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
        last_failure=last, retry_count=update.retry_count + added, unreached=update.unreached,
        failed_in_steps=update.failed_in_steps + (added if error.behavior == pb.KEEP_TRYING else 0),
    )  # fmt: skip


def count_crash(context: ApplyContext, update: InvocationUpdate, waiting: tuple[int, ...]) -> None:
    """Count a failed attempt as an execution of each failed step that was running again. The caller saves the row.

    ``waiting`` lists the failed steps whose retry had not started, which are not counted.
    """
    spared = set(waiting)

    def counted(record: FailedStep) -> FailedStep:
        has_waited = record.step in spared or record.due_ms > context.now_ms
        return record if has_waited else replace(record, crashes=record.crashes + 1)

    failed_steps.change_all(context, update, counted)


def counts_while_waiting(context: ApplyContext, update: InvocationUpdate, steps: tuple[int, ...]) -> dict[str, int]:
    """Return the row's failure counts for the time in which it waits for the retries of ``steps``.

    Commands of the handler's other tasks reset the counts, but the invocation is still failing. The restored failures
    use up none of the handler's attempts: the retry policy takes a step's failures from its reports."""
    waiting = set(steps)
    records = failed_steps.read_all(context.storage, update.row)
    failures = max((record.failures for record in records if record.step in waiting), default=1)
    reached = update.retry_count - update.unreached
    restored = max(0, failures - reached)
    return {"retry_count": reached + restored, "unreached": 0, "failed_in_steps": update.failed_in_steps + restored}


def forget(context: ApplyContext, update: InvocationUpdate, step: int) -> None:
    """Drop the record of a step that has its result."""
    if (record := failed_steps.read(context.storage, update.row, step)) is not None:
        failed_steps.remove(context, update, record)
        _recount(context, update)


def _recount(context: ApplyContext, update: InvocationUpdate) -> None:
    """Reset the failure counts after progress, so that only the failures of the steps without a result still count."""
    count = min(update.retry_count, update.row.most_step_failures)
    update.save(
        context, Status.INVOKED, retry_count=count, unreached=0, failed_in_steps=min(count, update.failed_in_steps)
    )
