"""Makes waits and their topics agree after a recovery, in which either side may have lost what the other has.

A wait is sent again, which a topic that knows it ignores or answers as before. So no handler waits for ever for a topic
that has forgotten it, together with its timeout.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.events import waits
from holdfast_partition_processor.machine.invocation.update import load
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.upgrade import offline_format
from holdfast_partition_processor.model.ids import partition_of_id
from holdfast_partition_processor.model.invocation import Status


def repairs(
    partitions: Sequence[t.Storage], undelivered: Iterable[c.Message], index: int, now_ms: int
) -> Iterator[c.AwaitEvent | c.WithdrawWait]:
    """Yield the commands for the topics. ``undelivered`` are the messages that are still going to arrive."""
    under_way = {each.sink for each in undelivered if isinstance(each, c.AwaitEvent | c.InvocationResponse)}
    for storage in partitions:
        for topic in list(storage.scan_groups(t.EVENT_WAITS, b"")):
            for _, wait in storage.scan(t.EVENT_WAITS, topic):
                if not _is_wanted(partitions, wait.sink):
                    yield c.WithdrawWait(wait.id, wait.receiver, wait.sink)
    for number, storage in enumerate(partitions):
        context = ApplyContext(storage, number, len(partitions), index, now_ms, offline_format(partitions))
        for _, row in storage.scan(t.INVOCATIONS, b""):
            if row.awaits_events and row.status is not Status.COMPLETED:
                update = load(context, row.id)
                assert update is not None, "its row was just read"
                yield from (each for each in waits.as_first_sent(context, update) if each.sink not in under_way)


def _is_wanted(partitions: Sequence[t.Storage], sink: c.ResponseSink) -> bool:
    row = partitions[partition_of_id(sink.caller, len(partitions))].get_invocation(t.sortable_id(sink.caller))
    return row is not None and row.status is not Status.COMPLETED and row.incarnation == sink.incarnation
