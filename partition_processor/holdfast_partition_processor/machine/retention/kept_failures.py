"""The account of failed work, which is kept beyond the default retentions so that operators can find and reset it.

A failed invocation gets a *failure retention*, which `retention` applies to its row, journal and a workflow's state.
Keys and streams are not affected. Explicit retentions win: one that differs from the default shows in the row, and the
leader reports the others, and the caps, in `FailureRules`.

KEPT_FAILURES orders these invocations by age. When their sizes exceed `BYTES_MAX`, or the disk is filling, the oldest
lose their failure retention. That happens in a command of its own, so no other one sees a row vanish.
"""

from __future__ import annotations

from bisect import bisect_left
from operator import itemgetter

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import KEPT_FAILURES_FORMAT
from holdfast_partition_processor.model.command import HandlerType
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.operations.failed_work import (
    DEFAULT_RETENTION_MS,
    FAILURE_RETENTION_MS,
    FailureBounds,
    FailureRules,
    SetFailureRules,
)

BYTES_MAX = 256 * 1024 * 1024
"""The cap for one partition, before compression. It holds about 100,000 ordinary failures."""
ROW_BYTES = 1_024
"""What each is charged for its row, timers and keys."""
_TIME_BYTES = 8
_NO_RULES = FailureRules()


def rules(storage: t.TableReader) -> FailureRules:
    return storage.get(t.FAILURE_RULES, b"", t.ONLY_ROW) or _NO_RULES


def apply_set_rules(context: ApplyContext, command: SetFailureRules) -> None:
    if command.rules == _NO_RULES:
        context.storage.delete(t.FAILURE_RULES, b"", t.ONLY_ROW)
    else:
        context.storage.put(t.FAILURE_RULES, b"", t.ONLY_ROW, command.rules)


def retention_ms(context: ApplyContext, row: Invocation) -> int:
    """Return the failure retention for an invocation that fails now."""
    if context.format < KEPT_FAILURES_FORMAT:
        return 0
    bounds = bounds_of(context.storage, row)
    kept_ms = _extended(row.journal_retention_ms, bounds.journal_ms)
    if row.target.type is HandlerType.WORKFLOW_RUN or (row.idempotency_key is not None and not row.is_refused_update):
        kept_ms = min(kept_ms, _extended(row.completion_retention_ms, bounds.completion_ms))
    return max(min(kept_ms, FAILURE_RETENTION_MS), 0)


def bounds_of(storage: t.TableReader, row: Invocation) -> FailureBounds:
    """Return the rules for an invocation's handler."""
    known, path = rules(storage), f"{row.target.service}/{row.target.handler}"
    position = bisect_left(known.handlers, path, key=itemgetter(0))
    return next((bounds for name, bounds in known.handlers[position : position + 1] if name == path), known.default)


def _extended(ordinary_ms: int, bound_ms: int) -> int:
    return bound_ms if ordinary_ms == DEFAULT_RETENTION_MS else ordinary_ms


def charge(context: ApplyContext, row: Invocation, size: int) -> None:
    """Add ``size`` bytes to the account of an invocation that has a failure retention."""
    storage, key = context.storage, _key(row)
    storage.put(t.KEPT_FAILURES, b"", key, (storage.get(t.KEPT_FAILURES, b"", key) or 0) + size)
    storage.put(t.KEPT_FAILURE_BYTES, b"", t.ONLY_ROW, total_bytes(storage) + size)
    request_drop_if_over_cap(context, row.id)


def add(context: ApplyContext, row: Invocation) -> None:
    """Open the account of a completed invocation, if it has a failure retention."""
    if row.failure_retention_ms:
        assert row.failure is not None, "only failures are kept"
        logged = 0 if row.logged is None else row.logged.bytes
        charge(context, row, ROW_BYTES + len(row.failure.message) + row.journal_bytes + logged)


def remove(context: ApplyContext, row: Invocation) -> None:
    """Close the account of an invocation that has a failure retention."""
    storage, key = context.storage, _key(row)
    total = total_bytes(storage) - (storage.get(t.KEPT_FAILURES, b"", key) or 0)
    storage.delete(t.KEPT_FAILURES, b"", key)
    if total:
        storage.put(t.KEPT_FAILURE_BYTES, b"", t.ONLY_ROW, total)
    else:
        storage.delete(t.KEPT_FAILURE_BYTES, b"", t.ONLY_ROW)


def total_bytes(storage: t.TableReader) -> int:
    return storage.get(t.KEPT_FAILURE_BYTES, b"", t.ONLY_ROW) or 0


def is_over_cap(storage: t.TableReader) -> bool:
    return total_bytes(storage) > BYTES_MAX


def request_drop_if_over_cap(context: ApplyContext, timer_id: bytes) -> None:
    if is_over_cap(context.storage):
        context.set_timer(context.now_ms + 1, t.timer(t.TimerKind.DROP_FAILURES, timer_id))


def oldest(storage: t.TableReader, count: int) -> list[bytes]:
    """Return the ids of the invocations that failed first."""
    return [t.from_sortable_id(key[_TIME_BYTES:]) for key, _ in storage.scan(t.KEPT_FAILURES, b"", limit=count)]


def _key(row: Invocation) -> bytes:
    return row.completed_ms.to_bytes(_TIME_BYTES, "big") + t.sortable_id(row.id)
