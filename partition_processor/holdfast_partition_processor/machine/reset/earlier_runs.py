"""Earlier runs: when an id is given to a new run, a copy of the old one stays under another id, for operators to read.

The copy is a completed invocation with the journal, events and log lines, and is retained as long as a journal. It owns
nothing else: no state, stream, attribute or idempotency key.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Any

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import StallChanged
from holdfast_partition_processor.model.command import Failure
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_proto.identifiers import seed_of

ENTRIES_MAX = 20_000
"""The longest journal that is copied. One command does that, which blocks the partition."""
WAS_PAUSED = Failure(409, "reset while it was paused")
RETENTION_MS_MIN = 3_600_000
"""A paused invocation may have no journal retention at all."""
_COPIED: tuple[t.Table[Any], ...] = (t.JOURNAL, t.COMPLETED_COMMANDS, t.EVENTS, t.LOGS)
_SHARED_ID_BYTES = 14  # The partition key, and the part by which rows are stored next to each other.


def id_of(row: Invocation) -> bytes:
    """Return the id under which this run is kept when it is replaced."""
    run = f"{row.incarnation} {row.created_ms} {row.call_seed} {len(row.resets)}".encode()
    digest = blake2b(b"earlier run" + row.id + run, digest_size=len(row.id) - _SHARED_ID_BYTES).digest()
    return row.id[:_SHARED_ID_BYTES] + digest


def keep(context: ApplyContext, row: Invocation) -> bytes:
    """Store the copy of a completed or paused run that still has its journal, and return its id."""
    storage, copy_id = context.storage, id_of(row)
    source, sub = t.sortable_id(row.id), t.sortable_id(copy_id)
    is_paused = row.status is not Status.COMPLETED
    completed_ms = context.now_ms if is_paused else row.completed_ms
    retention_ms = context.now_ms - completed_ms + max(row.journal_retention_ms, RETENTION_MS_MIN)
    copy = replace(
        row.with_extras(earlier_run_of=row.id, holds=(), updates=()),
        id=copy_id,
        status=Status.COMPLETED,
        failure=WAS_PAUSED if is_paused else row.failure,
        modified_ms=context.now_ms,
        completed_ms=completed_ms,
        completion_retention_ms=0,
        journal_retention_ms=t.clamp_time(max(retention_ms, 1)),
        random_seed=row.random_seed or seed_of(row.id),
        object_purged=True,
        idempotency_key=None,
        flow=None,
        sinks=(),
        waiting=None,
        attributes=(),
        stream=None,
        sleeps=0,
        has_step_records=False,
    )
    storage.put_invocation(sub, copy)
    for table in _COPIED:
        for key, value in list(storage.scan(table, source)):
            storage.put(table, sub, key, value)
    if (result := storage.get(t.OUTPUT, source, b"")) is not None:  # The item of a batch has no Output frame.
        storage.put(t.OUTPUT, sub, b"", result)
    context.set_timer(completed_ms + copy.journal_retention_ms, t.timer(t.TimerKind.PURGE, copy_id))
    context.actions.append(StallChanged(copy))  # Report it to the leader, for listings.
    return copy_id
