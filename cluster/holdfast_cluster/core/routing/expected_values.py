"""Checks a client's signal or answer against the type with which the handler waits for it, before it is written."""

from __future__ import annotations

from collections.abc import Callable

from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.invoker.attempt.expected_values import CHECKED_BYTES_MAX, certain_misfit
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.machine.journal.notification import key_of, sent_key
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import NotifySignal
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_proto import protocol_pb2 as pb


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
    signal, reported = pb.Notification.FromString(command.notification), processor.awaited_by(row.id)
    is_named, key = signal.HasField("signal_name"), key_of(signal)
    if is_named and reported is not None and reported.signals_seen != row.signals:
        reported = None  # A signal that is still on its way to the attempt may lead to a wait with another type.
    now_ms = None if has_fixed_apps else processor.clock_ms()
    if (problem := certain_misfit(row, reported, key, signal.value, catalog, now_ms)) is None:
        return None
    earlier = sent_key(command.sent_id) if is_named else key
    if processor.storage.get(t.COMPLETED_COMMANDS, t.sortable_id(row.id), earlier):
        return None  # It repeats a signal that an earlier wait has taken, or the awakeable has its answer.
    return f"signal {signal.signal_name!r} {problem}" if is_named else f"the answer {problem}"
