"""The lock of a virtual object's key and the inbox before it: one exclusive handler at a time, in order of arrival.

The lock is held from the first attempt to the result, through suspension, back-off and pause. If the
holder leaves threads running, it is held until they have ended; see `ending.left_threads`.

The leader may run queued calls speculatively, see `invoker.attempt.pipeline`. It assumes that the calls ahead of each
one end in their first attempt, and that nothing else changes the object or the call. Every event that breaks this
assumption calls `interrupt`, which counts it in the lock. The commands of a speculative attempt name the count that the
leader read, and are accepted only if the call got the object at that count.

To run a call *speculatively* is to start its handler before the call has the lock. ``group`` identifies the object in
the tables, and ``sub`` is the key of a call's row in its inbox.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import takewhile

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import InboxInterrupted
from holdfast_partition_processor.model.command import Failure, Target
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.tables import Lock, Storage
from holdfast_proto.names.namespaces import local_name

SPECULATION_FORMAT = 3
"""The first log format in which interruptions are counted."""


def self_deadlock(target: Target) -> Failure:
    """Return the failure for an exclusive handler that calls ``target`` while it holds the same key."""
    key = f"{local_name(target.service)}/{target.key}"
    return Failure(
        508,
        f"{key}/{target.handler} was called by the handler that holds {key}, which would wait for itself for ever; "
        "call the Python function, make that handler a shared one, or send instead of calling",
    )


def holder(context: ApplyContext, target: Target) -> bytes | None:
    """Return the id of the invocation that holds the target's object, or None if no unfinished one does."""
    lock = context.storage.get(t.LOCKS, b"", t.object_group(target.service, target.key or ""))
    return None if lock is None or lock.has_ended else lock.holder


def is_held(context: ApplyContext, target: Target) -> bool:
    """Return whether a call of the target's object would have to queue."""
    return context.storage.get(t.LOCKS, b"", t.object_group(target.service, target.key or "")) is not None


def enter(context: ApplyContext, group: bytes, invocation_id: bytes) -> int | None:
    """Acquire the lock and return None if the object is free. Otherwise join the inbox and return the position."""
    lock = context.storage.get(t.LOCKS, b"", group)
    if lock is None:
        context.storage.put(t.LOCKS, b"", group, Lock(invocation_id))
        return None
    assert lock.holder != invocation_id or lock.has_ended, "a run enters once"
    number = lock.last + 1
    context.storage.put(t.INBOX, group, _sub(number), invocation_id)
    context.storage.put(t.LOCKS, b"", group, replace(lock, waiting=lock.waiting + 1, last=number))
    return number


def leave(context: ApplyContext, group: bytes, invocation_id: bytes) -> bytes | None:
    """Release the lock, pass it to the first call in the inbox, and return that call's id, if there is one."""
    lock = context.storage.get(t.LOCKS, b"", group)
    assert lock is not None, "the object was held"
    assert lock.holder == invocation_id, (lock.holder, invocation_id)
    if lock.waiting == 0:
        context.storage.delete(t.LOCKS, b"", group)
        return None
    sub = _sub(lock.first)
    successor = context.storage.get(t.INBOX, group, sub)
    if successor is None:  # That call ended while it was queued.
        sub, successor = next(iter(context.storage.scan(t.INBOX, group, sub, limit=1)))
    context.storage.delete(t.INBOX, group, sub)
    # The second count records the interruptions at this handover.
    count = lock.interruptions
    passed = Lock(successor, lock.waiting - 1, _number(sub) + 1, lock.last, count, count, lock.has_signals)
    context.storage.put(t.LOCKS, b"", group, passed)
    return successor


def keep_for_threads(context: ApplyContext, group: bytes) -> None:
    """Keep the lock of a holder that has ended. The calls behind it can't have run speculatively, then."""
    interrupt(context, group)
    lock = context.storage.get(t.LOCKS, b"", group)
    assert lock is not None, "the object was held"
    context.storage.put(t.LOCKS, b"", group, replace(lock, has_ended=True))


def enter_first(context: ApplyContext, group: bytes, invocation_id: bytes) -> int:
    """Put the run that replaces the ended holder at the head of the inbox, and return its position."""
    lock = context.storage.get(t.LOCKS, b"", group)
    assert lock is not None, "the object was held"
    assert lock.has_ended, lock
    number = lock.first - 1  # The holder's own position, or 0.
    context.storage.put(t.INBOX, group, _sub(number), invocation_id)
    context.storage.put(t.LOCKS, b"", group, replace(lock, waiting=lock.waiting + 1, first=number))
    return number


def leave_inbox(context: ApplyContext, group: bytes, number: int) -> None:
    """Remove a call that ended while it was queued at position ``number``."""
    lock = context.storage.get(t.LOCKS, b"", group)
    assert lock is not None, "an object with an inbox is locked"
    assert lock.waiting > 0, lock
    context.storage.delete(t.INBOX, group, _sub(number))
    context.storage.put(t.LOCKS, b"", group, replace(lock, waiting=lock.waiting - 1))


def note_signal(context: ApplyContext, group: bytes) -> None:
    """Record that a stand-in for a signal has entered."""
    lock = context.storage.get(t.LOCKS, b"", group)
    if lock is not None and not lock.has_signals:
        context.storage.put(t.LOCKS, b"", group, replace(lock, has_signals=True))


def has_signals(context: ApplyContext, group: bytes) -> bool:
    lock = context.storage.get(t.LOCKS, b"", group)
    return lock is not None and lock.has_signals


def interrupt(context: ApplyContext, group: bytes, *, including_holder: bool = False) -> None:
    """Invalidate the speculative attempts of all queued calls.

    ``including_holder`` also invalidates that of the call that is acquiring the lock.
    """
    lock = context.storage.get(t.LOCKS, b"", group)
    if lock is None or not (lock.waiting or including_holder) or context.format < SPECULATION_FORMAT:
        return
    count = lock.interruptions + 1
    of_holder = count if including_holder else lock.holder_interruptions
    context.storage.put(t.LOCKS, b"", group, replace(lock, interruptions=count, holder_interruptions=of_holder))
    context.actions.append(InboxInterrupted(group))


def accepts_speculation(context: ApplyContext, group: bytes, invocation_id: bytes, interruptions: int) -> bool:
    """Return whether the invocation acquired the lock at this count of interruptions, so that its command counts.

    If it does not hold the lock, record an interruption, so that all its later speculative commands are ignored too.
    """
    lock = context.storage.get(t.LOCKS, b"", group)
    if lock is None:
        return False
    if lock.holder == invocation_id:
        return lock.holder_interruptions == interruptions
    if lock.interruptions == interruptions:
        interrupt(context, group)
    return False


def read_inbox(storage: Storage, holder: Invocation, count: int) -> tuple[int, Iterator[Invocation]] | None:
    """Return the object's count of interruptions and, lazily, the first ``count`` calls queued behind ``holder``.
    They end before the first stand-in, which must be delivered before it can run.

    Return None if there are none, or if the log's format does not allow speculative attempts yet."""
    group = t.object_group(holder.target.service, holder.target.key or "")
    lock = storage.get(t.LOCKS, b"", group)
    if lock is None or lock.holder != holder.id or not lock.waiting:
        return None
    if (storage.get(t.META, b"", t.FORMAT) or 0) < SPECULATION_FORMAT:
        return None
    numbers = range(lock.first, min(lock.first + count, lock.last + 1))
    ids = filter(None, (storage.get(t.INBOX, group, _sub(number)) for number in numbers))
    rows = filter(None, (storage.get(t.INVOCATIONS, b"", t.sortable_id(each)) for each in ids))
    return lock.interruptions, takewhile(lambda row: row.stand_in is None, rows)


def _sub(number: int) -> bytes:
    return number.to_bytes(8, "big")


def _number(sub: bytes) -> int:
    return int.from_bytes(sub, "big")
