"""Ends waits, with an event or with a failure, and offers events to watches a page at a time."""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.events import matching, records, rows
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import (
    UNLIMITED_EVENTS_FORMAT,
)
from holdfast_partition_processor.model.features.event import (
    Cursor,
    KeptEvent,
    ReachedRun,
    Sweep,
    position_key,
)
from holdfast_partition_processor.model.tables import TimerKind
from holdfast_proto.features import events

SWEPT_AT_ONCE = 1_000
"""The most watches that one command offers an event to, since it blocks their partition."""


def offer_to_all(
    context: ApplyContext, topic_id: bytes, position: int, event: KeptEvent
) -> tuple[int, list[ReachedRun]]:
    """Give a new event to the oldest wait of each receiver, and return the number of receivers and their runs.

    From `UNLIMITED_EVENTS_FORMAT` on, `fan_out` does this in pages.
    Every wait that cancels gets it, because the oldest may be one that a cancellation has ended.
    """
    served: dict[bytes, ReachedRun] = {}
    for _, wait in list(context.storage.scan(t.EVENT_WAITS, topic_id)):
        if (wait.cancels or wait.receiver not in served) and matching.matches(wait, position, event):
            served[wait.receiver] = records.served(context, wait)
            rows.delete_wait(context, wait)
            hand_over(context, wait, position, event)
    return len(served), list(served.values())


def offer_to_watches(context: ApplyContext, topic_id: bytes, position: int, event: KeptEvent) -> int:
    """Cancel the invocations that watch for a new event, and return their number. Beyond a page it is an estimate."""
    watches = rows.load(context, topic_id).watches
    if not watches:
        return 0
    cancelled, rest = _sweep(context, topic_id, Sweep(position, replace(event, value=b"", record=None, declaration="")))
    if rest is None:
        return cancelled
    # An event reaches every watch that an earlier one for the same audience does. Only the first sweep is under way.
    topic = rows.load(context, topic_id)
    queued = (each for each in topic.sweeps[1:] if each.event.audience != event.audience)
    _save_sweeps(context, topic_id, (*topic.sweeps[:1], *queued, rest))
    return cancelled + (watches - SWEPT_AT_ONCE if event.audience.services is None else 0)


def continue_sweep(context: ApplyContext, topic_id: bytes) -> None:
    if sweeps := rows.load(context, topic_id).sweeps:
        _, rest = _sweep(context, topic_id, sweeps[0])
        _save_sweeps(context, topic_id, sweeps[1:] if rest is None else (rest, *sweeps[1:]))


def _sweep(context: ApplyContext, topic_id: bytes, sweep: Sweep) -> tuple[int, Sweep | None]:
    """Offer an event to a page of watches. Return how many have taken it, and the rest of the sweep."""
    page = list(context.storage.scan(t.EVENT_WAITS, topic_id + rows.WATCHES, sweep.start, SWEPT_AT_ONCE + 1))
    rest = replace(sweep, start=page.pop()[0]) if len(page) > SWEPT_AT_ONCE else None
    takers = [watch for _, watch in page if matching.matches(watch, sweep.position, sweep.event)]
    for watch in takers:
        rows.delete_wait(context, watch)
        hand_over(context, watch, sweep.position, sweep.event)
    records.add(context, topic_id, sweep.position, [records.served(context, watch) for watch in takers])
    return len(takers), rest


def _save_sweeps(context: ApplyContext, topic_id: bytes, sweeps: tuple[Sweep, ...]) -> None:
    rows.save(context, topic_id, replace(rows.load(context, topic_id), sweeps=sweeps))
    if sweeps:
        context.set_timer(context.now_ms + 1, rows.timer(TimerKind.SWEEP_WATCHES, topic_id))


def deliver(context: ApplyContext, wait: c.AwaitEvent, position: int, event: KeptEvent) -> None:
    """Give a kept event to one wait, and record that."""
    records.add(context, wait.id, position, [records.served(context, wait)])
    hand_over(context, wait, position, event)


def hand_over(context: ApplyContext, wait: c.AwaitEvent, position: int, event: KeptEvent) -> None:
    if wait.cancels:
        _cancel(context, wait, c.Failure(409, f"cancelled by the event {wait.shown}"))
        return
    cursor = rows.cursor_of(context, wait)
    advanced = replace(
        rows.with_taken(context, wait, cursor, position),
        position=cursor.position if position in cursor.returned else max(position, cursor.position),
        returned=tuple(each for each in cursor.returned if each != position),
    )
    if any(wait.rerun_since):
        advanced = _advance_rerun(context, wait, cursor, advanced, position, event)
    rows.put_cursor(context, wait, cursor, advanced, event.expires_ms)
    context.respond(wait.sink, event.value, failure=None, declaration=event.declaration)


def _advance_rerun(
    context: ApplyContext, wait: c.AwaitEvent, before: Cursor, cursor: Cursor, position: int, event: KeptEvent
) -> Cursor:
    """Remember an early event, so that it is not received again if it is repeated, and pass the earlier repeats."""
    is_early = matching.is_early(wait, position, event)
    if context.format < UNLIMITED_EVENTS_FORMAT:
        return replace(cursor, early=tuple(sorted({*cursor.early, position}))) if is_early else cursor
    if is_early:
        context.storage.put(t.EARLY_EVENTS, wait.id + wait.receiver, position_key(position), b"")
        cursor = replace(cursor, has_early_rows=True)
    is_asked_for = is_early and position > before.position and position >= matching.first_position(wait)
    if is_asked_for or position in before.returned:
        return cursor  # These two come before all repeats.
    moment = matching.published_at(wait, position, event)
    is_entry_over = moment[1] != context.index  # Otherwise an event with a lower position may still be repeated in it.
    passed = rows.repeat_key(moment, position if is_early and is_entry_over else 0)
    return replace(cursor, next_repeat=max(cursor.next_repeat, passed))


def time_out(context: ApplyContext, wait: c.AwaitEvent) -> None:
    began_late = wait.sent_ms - wait.since_ms > rows.default_retention_ms(context)
    hint = "; it looked back further than events are kept by default, so an earlier one may have expired"
    fail(context, wait, events.TIMED_OUT, "has timed out" + (hint if began_late else ""))


def fail(context: ApplyContext, wait: c.AwaitEvent, code: int, problem: str) -> None:
    """Fail a wait. If it is one that cancels, its invocation must not go on as if it could be cancelled."""
    failure = c.Failure(code, f"the wait for the event {wait.shown} {problem}")
    if wait.cancels:
        _cancel(context, wait, failure)
    else:
        context.respond(wait.sink, value=None, failure=failure)


def _cancel(context: ApplyContext, wait: c.AwaitEvent, cause: c.Failure) -> None:
    context.send(c.CancelByEvent(wait.sink.caller, wait.sink.incarnation, wait.cancelled_ms, cause))
