"""The actions that a job can apply, and the limits on its request.

The command line imports this module when it starts, so it must not import gRPC or protobuf.
"""

from __future__ import annotations

from typing import NamedTuple

from holdfast_proto.notation.invocation_filter import UNFINISHED

IDS_MAX = 100_000
"""Invocations that a job's request may name. They are stored in one log entry."""
NOTHING_CHANGED = "nothing was changed"
"""The end of an error message which guarantees that no job was created, or that the job has touched no invocation."""
NEW_IDENTITY = (
    "a restart under a new id has another ctx.id than its kept steps saw, and answers to their awakeables don't reach "
    "it; `holdfast invocations reset` keeps both"
)
"""The warning for a restart that keeps a part of the journal."""


class Action(NamedTuple):
    rpc: str
    """The rpc that applies the action to one invocation."""
    statuses: tuple[str, ...]
    """The statuses that a filter without a status selects."""
    stops_work: bool = False
    """Whether the action is meant to leave nothing running, so that a job may repeat it."""
    needs_start: bool = False
    """Whether the action applies to a pending invocation only if that has started."""


ACTIONS = {
    "CANCEL": Action("CancelInvocation", UNFINISHED, stops_work=True),
    "KILL": Action("KillInvocation", UNFINISHED, stops_work=True),
    "PAUSE": Action(
        "PauseInvocation",
        ("pending", "ready", "running", "backing_off", "suspended"),
        stops_work=True,
        needs_start=True,
    ),
    "RESUME": Action("ResumeInvocation", ("paused",)),
    "RESTART": Action("RestartInvocation", ("failed",)),
    "RESET": Action("ResetInvocation", ("failed",)),
    "PURGE": Action("PurgeInvocation", ("completed",)),
    "PURGE_JOURNAL": Action("PurgeJournalOfInvocation", ("completed",)),
}
"""The actions by their names in ``Job.Action`` of admin.proto."""
