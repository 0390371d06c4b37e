"""Reads and writes the stored queues; `model.limits.spill` describes them.

A spilled call's row has its `queue_entry`, and `InvocationUpdate.save` keeps the queue in step with that row.
"""

from __future__ import annotations

from collections.abc import Iterator

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import CallSpilled, StartAttempt
from holdfast_partition_processor.model.invocation import Invocation, Status, place_of
from holdfast_partition_processor.model.limits.spill import (
    GROUP_BYTES,
    QUEUE_ID_BYTES,
    QueueKey,
    QueueName,
    StoredQueue,
    key_id,
    queue_id,
)
from holdfast_proto.names.identifiers import INVOCATION_ID_BYTES


def queue_of(row: Invocation, *, is_in_ramp: bool, awaits_app: bool) -> tuple[QueueName, bytes]:
    """Return the name of the queue for an invocation, and the id of its fairness key."""
    place = place_of(row)
    name = QueueName(
        row.target.service,
        row.target.handler,
        row.deployment,
        is_in_ramp=is_in_ramp,
        priority=place.priority,
        is_new_work=place.is_new_work and not awaits_app,
        awaits_app=awaits_app,
        follows_loss=row.may_have_detached_steps,
    )
    return name, key_id(place.key)


def read_queues(tables: t.TableReader) -> Iterator[StoredQueue]:
    return (queue for _, queue in tables.scan(t.QUEUES, b""))


def read_keys(tables: t.TableReader, queue: bytes, limit: int | None = None) -> Iterator[bytes]:
    """Yield the ids of a queue's fairness keys, in the order of their turns."""
    return (key for _, key in tables.scan(t.QUEUE_TURNS, queue, limit=limit))


def read_calls(tables: t.TableReader, queue: bytes, key: bytes, limit: int) -> Iterator[tuple[int, bytes]]:
    """Yield a key's oldest calls: the time since which each is ready, and its id."""
    for sub, _ in tables.scan(t.QUEUED_CALLS, queue + key, limit=limit):
        yield int.from_bytes(sub[:8], "big"), t.from_sortable_id(sub[-INVOCATION_ID_BYTES:])


def needs_invoker(row: Invocation) -> bool:
    """Return whether the attempt of an INVOKED row can't be spilled, because only the invoker can act on it."""
    return bool(row.pause_requested or row.cancelled_ms)


def add(context: ApplyContext, row: Invocation, *, is_in_ramp: bool) -> Invocation:
    """Put a call into its queue. Return the row that the caller must store."""
    storage = context.storage
    name, key = queue_of(row, is_in_ramp=is_in_ramp, awaits_app=row.status is Status.BACKING_OFF)
    group = queue_id(name)
    queue = storage.get(t.QUEUES, b"", group) or StoredQueue(name)
    number = (queue.last_number + 1).to_bytes(8, "big")
    share = storage.get(t.QUEUE_KEYS, group, key) or QueueKey(length=0, turn=number)
    if not share.length:
        storage.put(t.QUEUE_TURNS, group, share.turn, key)
    storage.put(t.QUEUE_KEYS, group, key, QueueKey(share.length + 1, share.turn))
    keys = queue.keys + (not share.length)
    storage.put(t.QUEUES, b"", group, StoredQueue(name, queue.length + 1, keys, queue.last_number + 1))
    position = t.clamp_time(row.ready_ms).to_bytes(8, "big") + number
    storage.put(t.QUEUED_CALLS, group + key, position + t.sortable_id(row.id), b"")
    if row.status is Status.INVOKED:
        storage.delete(t.RUNNING, b"", row.id)
        if row.may_expire:
            context.set_timer(row.expiry_ms, t.expiry_timer(row))
    context.actions.append(CallSpilled(name, key))
    return row.with_extras(queue_entry=group + key + position)


def remove(context: ApplyContext, row: Invocation, *, uses_turn: bool = False) -> Invocation:
    """Take a call out of its queue. Return the row that the caller must store."""
    storage, entry = context.storage, row.queue_entry
    group, key = entry[:QUEUE_ID_BYTES], entry[QUEUE_ID_BYTES:GROUP_BYTES]
    queue, share = _queue_with(context, row), storage.get(t.QUEUE_KEYS, group, key)
    assert share is not None, "each key with a call has a row"
    storage.delete(t.QUEUED_CALLS, group + key, entry[GROUP_BYTES:] + t.sortable_id(row.id))
    keys, last_number, turn = queue.keys, queue.last_number, share.turn
    if share.length == 1:
        storage.delete(t.QUEUE_KEYS, group, key)
        storage.delete(t.QUEUE_TURNS, group, turn)
        keys -= 1
    else:
        if uses_turn and keys > 1:
            storage.delete(t.QUEUE_TURNS, group, turn)
            last_number += 1
            turn = last_number.to_bytes(8, "big")
            storage.put(t.QUEUE_TURNS, group, turn, key)
        storage.put(t.QUEUE_KEYS, group, key, QueueKey(share.length - 1, turn))
    if keys:
        storage.put(t.QUEUES, b"", group, StoredQueue(queue.name, queue.length - 1, keys, last_number))
    else:
        storage.delete(t.QUEUES, b"", group)
    if not queue.name.awaits_app and row.may_expire:
        context.drop_timer(row.expiry_ms, t.expiry_timer(row))
    return row.with_extras(queue_entry=b"")


def return_to_invoker(context: ApplyContext, row: Invocation) -> None:
    """Give the leader the attempt of an INVOKED row that is not spilled any more."""
    context.storage.put(t.RUNNING, b"", row.id, b"")
    context.actions.append(StartAttempt(row))


def after_change(context: ApplyContext, before: Invocation, row: Invocation) -> Invocation:
    """Update the queue of a spilled call whose row changes. Return the row that the caller must store."""
    is_waiting = row.status is before.status and row.attempt == before.attempt
    is_needed = is_waiting and row.status is Status.INVOKED and needs_invoker(row)
    if is_waiting and not is_needed and row.deployment == before.deployment:
        return row
    is_in_ramp = _queue_with(context, before).name.is_in_ramp
    remove(context, before)
    row = row.with_extras(queue_entry=b"")
    if is_needed:
        return_to_invoker(context, row)
    elif is_waiting:
        row = add(context, row, is_in_ramp=is_in_ramp)
    elif row.status is Status.INVOKED:
        context.storage.put(t.RUNNING, b"", row.id, b"")
    return row


def _queue_with(context: ApplyContext, row: Invocation) -> StoredQueue:
    queue = context.storage.get(t.QUEUES, b"", row.queue_entry[:QUEUE_ID_BYTES])
    assert queue is not None, "each queue with a call has a row"
    return queue
