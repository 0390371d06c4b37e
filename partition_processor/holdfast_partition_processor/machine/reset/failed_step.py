"""Names the step or call with whose failure an invocation has ended, so that a remedy can select by it."""

from __future__ import annotations

from google.protobuf.message import DecodeError

from holdfast_partition_processor.machine.reset.cause import find_cause
from holdfast_partition_processor.machine.reset.recorded_run import RecordedRun
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.counts import FailureCause
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.release import FAILURE_CAUSES_FORMAT

ENTRIES_MAX, BYTES_MAX = 200, 256 * 1024
"""Limits on the journal, which the leader reads on its event loop for each invocation that fails."""


def failure_cause(row: Invocation, storage: t.TableReader) -> FailureCause:
    assert row.failure is not None
    return FailureCause(row.failure.code, failed_step(row, storage), row.has_failed_its_caller)


def failed_step(row: Invocation, storage: t.TableReader) -> str | None:
    """Return an empty name for the handler's own error or its deadline, and None if the step is not known."""
    if row.failure is None or row.unconsumed is not None:
        return None
    if row.stop is not None:
        last = row.last_failure
        return last.related_name if last is not None and last.failure.message == row.stop.cause.message else ""
    if row.journal_purged or row.journal_length > ENTRIES_MAX or row.journal_bytes > BYTES_MAX:
        return None
    try:
        run = RecordedRun(storage, row)
    except DecodeError:
        return None
    result = find_cause(run, FAILURE_CAUSES_FORMAT).entry
    return "" if result is None or result.is_cancellation else run.command_of[result.message.completion_id].name
