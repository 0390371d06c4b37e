"""Keeps each event's record of the runs that it has started, woken or cancelled; see `EventRecord`."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import EVENT_RECORDS_FORMAT
from holdfast_partition_processor.model.features.event import (
    RECORDED_RUNS_MAX,
    Effect,
    EventRecord,
    ReachedRun,
    position_key,
)


def first_record(context: ApplyContext, command: c.PublishEvent) -> EventRecord | None:
    if context.format < EVENT_RECORDS_FORMAT:
        return None
    return EventRecord(command.caller, b"" if command.sink is None else command.sink.caller)


def started(context: ApplyContext, call: c.Invoke) -> ReachedRun:
    return ReachedRun(call.id, call.target.service, Effect.STARTED, context.now_ms)


def served(context: ApplyContext, wait: c.AwaitEvent) -> ReachedRun:
    return ReachedRun(wait.sink.caller, wait.service, Effect.CANCELLED if wait.cancels else Effect.WOKE, context.now_ms)


def add(context: ApplyContext, topic_id: bytes, position: int, runs: Iterable[ReachedRun]) -> None:
    _change(context, topic_id, position, lambda known: (*known, *runs)[:RECORDED_RUNS_MAX])


def remove(context: ApplyContext, topic_id: bytes, position: int, is_void: Callable[[ReachedRun], bool]) -> None:
    """Forget a workflow that has not started, or a run that has given the event back unread."""
    _change(context, topic_id, position, lambda known: tuple(each for each in known if not is_void(each)))


def _change(
    context: ApplyContext,
    topic_id: bytes,
    position: int,
    changed: Callable[[tuple[ReachedRun, ...]], tuple[ReachedRun, ...]],
) -> None:
    key = position_key(position)
    event = context.storage.get(t.EVENTS_KEPT, topic_id, key)
    if event is not None and event.record is not None and (runs := changed(event.record.runs)) != event.record.runs:
        context.storage.put(t.EVENTS_KEPT, topic_id, key, replace(event, record=replace(event.record, runs=runs)))
