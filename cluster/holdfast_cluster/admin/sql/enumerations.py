"""The columns that hold one of a fixed set of words, and those words.

An invocation's status has two spellings: `STORED_STATUS` in the table sys_invocation_status, and `LIVE_STATUS` in
sys_invocation, which also distinguishes running from waiting for a retry.
"""

from __future__ import annotations

from holdfast_cluster.admin.jobs.actions import ACTIONS
from holdfast_cluster.admin.sql.columns import INVOCATIONS
from holdfast_cluster.admin.sql.input_search import HiddenBy
from holdfast_partition_processor.model.command import HandlerType, InvokedBy
from holdfast_partition_processor.model.features.event import Effect
from holdfast_partition_processor.model.invocation import Status
from holdfast_partition_processor.model.operations.audit import AuditOutcome
from holdfast_partition_processor.model.operations.job import JobState
from holdfast_proto.notation.invocation_filter import DETAILED_STATUSES

SERVICE_TYPES = {
    HandlerType.SERVICE: "service",
    HandlerType.EXCLUSIVE: "virtual_object",
    HandlerType.SHARED: "virtual_object",
    HandlerType.WORKFLOW_RUN: "workflow",
    HandlerType.WORKFLOW_SHARED: "workflow",
    HandlerType.WORKFLOW_UPDATE: "workflow",
}
INVOKED_BY = {
    InvokedBy.INGRESS: "ingress",
    InvokedBy.SERVICE: "service",
    InvokedBy.RESTART: "restart_as_new",
    InvokedBy.SCHEDULE: "schedule",
}
STORED_STATUS = {
    Status.SCHEDULED: "scheduled",
    Status.INBOXED: "inboxed",
    Status.LIMITED: "inboxed",
    Status.INVOKED: "invoked",
    Status.BACKING_OFF: "invoked",
    Status.SUSPENDED: "suspended",
    Status.PAUSED: "paused",
    Status.COMPLETED: "completed",
}
LIVE_STATUS = STORED_STATUS | {
    Status.INBOXED: "pending",
    Status.LIMITED: "pending",
    Status.INVOKED: "running",
    Status.BACKING_OFF: "backing-off",
}

_INVOCATION_ENUMERATIONS = {
    "completion_result": ("success", "failure"),
    "invoked_by": tuple(INVOKED_BY.values()),
    "target_service_ty": tuple(dict.fromkeys(SERVICE_TYPES.values())),
}
ENUMERATIONS: dict[tuple[str, str], tuple[str, ...]] = {
    **{(table, name): values for table in INVOCATIONS for name, values in _INVOCATION_ENUMERATIONS.items()},
    ("sys_invocation", "status"): ("ready", *dict.fromkeys(LIVE_STATUS.values())),
    ("sys_invocation", "detailed_status"): tuple(DETAILED_STATUSES),
    ("sys_invocation_status", "status"): tuple(dict.fromkeys(STORED_STATUS.values())),
    ("sys_service", "ty"): _INVOCATION_ENUMERATIONS["target_service_ty"],
    ("jobs", "action"): (*(name.lower() for name in ACTIONS), "delete_namespace"),
    ("event_runs", "effect"): tuple(each.name.lower() for each in Effect),
    ("jobs", "state"): tuple(each.name.lower() for each in JobState),
    ("audit_log", "outcome"): tuple(each.name.lower() for each in AuditOutcome),
    ("inputs", "hidden_by"): tuple(each.value for each in HiddenBy),
    ("sys_logs", "level"): ("debug", "info", "warning", "error", "critical", "level N"),
}
"""All values that a column can have, by table and column. A final N stands for any number."""
