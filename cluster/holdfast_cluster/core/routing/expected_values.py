"""Checks a client's signal or answer against the type with which the handler waits for it, before it is written.

A refusal must be right, so any doubt leaves the decision to the handler, which sets a mistyped message aside.
"""

from __future__ import annotations

import json
from collections.abc import Callable

from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.machine.invocation.suspension import expected_in
from holdfast_partition_processor.machine.journal.notification import key_of, sent_key
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import NotifySignal
from holdfast_partition_processor.model.invocation import Expected, Invocation, Status
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.workers import version_at
from holdfast_proto.values.constraints import misfit_of_input
from holdfast_proto.values.declarations import CLASSES_KEYWORD, parse_declaration

CHECKED_BYTES_MAX = 256 * 1024
"""Limits the time that one message takes from the event loop."""
UNVERSIONED_MS_MAX = 60_000
"""How long a suspension's types count if its app has only an address, at which the code can change unnoticed."""


def refusal_of_value(
    processor: PartitionProcessor,
    catalog: Callable[[], Catalog],
    row: Invocation | None,
    command: NotifySignal,
    *,
    has_fixed_apps: bool,
) -> str | None:
    """Return why the handler that waits for this message could not read it. Return None for all other messages.

    With ``has_fixed_apps``, the code at an address never changes."""
    if row is None or not row.deployment or len(command.notification) > CHECKED_BYTES_MAX:
        return None
    signal = pb.Notification.FromString(command.notification)
    is_named, key = signal.HasField("signal_name"), key_of(signal)
    expected = next((each for each in _expected(processor, row, is_named) if each.key == key), None)
    if expected is None or not signal.HasField("value"):
        return None
    if (problem := _misfit(expected, signal.value.content)) is None or _is_other_release(expected, signal.value):
        return None
    earlier = sent_key(command.sent_id) if is_named else key
    if processor.storage.get(t.COMPLETED_COMMANDS, t.sortable_id(row.id), earlier) is not None:
        return None  # It repeats a signal that an earlier wait has taken, or the awakeable has its answer.
    is_recent = row.status is Status.INVOKED or processor.clock_ms() - row.status_ms <= UNVERSIONED_MS_MAX
    if not _has_current_code(catalog(), row, trusts_address=is_recent or has_fixed_apps):
        return None
    what = f"signal {signal.signal_name!r}" if is_named else "the answer"
    return f"{what} does not fit the type that the handler waits for, and the wait goes on: {problem}"


def _expected(processor: PartitionProcessor, row: Invocation, is_named: bool) -> tuple[Expected, ...]:
    """A signal that is still on its way to the attempt may lead to a wait with another type."""
    if row.status is Status.SUSPENDED and row.waiting is not None:
        return row.waiting.expected
    reported = processor.awaited_by(row.id) if row.status is Status.INVOKED else None
    if reported is None or (is_named and reported.signals_seen != row.signals):
        return ()
    return expected_in(reported)


def _misfit(expected: Expected, value: bytes) -> str | None:
    if value[:1] < b"\t":
        return None  # It is empty, or has the mark of a codec or of another format.
    try:
        json.loads(value)
    except (ValueError, RecursionError):
        return "it is not JSON"
    return misfit_of_input(expected.json_schema, expected.enforces, value)


def _is_other_release(expected: Expected, value: pb.Value) -> bool:
    """Return whether the value's class has the name of one that the handler reads, and other types."""
    sender = parse_declaration(value.declaration)
    try:
        return bool(json.loads(expected.json_schema)[CLASSES_KEYWORD][sender.shape] != sender.digest)
    except (ValueError, LookupError, TypeError, RecursionError):  # It reads no such class.
        return False


def _has_current_code(catalog: Catalog, row: Invocation, *, trusts_address: bool) -> bool:
    """Return whether no other release may continue the invocation, and read the message with another type."""
    found = catalog.found(row.target.service, row.target.handler)
    if found is None or found.deployment.id != row.deployment or row.target.service in catalog.ramps:
        return False
    return trusts_address or version_at(found.deployment.address) is not None
