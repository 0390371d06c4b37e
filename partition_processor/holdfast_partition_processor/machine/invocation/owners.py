"""Records for which key a call was made, and whether others use it too; `model.operations.erasure` has the terms."""

from __future__ import annotations

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import OWNERS_FORMAT
from holdfast_partition_processor.model.command import Invoke, InvokedBy
from holdfast_partition_processor.model.ids import PARTITION_KEY_BYTES
from holdfast_partition_processor.model.invocation import Invocation

_INGRESS = InvokedBy.INGRESS  # Enum members are slow to read.


def passed_on(context: ApplyContext, caller: Invocation) -> bytes:
    """Return `Invoke.started_for` for the calls of ``caller``."""
    if caller.target.key is not None or caller.by is _INGRESS or context.format < OWNERS_FORMAT:
        return b""
    owner = caller.callers_owner
    return b"" if caller.id.startswith(owner) else owner


def note_call(context: ApplyContext, callee: InvocationUpdate, call: Invoke) -> None:
    """Record a call that has found ``callee`` under its idempotency key."""
    if call.by is not InvokedBy.SERVICE:
        _note_user(context, callee, b"")
    elif call.by_id != callee.row.by_id:
        _note_user(context, callee, call.started_for or call.by_id[:PARTITION_KEY_BYTES])


def note_attach(context: ApplyContext, callee: InvocationUpdate, caller: bytes) -> None:
    """Record that a handler attaches. Its id may not show that it has the same owner, and then it counts as another."""
    if caller != callee.row.by_id:
        _note_user(context, callee, caller[:PARTITION_KEY_BYTES])


def _note_user(context: ApplyContext, callee: InvocationUpdate, owner: bytes) -> None:
    row = callee.row
    is_news = row.target.key is None and not row.is_shared and row.callers_owner not in (b"", owner)
    if is_news and context.format >= OWNERS_FORMAT:
        callee.row = row.with_extras(is_shared=True)
        context.storage.put_invocation(callee.sub, callee.row)


def note_upgrade(context: ApplyContext, earlier_format: int) -> None:
    """Remember until when nothing has recorded who shares a call."""
    if earlier_format < OWNERS_FORMAT <= context.format and any(context.storage.scan(t.INVOCATIONS, b"", limit=1)):
        context.storage.put(t.META, b"", t.OWNERS_SINCE, context.now_ms)


def may_be_shared(storage: t.TableReader, row: Invocation) -> bool:
    """Return whether a call of a service is shared, or has an idempotency key and is too old to show that."""
    if row.is_shared or row.idempotency_key is None:
        return row.is_shared
    is_recorded = (storage.get(t.META, b"", t.FORMAT) or 0) >= OWNERS_FORMAT
    return not is_recorded or row.events_since.ms <= (storage.get(t.META, b"", t.OWNERS_SINCE) or -1)
