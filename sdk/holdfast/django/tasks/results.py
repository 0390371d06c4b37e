"""Converts a stored task record into Django's ``TaskResult``."""

from __future__ import annotations

import json
from typing import Any

from django.utils.module_loading import import_string

from holdfast.django.models import TaskRecord
from holdfast.django.tasks._api import base

_MOVED_ERRORS = {
    "holdfast_proto.identifiers.MalformedIdentifier": "holdfast_proto.names.identifiers.MalformedIdentifier",
    "holdfast_proto.invocation_filter.InvalidFilter": "holdfast_proto.notation.invocation_filter.InvalidFilter",
    "holdfast_proto.namespaces.BadNamespace": "holdfast_proto.names.namespaces.BadNamespace",
    "holdfast_proto.quantity.BadQuantity": "holdfast_proto.notation.quantity.BadQuantity",
    "holdfast_proto.text.Unreadable": "holdfast_proto.notation.text.Unreadable",
}
"""Records that releases up to 0.10.0 have stored name these classes by paths that Django could no longer import."""


def result_of(record: TaskRecord) -> Any:
    """Return the record as a TaskResult. Raises an error if its task is no longer defined, or no longer valid."""
    task = import_string(record.task_path)
    if not isinstance(task, base.Task):
        raise ImportError(f"{record.task_path} is not a task; @task must be its outermost decorator")
    args, kwargs = json.loads(record.arguments)
    result = base.TaskResult(
        task=task.using(
            priority=record.priority, queue_name=record.queue_name, run_after=record.run_after, backend=record.backend
        ),
        id=str(record.id),
        status=base.TaskResultStatus(record.status),
        enqueued_at=record.enqueued_at,
        started_at=record.started_at,
        last_attempted_at=record.last_attempted_at,
        finished_at=record.finished_at,
        args=args,
        kwargs=kwargs,
        backend=record.backend,
        errors=[_error_of(**error) for error in json.loads(record.errors)],
        worker_ids=json.loads(record.worker_ids),
    )
    object.__setattr__(result, "_return_value", json.loads(record.return_value))  # Django has no other way to set it.
    return result


def _error_of(exception_class_path: str, traceback: str) -> Any:
    path = _MOVED_ERRORS.get(exception_class_path, exception_class_path)
    return base.TaskError(exception_class_path=path, traceback=traceback)
