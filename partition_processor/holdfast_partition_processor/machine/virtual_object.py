"""The lock of a virtual object's key and the inbox before it: one exclusive handler at a time, in order of arrival.

The lock is held from the first attempt to the result, through suspension, back-off and pause.
"""

from __future__ import annotations

from holdfast_partition_processor.machine.turn import Turn
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import Failure, Target
from holdfast_partition_processor.model.tables import Lock


def own_key(target: Target) -> Failure:
    """For the exclusive handler that called ``target`` while it held that very key."""
    key = f"{target.service}/{target.key}"
    return Failure(
        508,
        f"{key}/{target.handler} was called by the handler that holds {key}, which would wait for itself for ever; "
        "call the Python function, make that handler a shared one, or send instead of calling",
    )


def holder(turn: Turn, target: Target) -> bytes | None:
    lock = turn.storage.get(t.LOCKS, b"", t.object_group(target.service, target.key or ""))
    return None if lock is None else lock.holder


def enter(turn: Turn, group: bytes, invocation_id: bytes) -> int | None:
    """Take the object if it is free (None), else join the inbox at the number returned."""
    lock = turn.storage.get(t.LOCKS, b"", group)
    if lock is None:
        turn.storage.put(t.LOCKS, b"", group, Lock(invocation_id))
        return None
    assert lock.holder != invocation_id, "an invocation enters once"
    number = lock.last + 1
    turn.storage.put(t.INBOX, group, _sub(number), invocation_id)
    turn.storage.put(t.LOCKS, b"", group, Lock(lock.holder, lock.waiting + 1, lock.first, number))
    return number


def leave(turn: Turn, group: bytes, invocation_id: bytes) -> bytes | None:
    """The holder is done. Returns who holds the object now."""
    lock = turn.storage.get(t.LOCKS, b"", group)
    assert lock is not None, "the object was held"
    assert lock.holder == invocation_id, (lock.holder, invocation_id)
    if lock.waiting == 0:
        turn.storage.delete(t.LOCKS, b"", group)
        return None
    sub = _sub(lock.first)
    successor = turn.storage.get(t.INBOX, group, sub)
    if successor is None:  # whoever waited there was ended before its turn
        sub, successor = next(iter(turn.storage.scan(t.INBOX, group, sub, limit=1)))
    turn.storage.delete(t.INBOX, group, sub)
    turn.storage.put(t.LOCKS, b"", group, Lock(successor, lock.waiting - 1, _number(sub) + 1, lock.last))
    return successor


def leave_inbox(turn: Turn, group: bytes, number: int) -> None:
    """Whoever waited at this number was ended before its turn."""
    lock = turn.storage.get(t.LOCKS, b"", group)
    assert lock is not None, "who waits, waits for somebody"
    assert lock.waiting > 0, lock
    turn.storage.delete(t.INBOX, group, _sub(number))
    turn.storage.put(t.LOCKS, b"", group, Lock(lock.holder, lock.waiting - 1, lock.first, lock.last))


def _sub(number: int) -> bytes:
    return number.to_bytes(8, "big")


def _number(sub: bytes) -> int:
    return int.from_bytes(sub, "big")
