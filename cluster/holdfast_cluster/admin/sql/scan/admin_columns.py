"""The columns of the SQL tables ``jobs`` and ``audit_log``, computed from a stored row and its key.

A column whose name is "at" or ends in "_at" yields milliseconds, which `whole_table` formats as a time.
"""

from __future__ import annotations

import json
from collections.abc import Callable

from holdfast_cluster.admin.jobs.messages import request_of
from holdfast_cluster.admin.sql.columns import OWNER, Value
from holdfast_partition_processor.model.operations.audit import AuditRecord
from holdfast_partition_processor.model.operations.job import Job
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.namespaces import qualify
from holdfast_proto.notation.remedy import filter_parameters


def _filter(_: bytes, job: Job) -> str:
    return json.dumps(["=".join(pair) for pair in filter_parameters(request_of(job).filter)], ensure_ascii=False)


JOB_COLUMNS: dict[str, Callable[[bytes, Job], Value]] = {
    OWNER: lambda _, job: qualify(job.namespace, job.id),
    "id": lambda _, job: job.id,
    "action": lambda _, job: pb.Job.Action.Name(request_of(job).action).lower(),
    "filter": _filter,
    "service": lambda _, job: request_of(job).filter.service or None,
    "deployment": lambda _, job: request_of(job).deployment or None,
    "rate": lambda _, job: request_of(job).rate or None,
    "state": lambda _, job: job.state.name.lower(),
    "problem": lambda _, job: job.problem or None,
    "total": lambda _, job: job.progress.total,
    "done": lambda _, job: job.progress.done,
    "skipped": lambda _, job: job.progress.skipped,
    "failed": lambda _, job: job.progress.failed,
    "created_by": lambda _, job: job.creator,
    "cancelled_by": lambda _, job: job.cancelled_by or None,
    "created_at": lambda _, job: job.created_ms,
    "ended_at": lambda _, job: job.ended_ms,
}

AUDIT_COLUMNS: dict[str, Callable[[bytes, AuditRecord], Value]] = {
    "number": lambda key, _: int.from_bytes(key, "big"),
    "at": lambda _, record: record.at_ms,
    "caller": lambda _, record: record.caller,
    "node": lambda _, record: record.node,
    "operation": lambda _, record: record.operation,
    "target": lambda _, record: record.target,
    "service": lambda _, record: record.service or None,
    "outcome": lambda _, record: record.outcome.name.lower(),
    "detail": lambda _, record: record.detail or None,
}
