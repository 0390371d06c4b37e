"""Tells from its row whether an error or a decision has ended or paused an invocation."""

from __future__ import annotations

from collections.abc import Collection

from holdfast_partition_processor.machine.gathering.members import was_superseded
from holdfast_partition_processor.model.failures import CANCELLED, KILLED
from holdfast_partition_processor.model.features.ending import Ending
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_proto.notation.invocation_filter import DECISIONS, DETAILED_STATUSES, DetailedStatus

_STATUSES: dict[Ending, DetailedStatus] = {
    Ending.ERROR: "failed_by_error",
    Ending.CANCELLED: "cancelled",
    Ending.KILLED: "killed",
    Ending.CANCELLED_CALLEE: "failed_by_error",
    Ending.KILLED_CALLEE: "failed_by_error",
}
_CALLEE_STATUSES = {Ending.CANCELLED_CALLEE: "cancelled", Ending.KILLED_CALLEE: "killed"}


def detailed_status(row: Invocation) -> DetailedStatus | None:
    """Return None unless it has failed or is paused."""
    if row.status is Status.PAUSED:
        return "held" if row.pause_requested or row.last_failure is None else "paused_by_error"
    if row.is_record or row.forwarded_to:  # These only repeat the failure of another row.
        return None
    return _STATUSES.get(ending_of(row))


def ending_of(row: Invocation) -> Ending:
    """Return the recorded ending. A row of an earlier format has only its failure, which may be that of a callee."""
    if row.failure is None:
        return Ending.UNRECORDED
    if row.ending:
        return row.ending
    if row.failure == KILLED:
        return Ending.KILLED
    if row.failure == CANCELLED or row.was_cancel_requested or was_superseded(row, row.failure):
        return Ending.CANCELLED
    may_be_cancelled = row.stop is not None and row.stop.was_cancel_requested is None
    return Ending.UNRECORDED if may_be_cancelled else Ending.ERROR


def unselected_decision(row: Invocation, statuses: Collection[str], *, runs_again: bool = False) -> str:
    """Return why a job must skip an invocation that it has selected by a detailed status, or an empty string.

    ``runs_again`` is true for a reset or a restart, which would also run the invocation's calls again.
    """
    if DETAILED_STATUSES.keys().isdisjoint(statuses):
        return ""
    callee = _CALLEE_STATUSES.get(ending_of(row)) if runs_again else None
    if callee is not None and {callee, "failed", "completed"}.isdisjoint(statuses):
        return f"it has failed because a call was {callee}, so it was left alone; name its id to run both again"
    found = "held" if row.status is Status.INVOKED and row.pause_requested else detailed_status(row)
    if found is None or found not in DECISIONS or found in statuses or DETAILED_STATUSES[found] in statuses:
        return ""
    is_selected = row.status is Status.COMPLETED and "completed" in statuses
    return "" if is_selected else f"it was {found} after the job had selected it, so it was left alone"
