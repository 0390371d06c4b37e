"""Earlier runs: when an id is given to a new run, a copy of the old one stays under another id, for operators to read.

The copy is a completed invocation with the journal, events and log lines, and is retained as long as a journal. It owns
nothing else: no state, stream, attribute or idempotency key. A reset continues the failed work, but a new call of the
key may be other work. So the copy that such a call leaves is kept for as long as the failed run would have been.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b
from itertools import chain
from typing import Any

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.gathering import members
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.retention import kept_failures, retention, scratch
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import StallChanged
from holdfast_partition_processor.model.cluster.release import KEPT_FAILURES_FORMAT, LONG_RUNS_FORMAT
from holdfast_partition_processor.model.command import Failure
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_proto.names.identifiers import encode_invocation_id, seed_of

FORMER_ENTRIES_MAX = 20_000
"""The longest journal that is decoded or copied before `LONG_RUNS_FORMAT`."""
WAS_PAUSED = Failure(409, "reset while it was paused")
RETENTION_MS_MIN = 3_600_000
"""A paused invocation may have no journal retention at all."""
_COPIED: tuple[t.Table[Any], ...] = (t.COMPLETED_COMMANDS, t.EVENTS, t.LOGS)
_SHARED_ID_BYTES = 14  # The partition key, and the part by which rows are stored next to each other.


def is_too_long(row: Invocation, log_format: int) -> bool:
    return row.journal_length > FORMER_ENTRIES_MAX and log_format < LONG_RUNS_FORMAT


def id_of(row: Invocation) -> bytes:
    """Return the id under which this run is kept when it is replaced."""
    run = f"{row.incarnation} {row.created_ms} {row.call_seed} {len(row.resets)}".encode()
    digest = blake2b(b"earlier run" + row.id + run, digest_size=len(row.id) - _SHARED_ID_BYTES).digest()
    return row.id[:_SHARED_ID_BYTES] + digest


def keep(context: ApplyContext, row: Invocation, entries: Iterable[t.HeldFrame] | None = None) -> bytes:
    """Store the copy of a completed or paused run that still has its journal, and return its id.

    A caller that has read the ``entries`` after the input passes them, so that they are held only once."""
    is_paused = row.status is not Status.COMPLETED
    completed_ms = context.now_ms if is_paused else row.completed_ms
    retention_ms = context.now_ms - completed_ms + max(row.journal_retention_ms, RETENTION_MS_MIN)
    ended = replace(
        row.with_extras(failure_retention_ms=0),
        failure=WAS_PAUSED if is_paused else row.failure,
        completed_ms=completed_ms,
        journal_retention_ms=t.clamp_time(max(retention_ms, 1)),
    )
    return _store_copy(context, ended, entries)


def keep_replaced(context: ApplyContext, failed: Invocation) -> bytes:
    """Store the copy of a failed run that ``rerun_failed`` replaces. Return its id, or nothing if there is none."""
    if failed.failure_retention_ms > failed.journal_retention_ms:
        return _keep_failure(context, failed)
    return keep(context, failed) if not (failed.journal_purged or is_too_long(failed, context.format)) else b""


def free_expired_key(context: ApplyContext, old: InvocationUpdate) -> None:
    """Purge an invocation whose key a new call takes. If it has failed, leave a copy."""
    row = old.row
    is_fault = row.failure is not None and not members.was_superseded(row, row.failure)
    is_retained = retention.purge_due_ms(row) > context.now_ms
    if is_fault and is_retained and not row.is_refused_update and context.format >= KEPT_FAILURES_FORMAT:
        _keep_failure(context, row.with_extras(is_key_reused=True))
    retention.purge(context, old)


def key_reused(copy: Invocation) -> str:
    """Return why the copy that `free_expired_key` has left can't be run."""
    return f"its key has been used again, by {encode_invocation_id(copy.earlier_run_of)}, so it can only be read"


def _keep_failure(context: ApplyContext, row: Invocation) -> bytes:
    if is_too_long(row, context.format):  # The copy has only the input.
        row = replace(row, journal_length=1, commands=1, output_index=0)
    kept_ms = max(retention.journal_due_ms(row) - row.completed_ms, 1)
    return _store_copy(context, replace(row, journal_retention_ms=kept_ms).with_extras(failure_retention_ms=kept_ms))


def _store_copy(context: ApplyContext, row: Invocation, entries: Iterable[t.HeldFrame] | None = None) -> bytes:
    storage, copy_id = context.storage, id_of(row)
    source, sub = t.sortable_id(row.id), t.sortable_id(copy_id)
    copy = replace(
        row.with_extras(earlier_run_of=row.id, holds=(), updates=(), result_retention_ms=0, refused_callers=()),
        id=copy_id,
        status=Status.COMPLETED,
        modified_ms=context.now_ms,
        completion_retention_ms=0,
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
    storage.put_invocation(sub, scratch.claiming(context, copy, row.scratch))
    is_input_only = bool(row.failure_retention_ms) and row.journal_length == 1
    hold = storage.holder(row.journal_bytes)
    stored = storage.scan(t.JOURNAL, source, limit=1 if is_input_only or entries is not None else None)
    for index, frame in enumerate(chain((hold(frame) for _, frame in stored), entries or ())):
        storage.copy_frame(sub, index, frame, frame.appended_ms)
    for table in _COPIED:
        if not (is_input_only and table is t.COMPLETED_COMMANDS):
            for key, value in storage.scan(table, source):
                storage.put(table, sub, key, value)
    if (result := storage.get(t.OUTPUT, source, b"")) is not None:  # The item of a batch has no Output frame.
        storage.put(t.OUTPUT, sub, b"", result)
    context.set_timer(copy.completed_ms + copy.journal_retention_ms, t.timer(t.TimerKind.PURGE, copy_id))
    kept_failures.add(context, copy)
    context.actions.append(StallChanged(copy))  # Report it to the leader, for listings.
    return copy_id
