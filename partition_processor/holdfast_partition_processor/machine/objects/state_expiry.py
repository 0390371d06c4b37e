"""State values with an expiry time. An expired value reads as missing, and a timer deletes it.

The expiry time is in the value's own row, so a value that replaces it without an expiry remains. All timer keys have
the same length, so the timer identifies the value by a hash of its key. A value has one timer, however often it is set.
"""

from __future__ import annotations

import hashlib

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import EDITED_EXPIRY_FORMAT
from holdfast_partition_processor.model.tables import Expiring, StateKey, TimerKind
from holdfast_proto.names.identifiers import INVOCATION_ID_BYTES


def store_with_ttl(context: ApplyContext, group: bytes, name: bytes, value: bytes, milliseconds: int) -> None:
    """Store a state value of the object ``group`` that expires after ``milliseconds``."""
    until_ms = t.clamp_time(context.now_ms + milliseconds)
    timer = _timer_of(group, name)
    before = context.storage.get(t.STATE, group, name)
    if isinstance(before, Expiring):
        context.drop_timer(before.until_ms, timer)
    context.storage.put(t.STATE, group, name, Expiring(value, until_ms))
    context.storage.put(t.EXPIRING, b"", timer, StateKey(group, name))
    context.set_timer(until_ms, timer)


def edited_row(context: ApplyContext, group: bytes, name: bytes, value: bytes) -> bytes | Expiring:
    """Return the row for a value that an operator sets. From format 3 on it has the old value's expiry and timer."""
    before = context.storage.get(t.STATE, group, name)
    return (
        Expiring(value, before.until_ms)
        if isinstance(before, Expiring) and context.format >= EDITED_EXPIRY_FORMAT
        else value
    )


def remove_expired(context: ApplyContext, due_ms: int, timer: bytes) -> None:
    """Delete the value whose timer has fired, unless it has been replaced or cleared since."""
    key = context.storage.get(t.EXPIRING, b"", timer)
    if key is None:
        return
    row = context.storage.get(t.STATE, key.group, key.name)
    if isinstance(row, Expiring) and row.until_ms > due_ms:
        return  # The value was set again, with a later timer.
    context.storage.delete(t.EXPIRING, b"", timer)
    if isinstance(row, Expiring):
        context.storage.delete(t.STATE, key.group, key.name)


def drop_timers(context: ApplyContext, group: bytes) -> None:
    """Delete the timers of an object's values, with the rows that name the object."""
    for name, row in context.storage.scan(t.STATE, group):
        if isinstance(row, Expiring):
            context.drop_timer(row.until_ms, _timer_of(group, name))
            context.storage.delete(t.EXPIRING, b"", _timer_of(group, name))


def _timer_of(group: bytes, name: bytes) -> bytes:
    digest = hashlib.blake2b(len(group).to_bytes(4, "big") + group + name, digest_size=INVOCATION_ID_BYTES)
    return t.timer(TimerKind.EXPIRE_STATE, digest.digest())
