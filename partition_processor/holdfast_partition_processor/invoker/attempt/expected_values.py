"""Checks a message against the type with which its handler waits for it, before the message takes effect.

A refusal must be right, so any doubt leaves the decision to the handler, which sets a mistyped message aside.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.invoker.attempt.host import InvokerHost
from holdfast_partition_processor.machine.invocation.suspension import expected_in
from holdfast_partition_processor.machine.journal.notification import promise_key
from holdfast_partition_processor.machine.objects.promises import is_completed
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import Target
from holdfast_partition_processor.model.ids import workflow_id
from holdfast_partition_processor.model.invocation import Expected, Invocation, Status
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.workers import version_at
from holdfast_proto.values.constraints import misfit_of_input
from holdfast_proto.values.declarations import CLASSES_KEYWORD, classes_of_message, is_from_other_release, writer_among

CHECKED_BYTES_MAX = 256 * 1024
"""Limits the time that one message takes from the event loop."""
UNVERSIONED_MS_MAX = 60_000
"""How long a suspension's types count if its app has only an address, at which the code can change unnoticed."""


def certain_misfit(
    row: Invocation,
    reported: pb.Future | None,
    key: bytes,
    value: pb.Value,
    catalog: Callable[[], Catalog],
    now_ms: int | None,
) -> str | None:
    """Return why the handler could not read this value for its wait with ``key``, or None if it may.

    ``reported`` is its attempt's latest report of its waits. ``now_ms`` is None if code at an address never changes.
    """
    expected = next((each for each in _expected(row, reported) if each.key == key), None)
    if expected is None or (problem := _misfit(expected, value)) is None or _is_other_release(expected, value):
        return None
    is_recent = row.status is Status.INVOKED or now_ms is None or now_ms - row.status_ms <= UNVERSIONED_MS_MAX
    if not _has_current_code(catalog(), row, trusts_address=is_recent):
        return None
    return f"does not fit the type that the handler waits for, and the wait goes on: {problem}"


def refusal_of_promise(
    host: InvokerHost,
    catalog: Callable[[], Catalog],
    awaited_by: Callable[[bytes], pb.Future | None],
    sender: Target,
    command: pb.CompletePromiseCommandMessage,
) -> str | None:
    """Return why the run that waits for a pending promise could not read the value that a handler gives it."""
    workflow, key = sender.service, sender.key or ""
    run = host.read_invocation(workflow_id(workflow, key)) if command.HasField("completion_value") else None
    if run is None:
        return None
    value = command.completion_value
    problem = certain_misfit(run, awaited_by(run.id), promise_key(command.key), value, catalog, host.now_ms())
    if problem is None:
        return None
    promise = host.tables.get(t.PROMISES, t.object_group(workflow, key), command.key.encode())
    return None if promise is not None and is_completed(promise) else f"the value of promise {command.key!r} {problem}"


def _expected(row: Invocation, reported: pb.Future | None) -> tuple[Expected, ...]:
    if row.status is Status.SUSPENDED and row.waiting is not None:
        return row.waiting.expected
    return expected_in(reported) if row.status is Status.INVOKED and reported is not None else ()


def _misfit(expected: Expected, value: pb.Value) -> str | None:
    content = value.content
    if content[:1] < b"\t" or len(content) > CHECKED_BYTES_MAX:
        return None  # It is empty or large, or has the mark of a codec or of another format.
    try:
        sent = json.loads(content)
    except (ValueError, RecursionError):
        return "it is not JSON"
    return misfit_of_input(expected.json_schema, expected.enforces, content) or _unread_class(expected, value, sent)


def _unread_class(expected: Expected, value: pb.Value, sent: Any) -> str | None:
    """Describe a record of another class, of which the handler would read nothing."""
    if not value.declaration or sent.__class__ is not dict:
        return None
    members = {name for name in sent if not name.startswith("$")}
    if (written := writer_among(classes_of_message(value.declaration), members)) is None:
        return None
    try:
        schema = json.loads(expected.json_schema)
        choices = [each for each in schema.get("anyOf", [schema]) if each.get("type") != "null"]
        records = [schema["$defs"][each["$ref"].rpartition("/")[2]] if "$ref" in each else each for each in choices]
        is_read = any(
            not each["properties"] or each.get("additionalProperties") or not members.isdisjoint(each["properties"])
            for each in records
        )
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):  # It reads more than records.
        return None
    return None if is_read else f"it is of the class {written.class_name[:80]}, which shares no field with that type"


def _is_other_release(expected: Expected, value: pb.Value) -> bool:
    try:
        releases = json.loads(expected.json_schema)[CLASSES_KEYWORD]
        return is_from_other_release(classes_of_message(value.declaration), releases)
    except (ValueError, LookupError, TypeError, RecursionError):  # It reads no class.
        return False


def _has_current_code(catalog: Catalog, row: Invocation, *, trusts_address: bool) -> bool:
    """Return whether no other release may continue the invocation, and read the message with another type."""
    found = catalog.found(row.target.service, row.target.handler)
    if found is None or found.deployment.id != row.deployment or row.target.service in catalog.ramps:
        return False
    return trusts_address or version_at(found.deployment.address) is not None
