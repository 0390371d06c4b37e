"""Words what an operator should know before a bulk action: whose decisions it overturns, and what it deletes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from holdfast_cluster.core.troubles.restarts import NOT_RESTARTED
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.features.django_tasks import WITHOUT_RESTARTS

_RUNS_AGAIN = "their work runs again; the status failed_by_error leaves them out"
_GOES_ON = "their work goes on; the status paused_by_error leaves them out"
_NO_RESET = "they can't be reset afterwards; the status succeeded leaves them out"
_OF_PURGE = dict.fromkeys(("failed_by_error", "cancelled", "killed"), _NO_RESET)
EFFECTS: Mapping[int, Mapping[str, str]] = {
    pb.Job.RESUME: {"held": _GOES_ON},
    pb.Job.RESET: {"cancelled": _RUNS_AGAIN, "killed": _RUNS_AGAIN, "held": _GOES_ON},
    pb.Job.RESTART: {"cancelled": _RUNS_AGAIN, "killed": _RUNS_AGAIN},
    pb.Job.CANCEL: {"held": "their handlers run again, to undo their work"},
    pb.Job.KILL: {"held": "they end too"},
    pb.Job.PURGE: _OF_PURGE,
    pb.Job.PURGE_JOURNAL: _OF_PURGE,
}
"""What each action does to the invocations with these detailed statuses."""
RESTARTS_UNKNOWN = "it is unknown whether a restart has taken over the work of a selected invocation"
_DESCRIPTIONS = {"failed_by_error": "failed by an error", "held": "held by a person"}
_FORGOTTEN = {
    pb.Job.PURGE: "the cluster forgets their results, their idempotency keys and the state of their workflows, so a "
    "repeated call runs a second time; purging only the journals keeps those",
    pb.Job.PURGE_JOURNAL: "the cluster forgets their inputs, their steps and their earlier runs; results and keys stay",
}


def task_restart_warning(invocation_id: str = "") -> str:
    """Return the warning for a restart of this Django task, or of a selection that includes some."""
    reset = (
        f"`holdfast invocations reset {invocation_id}`"
        if invocation_id
        else f'a reset of the original; among filters, `--where "{WITHOUT_RESTARTS}"` leaves out the copies'
    )
    return (
        "a restart does not run a finished Django task, and the copy of a failed one only fails; if the task's result "
        "is still unfinished, as after a kill, the copy runs it and repeats its exactly-once writes. To run a failed "
        f"task again, use {reset}"
    )


def restart_warning(count: int, *, is_filtered: bool) -> str:
    """Return the warning for a selection with so many runs whose work another run has taken over."""
    warning = f"after a restart, another run has taken over the work of {count:,} of the selected invocations"
    advice = f'; `--where "{NOT_RESTARTED}"` leaves them out while that run is stored' if is_filtered else ""
    return f"{warning}, so it may be done twice{advice}" if count else ""


def warnings_for(action: pb.Job.Action.ValueType, counts: Mapping[str, int] | None) -> Iterator[str]:
    """``counts`` has the selected invocations by their detailed status, and is None if a partition could not tell."""
    if counts is None:
        yield "it is unknown how many of the selected invocations were cancelled or held"
    for status, effect in EFFECTS.get(action, {}).items():
        if count := (counts or {}).get(status):
            yield f"the selection includes {count:,} {_DESCRIPTIONS.get(status, status)}, and {effect}"
    if action in _FORGOTTEN:
        yield _FORGOTTEN[action]
