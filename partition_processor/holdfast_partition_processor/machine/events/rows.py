"""Reads and writes the rows of a topic: its counts, events, waits and cursors."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby, takewhile

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import LASTING_KEYS_FORMAT, UNLIMITED_EVENTS_FORMAT
from holdfast_partition_processor.model.features.event import (
    INLINE_TAKEN_MAX,
    RECEIVER_BYTES,
    Cursor,
    KeptEvent,
    Moment,
    Topic,
    position_key,
)
from holdfast_partition_processor.model.tables import TimerKind
from holdfast_proto.features import events
from holdfast_proto.names.namespaces import namespace_of

WATCHES = b"w"
"""Follows a topic's id in the group of its watches."""
_AFTER_ALL_WAITS = b"\xff" * 5
"""Is greater than each completion id in the sub of a wait."""
_WEEK_MS = 7 * 86_400_000


def default_retention_ms(context: ApplyContext) -> int:
    """Return how long an event is kept if its command does not say."""
    return events.RETENTION_MS if context.format >= LASTING_KEYS_FORMAT else _WEEK_MS


def load(context: ApplyContext, topic_id: bytes) -> Topic:
    return context.storage.get(t.EVENT_TOPICS, b"", topic_id) or Topic()


def save(context: ApplyContext, topic_id: bytes, topic: Topic) -> None:
    if topic.waits or topic.kept or topic.watches:
        context.storage.put(t.EVENT_TOPICS, b"", topic_id, topic)
    else:
        context.storage.delete(t.EVENT_TOPICS, b"", topic_id)


def timer(kind: TimerKind, topic_id: bytes) -> bytes:
    return t.timer(kind, topic_id + bytes(RECEIVER_BYTES))


def scan(context: ApplyContext, table: t.Table[t.V], group: bytes, start: bytes) -> Iterator[tuple[bytes, t.V]]:
    """Yield rows in growing pages. Most callers stop at once, and a storage in memory copies all that it may yield."""
    limit = 1
    while True:
        count = 0
        for sub, row in context.storage.scan(table, group, start, limit):
            yield sub, row
            count, start = count + 1, sub + b"\0"
        if count < limit:
            return
        limit *= 4


def kept(context: ApplyContext, topic_id: bytes, first: int) -> Iterator[tuple[int, KeptEvent]]:
    for sub, event in scan(context, t.EVENTS_KEPT, topic_id, position_key(min(first, 2**64 - 1))):
        yield int.from_bytes(sub, "big"), event


def sub_of(wait: c.AwaitEvent | c.WithdrawWait) -> bytes:
    return wait.receiver + t.number_key(wait.sink.completion_id)


def timeout_timer(wait: c.AwaitEvent) -> bytes:
    return t.timer(TimerKind.EVENT_TIMEOUT, wait.id + wait.receiver, wait.sink.completion_id)


def stored_wait(context: ApplyContext, wait: c.AwaitEvent | c.WithdrawWait) -> c.AwaitEvent | None:
    get = context.storage.get
    return get(t.EVENT_WAITS, wait.id, sub_of(wait)) or get(t.EVENT_WAITS, wait.id + WATCHES, sub_of(wait))


def waits_of(context: ApplyContext, topic_id: bytes, receiver: bytes) -> Iterator[c.AwaitEvent]:
    """Return the stored waits of one receiver, oldest first."""
    following = (wait for _, wait in scan(context, t.EVENT_WAITS, topic_id, receiver))
    return takewhile(lambda wait: wait.receiver == receiver, following)


def waits_by_receiver(
    context: ApplyContext, topic_id: bytes, start: bytes
) -> Iterator[tuple[bytes, Iterator[c.AwaitEvent]]]:
    """Yield each receiver from ``start`` on, with its waits. Those that the caller leaves are skipped unread."""
    while True:
        following = (wait for _, wait in scan(context, t.EVENT_WAITS, topic_id, start))
        for receiver, waits in groupby(following, key=lambda wait: wait.receiver):
            yield receiver, waits
            if next(waits, None) is not None:  # noqa: B031 - it continues where the caller has stopped
                start = receiver + _AFTER_ALL_WAITS
                break
        else:
            return


def delete_wait(context: ApplyContext, wait: c.AwaitEvent) -> None:
    topic = load(context, wait.id)
    if topic.watches and context.storage.get(t.EVENT_WAITS, wait.id + WATCHES, sub_of(wait)) is not None:
        context.storage.delete(t.EVENT_WAITS, wait.id + WATCHES, sub_of(wait))
        save(context, wait.id, replace(topic, watches=topic.watches - 1))
        return
    context.storage.delete(t.EVENT_WAITS, wait.id, sub_of(wait))
    if wait.until_ms:
        context.drop_timer(wait.until_ms, timeout_timer(wait))
    save(context, wait.id, replace(topic, waits=topic.waits - 1))


def cursor_of(context: ApplyContext, wait: c.AwaitEvent | c.WithdrawWait) -> Cursor:
    return context.storage.get(t.EVENT_CURSORS, b"", wait.id + wait.receiver) or Cursor()


def put_cursor(
    context: ApplyContext, wait: c.AwaitEvent | c.WithdrawWait, before: Cursor, after: Cursor, expires_ms: int
) -> None:
    """Store a cursor, and keep it until ``expires_ms`` at least."""
    cursor_id = wait.id + wait.receiver
    if expires_ms > before.expires_ms:
        timer = t.timer(TimerKind.EXPIRE_EVENT_RECORD, cursor_id)
        context.drop_timer(before.expires_ms, timer)
        context.set_timer(expires_ms, timer)
        namespace = namespace_of(wait.service) if isinstance(wait, c.AwaitEvent) else wait.namespace
        after = replace(after, expires_ms=expires_ms, namespace=namespace)
    context.storage.put(t.EVENT_CURSORS, b"", cursor_id, after)


def taken_position(context: ApplyContext, wait: c.AwaitEvent | c.WithdrawWait, cursor: Cursor) -> int | None:
    """Return the position of the event that a wait has taken, if any."""
    if cursor.taker != (wait.sink.caller, wait.sink.incarnation):
        return None
    position = dict(cursor.taken).get(wait.sink.completion_id)
    if position is None and cursor.has_taken_rows:
        return context.storage.get(t.TAKEN_EVENTS, wait.id + wait.receiver, t.number_key(wait.sink.completion_id))
    return position


def with_taken(context: ApplyContext, wait: c.AwaitEvent, cursor: Cursor, position: int) -> Cursor:
    """Record which event a wait has taken, since it may give that back."""
    cursor_id, taker = wait.id + wait.receiver, (wait.sink.caller, wait.sink.incarnation)
    if cursor.taker != taker:
        if cursor.has_taken_rows:
            context.storage.delete_group(t.TAKEN_EVENTS, cursor_id)
        cursor = replace(cursor, taker=taker, taken=(), has_taken_rows=False)
    taken = (*cursor.taken, (wait.sink.completion_id, position))
    if len(taken) > INLINE_TAKEN_MAX and context.format >= UNLIMITED_EVENTS_FORMAT:
        for number, earlier in taken[:-INLINE_TAKEN_MAX]:
            context.storage.put(t.TAKEN_EVENTS, cursor_id, t.number_key(number), earlier)
        cursor = replace(cursor, has_taken_rows=True)
    return replace(cursor, taken=taken[-INLINE_TAKEN_MAX:])


def without_taken(context: ApplyContext, wait: c.WithdrawWait, cursor: Cursor) -> Cursor:
    if cursor.taker != (wait.sink.caller, wait.sink.incarnation):
        return replace(cursor, taken=())
    if cursor.has_taken_rows:
        context.storage.delete(t.TAKEN_EVENTS, wait.id + wait.receiver, t.number_key(wait.sink.completion_id))
    taken = dict(cursor.taken)
    taken.pop(wait.sink.completion_id, None)
    return replace(cursor, taken=tuple(taken.items()))


def repeat_key(repeated: Moment, position: int) -> bytes:
    """Return the sub of an event in EVENT_REPEATS."""
    return b"".join(min(max(each, 0), 2**64 - 1).to_bytes(8, "big") for each in (*repeated, position))
