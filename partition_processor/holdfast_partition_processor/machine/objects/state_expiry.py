"""State that is stored for a time: it counts as gone from then on, and a timer removes it.

The value's own row says until when, so whatever is stored in its place without a time stays. The timer finds the value
by a hash of its names, as all timers' keys are of one length; a value has one, however often it is stored anew.
"""

from __future__ import annotations

import hashlib

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.tables import Expiring, StateKey, TimerKind
from holdfast_proto.identifiers import INVOCATION_ID_BYTES


def store_for(context: ApplyContext, group: bytes, name: bytes, value: bytes, milliseconds: int) -> None:
    """``value`` of the object ``group``, for so long."""
    until_ms = t.in_range(context.now_ms + milliseconds)
    which = _timer_of(group, name)
    before = context.storage.get(t.STATE, group, name)
    if isinstance(before, Expiring):
        context.drop_timer(before.until_ms, which)
    context.storage.put(t.STATE, group, name, Expiring(value, until_ms))
    context.storage.put(t.EXPIRING, b"", which, StateKey(group, name))
    context.set_timer(until_ms, which)


def remove_expired(context: ApplyContext, due_ms: int, which: bytes) -> None:
    """The timer of a value has gone off. There may be another value by now, or none."""
    named = context.storage.get(t.EXPIRING, b"", which)
    if named is None:
        return
    row = context.storage.get(t.STATE, named.group, named.name)
    if isinstance(row, Expiring) and row.until_ms > due_ms:
        return  # it was stored anew, and has another timer
    context.storage.delete(t.EXPIRING, b"", which)
    if isinstance(row, Expiring):
        context.storage.delete(t.STATE, named.group, named.name)


def _timer_of(group: bytes, name: bytes) -> bytes:
    digest = hashlib.blake2b(len(group).to_bytes(4, "big") + group + name, digest_size=INVOCATION_ID_BYTES)
    return t.timer(TimerKind.EXPIRE_STATE, digest.digest())
