"""Decides whether ``rerun_failed`` may replace a workflow's failed run.

A new run has new references, so it doubles whatever the failed one has left standing. A handler that ends by itself is
trusted to have undone what matters, because the journal can't tell a charge from a look-up. A run that was kept from
undoing its work needs an operator.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError

from holdfast_partition_processor.machine.invocation.lifecycle import KILLED
from holdfast_partition_processor.machine.reset.earlier_runs import ENTRIES_MAX
from holdfast_partition_processor.machine.reset.recorded_run import RecordedRun
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.tables import TableReader
from holdfast_proto.endings import NOT_UNDONE_NOTES
from holdfast_proto.identifiers import encode_invocation_id


def refusal(storage: TableReader, failed: Invocation) -> str:
    """Return why the run must not be replaced, or an empty string."""
    if not _may_have_left_work(storage, failed):
        return ""
    return (
        "rerun_failed started nothing: the failed run was killed or could not undo its work, which a new run would "
        f"repeat. Reset it, or undo the work and run `holdfast invocations purge {encode_invocation_id(failed.id)}`"
    )


def _may_have_left_work(storage: TableReader, row: Invocation) -> bool:
    assert row.failure is not None, "the run has failed"
    if any(note in row.failure.message for note in NOT_UNDONE_NOTES):
        return True
    # Without an output, the node has ended the run, as under on_max_attempts="kill". A purge clears that field.
    was_killed = row.failure == KILLED or not (row.output_index or row.journal_purged)
    if row.journal_purged or row.journal_length > ENTRIES_MAX:
        return was_killed and row.has_started
    try:
        run = RecordedRun(storage, row)
    except DecodeError:
        return True
    return bool(run.steps or row.checkpoints) if was_killed else bool(run.unfinished(run.undos))
