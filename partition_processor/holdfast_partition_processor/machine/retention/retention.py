"""Retention: how long the rows of a completed invocation are stored.

::

    completed                 journal retention ends           completion retention ends
        |--------------------------------|------------------------------------|
        | result, journal, status        | result, status                     | nothing (nor a workflow's state)

The two periods may end in either order. The row and the result remain until the later one ends, so that a client that
lost its leader can still read the result. After the completion retention, however, a new call with the same idempotency
key or workflow key starts a new invocation (`is_expired`).

The result is read from the journal's Output frame. It is copied to OUTPUT only if the journal is purged first.

The stream has a retention of its own, so that readers can reach its end. The result remains for that long too.

A key outlasts its result if a handler sets only a shorter journal retention. The row then has a *result retention*,
after which the result and a workflow's state are deleted, and a call with the key gets `RESULT_GONE`.

A failed invocation may also have a failure retention (`kept_failures`). Its row and its journal remain for that long,
and a workflow's state is set aside (`kept_state`). Its key becomes free as usual.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation import failed_steps, references
from holdfast_partition_processor.machine.invocation.attributes import remove_from_index
from holdfast_partition_processor.machine.invocation.queries import result_value
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate, load
from holdfast_partition_processor.machine.journal import large_reads, step_records
from holdfast_partition_processor.machine.objects import lists, promises
from holdfast_partition_processor.machine.retention import (
    kept_failures,
    kept_state,
    late_results,
    original_input,
    scratch,
)
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import (
    LASTING_KEYS_FORMAT,
    RESULT_IN_JOURNAL_FORMAT,
    STABLE_REFERENCES_FORMAT,
)
from holdfast_partition_processor.model.command import Failure, HandlerType
from holdfast_partition_processor.model.failures import CANCELLED, KILLED
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.operations.failed_work import (
    DEFAULT_RETENTION_MS,
    KEY_RETENTION_MS,
    DropFailures,
)
from holdfast_partition_processor.model.tables import TimerKind

DROPPED_AT_ONCE = 200
"""The most failures that one command stops keeping."""
ERROR_GONE = "the work with this key has failed, and its error was deleted when its journal_retention ended"
_WORKFLOW_RUN, _PURGE = HandlerType.WORKFLOW_RUN, TimerKind.PURGE  # Enum members are slow to read.


def retention_ms(row: Invocation) -> int:
    """Return the longest of the invocation's retention periods."""
    stream_ms = 0 if row.stream is None else row.stream.kept_ms
    failure_ms = 0 if row.extras is None else row.extras.failure_retention_ms
    return max(row.completion_retention_ms, row.journal_retention_ms, stream_ms, failure_ms)


def _journal_ms(row: Invocation) -> int:
    ordinary_ms = row.journal_retention_ms
    return ordinary_ms if row.extras is None else max(ordinary_ms, row.extras.failure_retention_ms)


def keep_failure(context: ApplyContext, update: InvocationUpdate) -> None:
    """Give an invocation that fails now its failure retention, if that keeps anything for longer."""
    row = update.row
    shortest_ms = row.journal_retention_ms
    if is_workflow(row):
        shortest_ms = min(shortest_ms, row.completion_retention_ms)
    kept_ms = kept_failures.retention_ms(context, row)
    outlasts_key = (
        is_workflow(row) and kept_ms == KEY_RETENTION_MS == shortest_ms and context.format >= LASTING_KEYS_FORMAT
    )
    if outlasts_key and not kept_failures.bounds_of(context.storage, row).is_key_retention_set:
        kept_ms = row.journal_retention_ms  # It can be reset for as long as its journal lasts, so it needs its state.
    if kept_ms > max(shortest_ms, 0):
        update.row = row.with_extras(failure_retention_ms=kept_ms)


def limit_result(context: ApplyContext, update: InvocationUpdate) -> None:
    """Give an invocation that ends now its result retention, if its handler has one that is shorter than its key's."""
    row = update.row
    if context.format >= LASTING_KEYS_FORMAT and (limit_ms := kept_failures.bounds_of(context.storage, row).result_ms):
        kept_ms = max(limit_ms, retention_ms(replace(row, completion_retention_ms=0)))
        if kept_ms < row.completion_retention_ms:
            update.row = row.with_extras(result_retention_ms=kept_ms)


def _result_ms(row: Invocation) -> int:
    """Return how long the result, and a workflow's state, are kept for callers."""
    return (row.extras is not None and row.extras.result_retention_ms) or row.completion_retention_ms


def retain(context: ApplyContext, update: InvocationUpdate, value: bytes | None, longest_ms: int) -> None:
    """Retain the result of an invocation that has just completed, and set the timers that purge its rows.

    ``longest_ms`` is its `retention_ms`."""
    row = update.row
    stays_in_journal = row.output_index and row.journal_retention_ms > 0  # The item of a batch has no Output frame.
    if value is not None and (not stays_in_journal or context.format < RESULT_IN_JOURNAL_FORMAT):
        context.storage.put(t.OUTPUT, update.sub, b"", value)
    _set_timers(context, update, longest_ms)
    if row.failure is not None:
        kept_failures.add(context, row)


def _set_timers(context: ApplyContext, update: InvocationUpdate, longest_ms: int) -> None:
    """Set the timers for what the invocation still has, and delete what has no retention."""
    row = update.row
    context.set_timer(row.completed_ms + longest_ms, t.timer(_PURGE, row.id))
    if not row.journal_purged:
        if (journal_ms := _journal_ms(row)) <= 0:
            _clear_journal(context, update)
        elif journal_ms < longest_ms:
            context.set_timer(journal_due_ms(row), t.timer(TimerKind.PURGE_JOURNAL, row.id))
    if row.stream is not None and row.stream.kept_ms < longest_ms and not row.stream.purged:
        context.set_timer(_stream_due_ms(row), t.timer(TimerKind.PURGE_STREAM, row.id))
    if not _has_object_timer(row) or row.object_purged:
        return
    if row.completion_retention_ms <= 0:
        purge_object(context, update)
    elif _result_ms(row) < longest_ms:
        context.set_timer(result_due_ms(row), t.timer(TimerKind.PURGE_OBJECT, row.id))


def _has_object_timer(row: Invocation) -> bool:
    """Return whether the invocation has something that `purge_object` deletes."""
    return row.target.type is _WORKFLOW_RUN or (row.extras is not None and row.extras.result_retention_ms > 0)


def record_ms(completion_ms: int, journal_ms: int) -> int:
    """Return the journal retention of a row that only stands for a call. It need not last as long as the call's key."""
    return max(min(completion_ms, DEFAULT_RETENTION_MS), journal_ms)


def is_workflow(row: Invocation) -> bool:
    return row.target.type is _WORKFLOW_RUN


def is_expired(row: Invocation, now_ms: int) -> bool:
    """Return whether the completion retention has ended, so that a call with the same key starts a new invocation."""
    return row.status is Status.COMPLETED and may_be_called_again(row) and now_ms >= completion_due_ms(row)


def is_gone_for_callers(row: Invocation, now_ms: int) -> bool:
    """Return whether only its failure retention keeps an invocation with a key. To callers, that key has none."""
    if row.extras is None or not row.extras.failure_retention_ms or not may_be_called_again(row):
        return False
    return _is_kept_only_as_failure(row, now_ms)


def may_be_called_again(row: Invocation) -> bool:
    """Return whether a new call can have the same id, which is the case only if the id is a hash of its key."""
    return (is_workflow(row) and not row.is_record) or row.idempotency_key is not None


def completion_due_ms(row: Invocation) -> int:
    """Return the time at which the completion retention ends."""
    return t.clamp_time(row.completed_ms + max(row.completion_retention_ms, 0))


def result_due_ms(row: Invocation) -> int:
    """Return the time until which a call with the same key gets the result."""
    return t.clamp_time(row.completed_ms + max(_result_ms(row), 0))


def journal_due_ms(row: Invocation) -> int:
    """Return the time at which the journal retention ends."""
    return t.clamp_time(row.completed_ms + max(_journal_ms(row), 0))


def purge_due_ms(row: Invocation) -> int:
    """Return the time at which all retention periods have ended."""
    return t.clamp_time(row.completed_ms + retention_ms(row))


def _stream_due_ms(row: Invocation) -> int:
    assert row.stream is not None, "the invocation has a stream"
    return t.clamp_time(row.completed_ms + row.stream.kept_ms)


def purge_journal(context: ApplyContext, update: InvocationUpdate) -> None:
    """Delete the invocation's journal, events and log lines, but not its result."""
    row = update.row
    if row.failure is None and row.output_index and context.format >= RESULT_IN_JOURNAL_FORMAT:
        context.storage.put(t.OUTPUT, update.sub, b"", result_value(context.storage, row))
    late_results.discard(context, update)
    if row.failure_retention_ms:
        kept_state.discard(context, update)
    _clear_journal(context, update)


def _clear_journal(context: ApplyContext, update: InvocationUpdate) -> None:
    original_input.keep_digest(context, update)
    _delete_journal(context, update)
    cleared = {"journal_length": 0, "journal_bytes": 0, "events": 0, "commands": 0, "output_index": 0, "logged": None}
    _save(context, update, journal_purged=True, **cleared)


def purge_stream(context: ApplyContext, update: InvocationUpdate) -> None:
    """Delete the items of the invocation's stream."""
    assert update.row.stream is not None, "the invocation has a stream"
    context.storage.delete_group(t.STREAMS, update.sub)
    _save(context, update, stream=replace(update.row.stream, purged=True))


def purge_object(context: ApplyContext, update: InvocationUpdate) -> None:
    """Delete a workflow's state and promises when `result_due_ms` has come, and a result that its key outlasts."""
    row = update.row
    if row.failure_retention_ms > row.completion_retention_ms and not row.journal_purged:
        kept_state.keep(context, update)
    if is_workflow(row):
        _delete_object(context, update)
    if row.result_retention_ms:
        _purge_result(context, update)
    _save(context, update, object_purged=True)


def _purge_result(context: ApplyContext, update: InvocationUpdate) -> None:
    """Leave only the key, and whether its work has succeeded. The caller saves the row."""
    if not update.row.journal_purged:
        purge_journal(context, update)
    context.storage.delete_group(t.OUTPUT, update.sub)
    row, failure = update.row, update.row.failure
    if row.attributes:
        remove_from_index(context, row)
    if failure is not None and failure not in (CANCELLED, KILLED) and row.membership is None:
        failure = Failure(failure.code, ERROR_GONE)
    scratch.release(context, row)
    row = replace(row, failure=failure, last_failure=None, attributes=())
    update.row = row.with_extras(result_purged=True, scratch="")


def _delete_object(context: ApplyContext, update: InvocationUpdate) -> None:
    context.storage.delete_group(t.STATE, update.object)
    lists.clear_all(context.storage, update.object)
    promises.delete_all(context, update)


def purge(context: ApplyContext, update: InvocationUpdate) -> None:
    """Delete a completed invocation before its retention ends."""
    context.drop_timer(purge_due_ms(update.row), t.timer(TimerKind.PURGE, update.id))
    delete_retained(context, update, retention_ms(update.row))


def delete_retained(context: ApplyContext, update: InvocationUpdate, longest_ms: int) -> None:
    """Delete a completed invocation and its remaining timers. The caller has deleted the PURGE timer."""
    _drop_earlier_timers(context, update.row, longest_ms)
    context.storage.delete_group(t.OUTPUT, update.sub)
    remove(context, update)


def drop_failures(context: ApplyContext, timer_id: bytes) -> None:
    """Handle a DROP_FAILURES timer: drop the oldest failures until the others fit under the cap."""
    for update in _oldest_failures(context):
        if not kept_failures.is_over_cap(context.storage):
            return
        _drop_failure(context, update)
    kept_failures.request_drop_if_over_cap(context, timer_id)


def apply_drop_failures(context: ApplyContext, command: DropFailures) -> None:
    """Delete the oldest failures, but not their keys. Those within their ordinary retentions lose nothing."""
    for update in _oldest_failures(context):
        if kept_failures.total_bytes(context.storage) <= command.bytes_max:
            return
        row = update.row
        is_past_journal = row.completed_ms + row.journal_retention_ms <= context.now_ms
        if _is_kept_only_as_failure(row, context.now_ms) or (is_past_journal and context.format >= LASTING_KEYS_FORMAT):
            _drop_failure(context, update)


def _oldest_failures(context: ApplyContext) -> Iterator[InvocationUpdate]:
    for invocation_id in kept_failures.oldest(context.storage, DROPPED_AT_ONCE):
        update = load(context, invocation_id)
        assert update is not None, "an account is closed with its invocation"
        yield update


def _is_kept_only_as_failure(row: Invocation, now_ms: int) -> bool:
    return row.is_record or purge_due_ms(row.with_extras(failure_retention_ms=0)) <= now_ms


def _drop_failure(context: ApplyContext, update: InvocationUpdate) -> None:
    """End a failure retention. The ordinary retentions still hold, so no key becomes free early."""
    if _is_kept_only_as_failure(update.row, context.now_ms):
        purge(context, update)
        return
    ordinary = update.row.with_extras(failure_retention_ms=0)
    drop_timers(context, update.row)
    release_failure(context, update)
    update.row = ordinary
    _save(context, update)
    _set_timers(context, update, retention_ms(ordinary))


def release_failure(context: ApplyContext, update: InvocationUpdate) -> None:
    """Delete what an invocation has because of its failure retention."""
    if update.row.failure_retention_ms:
        kept_failures.remove(context, update.row)
        kept_state.discard(context, update)


def drop_timers(context: ApplyContext, row: Invocation) -> None:
    """Delete all timers of a completed invocation, because its retention ends or changes."""
    context.drop_timer(purge_due_ms(row), t.timer(TimerKind.PURGE, row.id))
    _drop_earlier_timers(context, row, retention_ms(row))


def _drop_earlier_timers(context: ApplyContext, row: Invocation, longest_ms: int) -> None:
    if 0 < _journal_ms(row) < longest_ms:
        context.drop_timer(journal_due_ms(row), t.timer(TimerKind.PURGE_JOURNAL, row.id))
    if row.stream is not None and row.stream.kept_ms < longest_ms:
        context.drop_timer(_stream_due_ms(row), t.timer(TimerKind.PURGE_STREAM, row.id))
    if _has_object_timer(row) and 0 < _result_ms(row) < longest_ms:
        context.drop_timer(result_due_ms(row), t.timer(TimerKind.PURGE_OBJECT, row.id))


def remove(context: ApplyContext, update: InvocationUpdate) -> None:
    """Delete all rows of an invocation except its result and timers."""
    context.storage.delete(t.INVOCATIONS, b"", update.sub)
    if may_be_called_again(update.row) and context.format >= STABLE_REFERENCES_FORMAT:
        references.count_run(context, update.id)
    if update.row.extras is not None:
        release_failure(context, update)
        scratch.release(context, update.row)
    if update.row.attributes:
        remove_from_index(context, update.row)
    if not update.row.journal_purged:
        _delete_journal(context, update)
    if update.stream is not None and not update.stream.purged:
        context.storage.delete_group(t.STREAMS, update.sub)
    if is_workflow(update.row) and not update.row.object_purged:
        _delete_object(context, update)


def _delete_journal(context: ApplyContext, update: InvocationUpdate) -> None:
    context.storage.delete_group(t.JOURNAL, update.sub)
    large_reads.purge(context, update)
    if update.events:
        context.storage.delete_group(t.EVENTS, update.sub)
    if update.row.has_step_records:
        step_records.purge(context, update)
    if update.row.failed_steps:
        failed_steps.delete_rows(context, update)
    if update.row.logged is not None:
        context.storage.delete_group(t.LOGS, update.sub)
    if update.length > update.commands or update.row.checkpoints or update.row.resets:  # Or it has carried rows.
        context.storage.delete_group(t.COMPLETED_COMMANDS, update.sub)


def _save(context: ApplyContext, update: InvocationUpdate, **changes: Any) -> None:
    update.row = replace(update.row, modified_ms=context.now_ms, **changes)
    context.storage.put_invocation(update.sub, update.row)
