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

from holdfast_partition_processor.machine import reads
from holdfast_partition_processor.machine.attributes import forget
from holdfast_partition_processor.machine.live import Live
from holdfast_partition_processor.machine.turn import Turn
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


def keep(turn: Turn, live: Live, value: bytes | None) -> None:
    """``live`` was just completed and is kept: store its result, and say when what is forgotten."""
    row = live.row
    kept_ms = retention_ms(row)
    if value is not None:
        turn.storage.put(t.OUTPUT, live.sub, b"", value)
    turn.set_timer(row.completed_ms + kept_ms, t.timer(TimerKind.PURGE, row.id))
    if row.journal_retention_ms <= 0:
        purge_journal(turn, live)
    elif row.journal_retention_ms < kept_ms:
        turn.set_timer(journal_due_ms(row), t.timer(TimerKind.PURGE_JOURNAL, row.id))
    if row.stream is not None and row.stream.kept_ms < kept_ms:
        turn.set_timer(_stream_due_ms(row), t.timer(TimerKind.PURGE_STREAM, row.id))
    if not is_workflow(row):
        return
    if row.completion_retention_ms <= 0:
        purge_object(turn, live)
    elif row.completion_retention_ms < kept_ms:
        turn.set_timer(completion_due_ms(row), t.timer(TimerKind.PURGE_OBJECT, row.id))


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


def purge_journal(turn: Turn, live: Live) -> None:
    """Forget how it came to its result."""
    _delete_journal(turn, live)
    nothing = {"journal_length": 0, "journal_bytes": 0, "events": 0, "commands": 0, "output_index": 0, "logged": None}
    _mark(turn, live, journal_purged=True, **nothing)


def purge_stream(turn: Turn, live: Live) -> None:
    """Forget what it emitted."""
    assert live.row.stream is not None, "it emitted something"
    turn.storage.delete_group(t.STREAMS, live.sub)
    _mark(turn, live, stream=replace(live.row.stream, purged=True))


def purge_object(turn: Turn, live: Live) -> None:
    """The workflow's result answers no calls any more: its state and promises go."""
    _forget_object(turn, live.object)
    _mark(turn, live, object_purged=True)


def _forget_object(turn: Turn, group: bytes) -> None:
    """Handlers that still wait for a promise are told, they would wait for ever."""
    turn.storage.delete_group(t.STATE, group)
    for _, promise in list(turn.storage.scan(t.PROMISES, group)):
        for sink in promise.waiting:
            turn.respond(sink, None, WORKFLOW_PURGED)
    turn.storage.delete_group(t.PROMISES, group)


def purge(turn: Turn, live: Live) -> None:
    """Forget it before the end of its retention."""
    turn.drop_timer(purge_due_ms(live.row), t.timer(TimerKind.PURGE, live.id))
    end(turn, live, retention_ms(live.row))


def end(turn: Turn, live: Live, kept_ms: int) -> None:
    """The timer of its retention is gone; so is what it was for, and the timers before it."""
    row = live.row
    if 0 < row.journal_retention_ms < kept_ms:
        turn.drop_timer(journal_due_ms(row), t.timer(TimerKind.PURGE_JOURNAL, row.id))
    if row.stream is not None and row.stream.kept_ms < kept_ms:
        turn.drop_timer(_stream_due_ms(row), t.timer(TimerKind.PURGE_STREAM, row.id))
    if is_workflow(row) and 0 < row.completion_retention_ms < kept_ms:
        turn.drop_timer(completion_due_ms(row), t.timer(TimerKind.PURGE_OBJECT, row.id))
    turn.storage.delete_group(t.OUTPUT, live.sub)
    remove(turn, live)


def remove(turn: Turn, live: Live) -> None:
    """Delete the rows that any invocation has."""
    turn.storage.delete(t.INVOCATIONS, b"", live.sub)
    if live.row.attributes:
        forget(turn, live.row)
    if not live.row.journal_purged:
        _delete_journal(turn, live)
    if live.stream is not None and not live.stream.purged:
        turn.storage.delete_group(t.STREAMS, live.sub)
    if is_workflow(live.row) and not live.row.object_purged:
        _forget_object(turn, live.object)


def _delete_journal(turn: Turn, live: Live) -> None:
    turn.storage.delete_group(t.JOURNAL, live.sub)
    reads.purge(turn, live)
    if live.events:
        turn.storage.delete_group(t.EVENTS, live.sub)
    if live.row.logged is not None:
        turn.storage.delete_group(t.LOGS, live.sub)
    if live.length > live.commands or live.row.checkpoints:  # there are notifications, or ids of earlier ones
        turn.storage.delete_group(t.COMPLETED_COMMANDS, live.sub)


def _mark(turn: Turn, live: Live, **changes: Any) -> None:
    live.row = replace(live.row, modified_ms=turn.now_ms, **changes)
    turn.storage.put(t.INVOCATIONS, b"", live.sub, live.row)
