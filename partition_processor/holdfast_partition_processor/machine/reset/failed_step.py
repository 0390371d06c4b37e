"""Names the step in which an invocation has failed, so that a remedy can select by it.

A lambda is named by its line, as in ``<lambda> at shop.py:12``. A call is followed by the step that has failed in its
callee, as in ``payments/take: charge``. If the handler has raised another code than its step, the name begins with
that of the step, as in ``[402] charge``.

`apply` sends the name with a callee's failure, so a change to the names of ended invocations needs a new format.
"""

from __future__ import annotations

from itertools import islice

from google.protobuf.message import DecodeError

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.reset.cause import find_cause
from holdfast_partition_processor.machine.reset.recorded_run import RecordedRun
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import CALLEE_REMEDIES_FORMAT, FAILURE_CAUSES_FORMAT
from holdfast_partition_processor.model.failures import CANCELLED, KILLED
from holdfast_partition_processor.model.invocation import Invocation, LastFailure, Status
from holdfast_partition_processor.model.telemetry.counts import FailureCause
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER, HEADER_BYTES, is_notification

ENTRIES_MAX, BYTES_MAX = 200, 256 * 1024
"""Limits on the journal, which is read on the event loop for each invocation that fails."""
NAME_CHARACTERS_MAX = 160
"""A name is part of a command that people paste, and would otherwise grow with each caller."""
_LAMBDA = "<lambda>"


def failure_cause(row: Invocation, storage: t.TableReader) -> FailureCause:
    assert row.failure is not None
    return FailureCause(row.failure.code, failed_step(row, storage), row.has_failed_its_caller)


def failed_step(row: Invocation, storage: t.TableReader) -> str | None:
    """Return the step whose failure has ended the invocation or, if it is unfinished, that of its last failure.

    The name is empty for the handler's own error or its deadline, and None if the step is not known.
    """
    if row.failure is not None:
        name = _ending_step(row, row.failure.code, storage)
    elif row.last_failure is not None and row.status is not Status.COMPLETED:
        name = _retried_step(row, row.last_failure, storage)
    else:
        name = None
    if name is None or len(name) <= NAME_CHARACTERS_MAX:
        return name
    return f"{name[: NAME_CHARACTERS_MAX // 2 - 3]}...{name[-NAME_CHARACTERS_MAX // 2 :]}"


def step_for_caller(context: ApplyContext, row: Invocation) -> str:
    """Return the name that goes with the result of an invocation."""
    if row.failure in (None, CANCELLED, KILLED) or context.format < CALLEE_REMEDIES_FORMAT:
        return ""
    return failed_step(row, context.storage) or ""


def _ending_step(row: Invocation, code: int, storage: t.TableReader) -> str | None:
    if row.unconsumed is not None:
        return None
    if row.stop is not None:
        last = row.last_failure
        if last is None or last.failure.message != row.stop.cause.message:
            return ""
        return _retried_step(row, last, storage)
    if not _can_read(row):
        return None
    try:
        run = RecordedRun(storage, row)
    except DecodeError:
        return None
    result = find_cause(run, FAILURE_CAUSES_FORMAT).entry
    if result is None or result.is_cancellation:
        return ""
    command = run.command_of[result.message.completion_id]
    name = ": ".join(filter(None, (_located(command.name, command.issued_at), result.message.failed_step)))
    return name if result.message.failure.code == code else f"[{result.message.failure.code}] {name}"


def _retried_step(row: Invocation, last: LastFailure, storage: t.TableReader) -> str:
    if last.related_index < 0:
        return ""
    if last.related_name != _LAMBDA or not _can_read(row):
        return last.related_name
    frames = (frame.raw for _, frame in storage.scan(t.JOURNAL, t.sortable_id(row.id)))
    commands = (raw for raw in frames if not is_notification(HEADER.unpack_from(raw)[0]))
    command = next(islice(commands, min(last.related_index, ENTRIES_MAX), None), b"")
    try:
        return _located(_LAMBDA, pb.IssuedAt.FromString(command[HEADER_BYTES:]))
    except DecodeError:  # An app can have sent any bytes.
        return _LAMBDA


def _can_read(row: Invocation) -> bool:
    return not row.journal_purged and row.journal_length <= ENTRIES_MAX and row.journal_bytes <= BYTES_MAX


def _located(name: str, issued_at: pb.IssuedAt) -> str:
    return f"{name} at {issued_at.place.partition(', ')[0]}" if name == _LAMBDA and issued_at.place else name
