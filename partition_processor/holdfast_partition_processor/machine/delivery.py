"""Messages between partitions, each applied once.

::

    source partition                                     target partition
    OUTBOX | 4 | 5 | 6 |  ── Ship ─▶ Ingest(source, 5) ─▶ DEDUP[source] = 4 < 5: apply, and remember 5
             ▲                                            an Ingest that comes again finds 5 and is ignored
             OutboxShipped(target, 4) removes what the target has in its log

A source counts all its messages with one counter, and its leader ships them in order per target; so for one target the
numbers rise, with gaps.

In OUTBOX, the first part of a row's key (``group``) is the target, and the second (``sub``) the message's number.

An external producer may continue after a restore where it had stopped, beyond records that the restore has lost. So the
numbers that its first new record skips are kept as a gap, which it can fill later, again in ascending order::

    applied before the restore | gap               | applied after it
    ... 7  8  9                | 10  11  ...  19   | 20  21 ...          DEDUP[producer] = 21, gap (9, 20)
"""

from __future__ import annotations

import msgspec

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome
from holdfast_partition_processor.model.cluster.history import BACKUP_FORMAT, HISTORY_START, shipped_key
from holdfast_partition_processor.model.cluster.release import ALL_GAPS_FORMAT, PRODUCER_GAPS_FORMAT
from holdfast_partition_processor.model.features.record_marks import MarkRecords, SequenceMarks, add_mark

PARTITIONS_MAX = 1 << 16
PRODUCER_BYTES = 16
"""Length of the hash of a producer's name. External producers number their messages as outboxes do."""
EARLIER_GAPS_MAX = 32
"""Before `ALL_GAPS_FORMAT`, a producer's gaps are kept for this many restores and recoveries."""


def apply_ingest(context: ApplyContext, command: c.Ingest) -> None:
    """Queue the enclosed message for applying, unless it is a duplicate or its source is malformed."""
    source = command.source
    if isinstance(source, int):
        if not 0 <= source < PARTITIONS_MAX:
            return
        source = source.to_bytes(2, "big")
    elif len(source) != PRODUCER_BYTES:
        return
    highest = context.storage.get(t.DEDUP, b"", source) or 0
    may_have_gaps = len(source) == PRODUCER_BYTES and context.format >= PRODUCER_GAPS_FORMAT
    if command.sequence > highest:
        context.storage.put(t.DEDUP, b"", source, command.sequence)
        if may_have_gaps:
            _record_gap(context, source, highest, command.sequence)
    elif not (may_have_gaps and _take_from_gap(context, source, command.sequence)):
        return
    context.queue.append(command.message)


def is_duplicate(storage: t.TableReader, producer: bytes, sequence: int) -> bool:
    """Return whether `apply_ingest` would drop this record of an external producer."""
    if sequence > (storage.get(t.DEDUP, b"", producer) or 0):
        return False
    row = storage.get(t.PRODUCER_GAPS, b"", producer)
    return row is None or not _is_in_gap(row, sequence)


def _is_in_gap(row: t.ProducerGaps, sequence: int) -> bool:
    return any(after < sequence < before for after, before in row.gaps)


def _record_gap(context: ApplyContext, producer: bytes, highest: int, sequence: int) -> None:
    """If this is the producer's first new record since a restore or a recovery, remember what it has skipped."""
    history = context.storage.get(t.META, b"", HISTORY_START)
    if history is None:
        return
    row = context.storage.get(t.PRODUCER_GAPS, b"", producer) or t.ProducerGaps(0, ())
    if row.history_start_ms != history:
        gaps = (*row.gaps, (highest, sequence))
        if context.format < ALL_GAPS_FORMAT:
            gaps = gaps[-EARLIER_GAPS_MAX:]
        context.storage.put(t.PRODUCER_GAPS, b"", producer, t.ProducerGaps(history, gaps))


def _take_from_gap(context: ApplyContext, producer: bytes, sequence: int) -> bool:
    """Return whether the record lies in a gap. If so, the gap then starts after it."""
    row = context.storage.get(t.PRODUCER_GAPS, b"", producer)
    if row is None or not _is_in_gap(row, sequence):
        return False
    gaps = tuple((sequence if after < sequence < before else after, before) for after, before in row.gaps)
    context.storage.put(t.PRODUCER_GAPS, b"", producer, t.ProducerGaps(row.history_start_ms, gaps))
    return True


def apply_mark_records(context: ApplyContext, command: MarkRecords) -> None:
    """Add to a producer's marks, or reply with them."""
    storage, producer, added = context.storage, command.producer, command.added
    if len(producer) != PRODUCER_BYTES:
        context.reply(command.request, Outcome.INVALID)
        return
    row = storage.get(t.PRODUCER_MARKS, b"", producer) or SequenceMarks()
    if added is None:
        context.reply(command.request, Outcome.DONE, msgspec.json.encode(row).decode())
        return
    marks = list(row.marks)
    for mark in added.marks:
        add_mark(marks, mark)
    durable = max((each for each in (row.durable, added.durable) if each is not None), default=None)
    storage.put(t.PRODUCER_MARKS, b"", producer, SequenceMarks(tuple(marks), durable))
    if storage.get(t.DEDUP, b"", producer) is None:
        storage.put(t.DEDUP, b"", producer, 0)  # The deletion of a namespace finds its producers there.
    context.reply(command.request, Outcome.DONE)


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
