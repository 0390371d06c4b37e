"""Checks a message against the type with which its handler waits for it, before the message takes effect.

A refusal must be right, so any doubt leaves the decision to the handler, which sets a mistyped message aside.
"""

from __future__ import annotations

import json
from collections.abc import Callable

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
from holdfast_proto.values.declarations import CLASSES_KEYWORD, is_other_release, parse_declaration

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
    if expected is None or (problem := _misfit(expected, value.content)) is None or _is_other_release(expected, value):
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


def _misfit(expected: Expected, value: bytes) -> str | None:
    if value[:1] < b"\t" or len(value) > CHECKED_BYTES_MAX:
        return None  # It is empty or large, or has the mark of a codec or of another format.
    try:
        json.loads(value)
    except (ValueError, RecursionError):
        return "it is not JSON"
    return misfit_of_input(expected.json_schema, expected.enforces, value)


def _is_other_release(expected: Expected, value: pb.Value) -> bool:
    try:
        return is_other_release(parse_declaration(value.declaration), json.loads(expected.json_schema)[CLASSES_KEYWORD])
    except (ValueError, LookupError, TypeError, RecursionError):  # It reads no class.
        return False


def _has_current_code(catalog: Catalog, row: Invocation, *, trusts_address: bool) -> bool:
    """Return whether no other release may continue the invocation, and read the message with another type."""
    found = catalog.found(row.target.service, row.target.handler)
    if found is None or found.deployment.id != row.deployment or row.target.service in catalog.ramps:
        return False
    return trusts_address or version_at(found.deployment.address) is not None
