"""Messages between partitions, each applied once.

::

    source partition                                     target partition
    OUTBOX | 4 | 5 | 6 |  ── Ship ─▶ Ingest(source, 5) ─▶ DEDUP[source] = 4 < 5: apply, and remember 5
             ▲                                            an Ingest that comes again finds 5 and is ignored
             OutboxShipped(target, 4) removes what the target has in its log

A source counts all its messages with one counter, and its leader ships them in order per target; so for one target the
numbers rise, with gaps.

In OUTBOX, the first part of a row's key (``group``) is the target, and the second (``sub``) the message's number.
"""

from __future__ import annotations

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.history import BACKUP_FORMAT, shipped_key

PARTITIONS_MAX = 1 << 16
PRODUCER_BYTES = 16
"""Length of the hash of a producer's name. External producers number their messages as outboxes do."""


def apply_ingest(context: ApplyContext, command: c.Ingest) -> None:
    """Queue the enclosed message for applying, unless it is a duplicate or its source is malformed."""
    source = command.source
    if isinstance(source, int):
        if not 0 <= source < PARTITIONS_MAX:
            return
        source = source.to_bytes(2, "big")
    elif len(source) != PRODUCER_BYTES:
        return
    if command.sequence <= (context.storage.get(t.DEDUP, b"", source) or 0):
        return
    context.storage.put(t.DEDUP, b"", source, command.sequence)
    context.queue.append(command.message)


def apply_outbox_shipped(context: ApplyContext, command: c.OutboxShipped) -> None:
    """Delete the outbox messages that the target partition has in its log."""
    if not 0 <= command.target < PARTITIONS_MAX:
        return
    group = command.target.to_bytes(2, "big")
    shipped = []
    for sub, _ in context.storage.scan(t.OUTBOX, group):
        if int.from_bytes(sub, "big") > command.sequence:
            break
        shipped.append(sub)
    for sub in shipped:
        context.storage.delete(t.OUTBOX, group, sub)
    if shipped and context.format >= BACKUP_FORMAT:
        context.storage.put(t.META, b"", shipped_key(command.target), int.from_bytes(shipped[-1], "big"))
