"""Applies the commands of an erasure."""

from __future__ import annotations

from collections.abc import Callable

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.ending import thread_ends
from holdfast_partition_processor.machine.events import expiry
from holdfast_partition_processor.machine.objects import lists, promises, state_expiry
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome
from holdfast_partition_processor.model.features.event import RECEIVER_BYTES, TOPIC_ID_BYTES
from holdfast_partition_processor.model.ids import workflow_id
from holdfast_partition_processor.model.operations.erasure import ERASURE_MARK, EraseKey, MarkErasure

_KEY_BYTES_MAX = 64


def _drop_topic(context: ApplyContext, topic_id: bytes) -> None:
    if len(topic_id) == TOPIC_ID_BYTES:
        expiry.drop_events(context, topic_id)


def _owes_events(context: ApplyContext, topic_id: bytes) -> bool:
    """Return whether events are still on their way to waits, which would lose them."""
    topic = context.storage.get(t.EVENT_TOPICS, b"", topic_id) if len(topic_id) == TOPIC_ID_BYTES else None
    return topic is not None and topic.fan_out is not None


def _drop_copies(context: ApplyContext, cursor_id: bytes) -> None:
    if len(cursor_id) == TOPIC_ID_BYTES + RECEIVER_BYTES:
        context.storage.delete_group(t.EVENTS_KEPT, cursor_id)


def _drop_expiry(context: ApplyContext, timer: bytes) -> None:
    """Delete the row that a value has left which was replaced or cleared. Its timer then does nothing."""
    key = context.storage.get(t.EXPIRING, b"", timer)
    if key is None:
        return
    value = context.storage.get(t.STATE, key.group, key.name)
    if not isinstance(value, t.Expiring):
        context.storage.delete(t.EXPIRING, b"", timer)


_DELETE: dict[str, Callable[[ApplyContext, bytes], None]] = {
    t.EVENT_TOPICS.name: _drop_topic,
    t.EVENTS_KEPT.name: _drop_copies,
    t.EXPIRING.name: _drop_expiry,
    t.PROMISE_TERMS.name: promises.drop_term,
}
assert set(_DELETE) == {each.name for each in t.ALL_TABLES if each.erasure is t.Erasure.SEARCHED}, "each has a rule"


def apply_erase_key(context: ApplyContext, command: EraseKey) -> None:
    """The key's invocations were purged before, so a lock, a run or a promise's waiter belongs to a new one."""
    storage, group = context.storage, t.object_group(command.service, command.key)
    waiters = [sink.caller for _, promise in storage.scan(t.PROMISES, group) for sink in promise.waiting]
    users = (storage.get_invocation(t.sortable_id(id)) for id in (workflow_id(command.service, command.key), *waiters))
    lock = storage.get(t.LOCKS, b"", group)
    is_used = (lock is not None and lock.has_calls) or any(row is not None for row in users)
    if is_used or any(_owes_events(context, key) for table, key in command.rows if table == t.EVENT_TOPICS.name):
        context.reply(command.request, Outcome.RUNNING)
        return
    if lock is not None:  # It names the key, and only threads hold it.
        thread_ends.end_wait(context, lock.holder)
    state_expiry.drop_timers(context, group)
    storage.delete_group(t.STATE, group)
    storage.delete_group(t.PROMISES, group)
    lists.clear_all(storage, group)
    for table, key in command.rows:
        if table in _DELETE and 0 < len(key) <= _KEY_BYTES_MAX:  # A log may hold any command.
            _DELETE[table](context, key)
    context.reply(command.request, Outcome.DONE)


def apply_mark_erasure(context: ApplyContext, command: MarkErasure) -> None:
    context.storage.put(t.META, b"", ERASURE_MARK, context.index)
    context.reply(command.request, Outcome.DONE, str(context.index))
