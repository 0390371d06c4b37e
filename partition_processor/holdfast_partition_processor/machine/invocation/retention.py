"""How long what is left of a completed invocation is kept.

::

    completed                 journal retention is over        completion retention is over
        |--------------------------------|------------------------------------|
        | result, journal, status        | result, status                     | nothing (workflow: nor state, promises)

The two may come in the other order; the row is kept until the later one, and its result can be read until then, so that
whoever asked and lost the leader finds it. After its own retention a result answers no *later* call, though: the next
call with that idempotency key or workflow key begins anew (`is_expired`).

What it emitted has a time of its own, so that those who read it get to its end; its result is there for as long.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.attributes import forget
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.journal import large_reads as large_reads
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import Failure, HandlerType
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.tables import TimerKind

WORKFLOW_PURGED = Failure(410, "the workflow was purged before this promise was completed")


def is_kept(row: Invocation) -> bool:
    return retention_ms(row) > 0


def retention_ms(row: Invocation) -> int:
    """For so long something of it is left."""
    of_stream = 0 if row.stream is None else row.stream.kept_ms
    return max(row.completion_retention_ms, row.journal_retention_ms, of_stream, 0)


def keep(context: ApplyContext, update: InvocationUpdate, value: bytes | None) -> None:
    """``update`` was just completed and is kept: store its result, and say when what is forgotten."""
    row = update.row
    kept_ms = retention_ms(row)
    if value is not None:
        context.storage.put(t.OUTPUT, update.sub, b"", value)
    context.set_timer(row.completed_ms + kept_ms, t.timer(TimerKind.PURGE, row.id))
    if row.journal_retention_ms <= 0:
        purge_journal(context, update)
    elif row.journal_retention_ms < kept_ms:
        context.set_timer(journal_due_ms(row), t.timer(TimerKind.PURGE_JOURNAL, row.id))
    if row.stream is not None and row.stream.kept_ms < kept_ms:
        context.set_timer(_stream_due_ms(row), t.timer(TimerKind.PURGE_STREAM, row.id))
    if not is_workflow(row):
        return
    if row.completion_retention_ms <= 0:
        purge_object(context, update)
    elif row.completion_retention_ms < kept_ms:
        context.set_timer(completion_due_ms(row), t.timer(TimerKind.PURGE_OBJECT, row.id))


def is_workflow(row: Invocation) -> bool:
    return row.target.type is HandlerType.WORKFLOW_RUN


def is_expired(row: Invocation, now_ms: int) -> bool:
    """It is kept for its journal only; a call that would find it by key begins anew."""
    return row.status is Status.COMPLETED and may_be_called_again(row) and now_ms >= completion_due_ms(row)


def may_be_called_again(row: Invocation) -> bool:
    """An id that was made for one call alone is only asked for again."""
    return is_workflow(row) or row.idempotency_key is not None


def completion_due_ms(row: Invocation) -> int:
    return t.in_range(row.completed_ms + max(row.completion_retention_ms, 0))


def journal_due_ms(row: Invocation) -> int:
    return t.in_range(row.completed_ms + max(row.journal_retention_ms, 0))


def purge_due_ms(row: Invocation) -> int:
    """When all of it is over."""
    return t.in_range(row.completed_ms + retention_ms(row))


def _stream_due_ms(row: Invocation) -> int:
    assert row.stream is not None, "it emitted something"
    return t.in_range(row.completed_ms + row.stream.kept_ms)


def purge_journal(context: ApplyContext, update: InvocationUpdate) -> None:
    """Forget how it came to its result."""
    _delete_journal(context, update)
    nothing = {"journal_length": 0, "journal_bytes": 0, "events": 0, "commands": 0, "output_index": 0, "logged": None}
    _mark(context, update, journal_purged=True, **nothing)


def purge_stream(context: ApplyContext, update: InvocationUpdate) -> None:
    """Forget what it emitted."""
    assert update.row.stream is not None, "it emitted something"
    context.storage.delete_group(t.STREAMS, update.sub)
    _mark(context, update, stream=replace(update.row.stream, purged=True))


def purge_object(context: ApplyContext, update: InvocationUpdate) -> None:
    """The workflow's result answers no calls any more: its state and promises go."""
    _forget_object(context, update.object)
    _mark(context, update, object_purged=True)


def _forget_object(context: ApplyContext, group: bytes) -> None:
    """Handlers that still wait for a promise are told, they would wait for ever."""
    context.storage.delete_group(t.STATE, group)
    for _, promise in list(context.storage.scan(t.PROMISES, group)):
        for sink in promise.waiting:
            context.respond(sink, None, WORKFLOW_PURGED)
    context.storage.delete_group(t.PROMISES, group)


def purge(context: ApplyContext, update: InvocationUpdate) -> None:
    """Forget it before the end of its retention."""
    context.drop_timer(purge_due_ms(update.row), t.timer(TimerKind.PURGE, update.id))
    end(context, update, retention_ms(update.row))


def end(context: ApplyContext, update: InvocationUpdate, kept_ms: int) -> None:
    """The timer of its retention is gone; so is what it was for, and the timers before it."""
    row = update.row
    if 0 < row.journal_retention_ms < kept_ms:
        context.drop_timer(journal_due_ms(row), t.timer(TimerKind.PURGE_JOURNAL, row.id))
    if row.stream is not None and row.stream.kept_ms < kept_ms:
        context.drop_timer(_stream_due_ms(row), t.timer(TimerKind.PURGE_STREAM, row.id))
    if is_workflow(row) and 0 < row.completion_retention_ms < kept_ms:
        context.drop_timer(completion_due_ms(row), t.timer(TimerKind.PURGE_OBJECT, row.id))
    context.storage.delete_group(t.OUTPUT, update.sub)
    remove(context, update)


def remove(context: ApplyContext, update: InvocationUpdate) -> None:
    """Delete the rows that any invocation has."""
    context.storage.delete(t.INVOCATIONS, b"", update.sub)
    if update.row.attributes:
        forget(context, update.row)
    if not update.row.journal_purged:
        _delete_journal(context, update)
    if update.stream is not None and not update.stream.purged:
        context.storage.delete_group(t.STREAMS, update.sub)
    if is_workflow(update.row) and not update.row.object_purged:
        _forget_object(context, update.object)


def _delete_journal(context: ApplyContext, update: InvocationUpdate) -> None:
    context.storage.delete_group(t.JOURNAL, update.sub)
    large_reads.purge(context, update)
    if update.events:
        context.storage.delete_group(t.EVENTS, update.sub)
    if update.row.logged is not None:
        context.storage.delete_group(t.LOGS, update.sub)
    if update.length > update.commands or update.row.checkpoints:  # there are notifications, or ids of earlier ones
        context.storage.delete_group(t.COMPLETED_COMMANDS, update.sub)


def _mark(context: ApplyContext, update: InvocationUpdate, **changes: Any) -> None:
    update.row = replace(update.row, modified_ms=context.now_ms, **changes)
    context.storage.put(t.INVOCATIONS, b"", update.sub, update.row)
