"""How each kind of `Content` of a namespace is found and deleted. Every table is accounted for at the end.

No table is ordered by namespace, so a search reads all rows, a page at a time. The leader does that outside of `apply`,
and names the keys in a command. A *key* is a row's sub or, in a table of objects, a group.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Any, NamedTuple

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.deployments import (
    apply_remove,
)
from holdfast_partition_processor.machine.ending import thread_ends
from holdfast_partition_processor.machine.events import expiry, topics
from holdfast_partition_processor.machine.gathering import gatherings
from holdfast_partition_processor.machine.invocation import lifecycle
from holdfast_partition_processor.machine.invocation.update import load
from holdfast_partition_processor.machine.limits import hold_release, retained_permits
from holdfast_partition_processor.machine.objects import lists
from holdfast_partition_processor.machine.retention import retention
from holdfast_partition_processor.machine.schedules import apply_drop_schedule
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import AbortAttempt, DeploymentsChanged
from holdfast_partition_processor.model.features.event import TOPIC_ID_BYTES
from holdfast_partition_processor.model.ids import producer_suffix
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.limits.flow import LimitState
from holdfast_partition_processor.model.operations.namespace import (
    Content,
)
from holdfast_partition_processor.model.tables import TimerKind
from holdfast_proto.journal.framing import DETACHED_STEP_MS
from holdfast_proto.names.identifiers import INVOCATION_ID_BYTES
from holdfast_proto.names.namespaces import SEPARATOR, namespace_of

ROWS_PER_PAGE = 200
DELETED = c.Failure(410, "the namespace of this service was deleted")
_DUE_BYTES = 8

_Belongs = Callable[[t.TableReader, str, bytes, Any], bool]
"""Takes the tables, a namespace, a key and its row."""


class _Rule(NamedTuple):
    table: t.Table[Any]
    belongs: _Belongs
    delete: Callable[[ApplyContext, bytes, Any], None] | None = None
    """Deletes a key together with its rows in ``dependents``. None if it has none."""
    dependents: tuple[t.Table[Any], ...] = ()

    @property
    def has_groups(self) -> bool:
        return self.table.division is t.Division.GROUP_OBJECT


def find(storage: t.TableReader, namespace: str, content: Content, start: bytes) -> tuple[list[bytes], bytes | None]:
    """Return the namespace's keys in the page at ``start``, and the start of the next page, if there is one."""
    rule = _RULES[content]
    rows: list[tuple[bytes, Any]]
    if rule.has_groups:
        rows = [(group, None) for group in islice(storage.scan_groups(rule.table, b"", start), ROWS_PER_PAGE + 1)]
    else:
        rows = list(storage.scan(rule.table, b"", start, ROWS_PER_PAGE + 1))
    following = rows.pop()[0] if len(rows) > ROWS_PER_PAGE else None
    return [key for key, row in rows if rule.belongs(storage, namespace, key, row)], following


def delete(context: ApplyContext, namespace: str, content: Content, key: bytes) -> bool:
    """Delete one key if it exists and belongs to the namespace, and return whether it did."""
    rule, storage = _RULES[content], context.storage
    row = next(storage.scan(rule.table, key, limit=1), None) if rule.has_groups else storage.get(rule.table, b"", key)
    if row is None or not rule.belongs(storage, namespace, key, row):
        return False
    if rule.delete is not None:
        rule.delete(context, key, row)
    elif rule.has_groups:
        storage.delete_group(rule.table, key)
    else:
        storage.delete(rule.table, b"", key)
    if rule.table in (t.LIMIT_RULES, t.OVERRIDES):
        context.actions.append(DeploymentsChanged())
    return True


# ------------------------------------------------------------ owners


def namespace_of_document(name: str) -> str:
    """A document of a namespace is named by its kind, a slash, and a stored name."""
    head, separator, _ = name.partition(SEPARATOR)
    return namespace_of(head.rpartition("/")[2] + separator)


def _named(stored_name: Callable[[bytes, Any], str]) -> _Belongs:
    return lambda storage, namespace, key, row: namespace_of(stored_name(key, row)) == namespace


def _has_field(storage: t.TableReader, namespace: str, key: bytes, row: Any) -> bool:
    return row is not None and bool(row.namespace == namespace)


def _owns_timer(storage: t.TableReader, namespace: str, key: bytes, row: bytes) -> bool:
    """Recognize the timers that expire data. All others are deleted with the row that they are for."""
    timer = key[_DUE_BYTES:]
    kind, subject, _ = t.parts_of_timer(timer)
    if kind is TimerKind.EXPIRE_STATE:
        value = storage.get(t.EXPIRING, b"", timer)
        return value is not None and namespace_of(t.service_of_group(value.group)) == namespace
    if kind is TimerKind.EXPIRE_PROMISE:
        term = storage.get(t.PROMISE_TERMS, b"", timer)
        return term is not None and namespace_of(term.workflow) == namespace
    if kind is TimerKind.THREAD:  # Its invocation may be purged already.
        wait = storage.get(t.THREAD_WAITS, b"", subject)
        return wait is not None and namespace_of(wait.service) == namespace
    if kind is TimerKind.EXPIRE_EVENTS:
        return _has_field(storage, namespace, key, storage.get(t.EVENT_TOPICS, b"", subject[:TOPIC_ID_BYTES]))
    if kind is TimerKind.EXPIRE_EVENT_RECORD:
        record = storage.get(t.EVENT_CURSORS, b"", subject) or storage.get(t.EVENT_PUBLICATIONS, b"", subject)
        return _has_field(storage, namespace, key, record)
    return False


# ------------------------------------------------------------ deleting


def _delete_invocation(context: ApplyContext, sub: bytes, row: Invocation) -> None:
    """End and purge an invocation. Unlike a kill, this spares its callees, which may be in another namespace."""
    if row.status is not Status.COMPLETED:
        update = load(context, row.id)
        assert update is not None, "its row was just read"
        lifecycle.report_to_trace(context, update, DELETED)
        if row.status is Status.INVOKED:
            context.actions.append(AbortAttempt(row.id))
        lifecycle.finish(context, update, value=None, failure=DELETED)
        context.drop_timer(context.now_ms + DETACHED_STEP_MS, t.timer(TimerKind.HOLD, row.id))
    if (completed := load(context, row.id)) is not None:
        retention.purge(context, completed)
    _forget_threads(context, row.id)
    thread_ends.end_wait(context, row.id)


def _forget_threads(context: ApplyContext, invocation_id: bytes) -> None:
    while (step := next(retained_permits.running_steps(context.storage, invocation_id), None)) is not None:
        hold_release.apply_release_permits(context, c.ReleasePermits(invocation_id, step))


def _delete_timer(context: ApplyContext, key: bytes, row: bytes) -> None:
    kind, subject, _ = t.parts_of_timer(key[_DUE_BYTES:])
    context.storage.delete(t.TIMERS, b"", key)
    if kind is TimerKind.EXPIRE_PROMISE:
        context.storage.delete(t.PROMISE_TERMS, b"", key[_DUE_BYTES:])
    elif kind is TimerKind.EXPIRE_EVENT_RECORD:
        topics.delete_record(context, subject)
    elif kind is TimerKind.THREAD:
        thread_ends.end_wait(context, subject)


def _delete_limit(context: ApplyContext, limit: bytes, row: LimitState) -> None:
    context.drop_timer(row.wake_ms, t.timer(TimerKind.LIMIT, limit))
    context.drop_timer(row.search_ms, t.timer(TimerKind.DEADLOCK, limit))
    for table in _OF_LIMITS:
        context.storage.delete_group(table, limit)
    context.storage.delete(t.LIMITS, b"", limit)


def _delete_producer(context: ApplyContext, producer: bytes, row: int) -> None:
    context.storage.delete(t.DEDUP, b"", producer)
    context.storage.delete(t.PRODUCER_GAPS, b"", producer)
    context.storage.delete(t.PRODUCER_MARKS, b"", producer)


_OF_INVOCATIONS = (
    t.JOURNAL, t.COMPLETED_COMMANDS, t.EVENTS, t.OUTPUT, t.LARGE_READS, t.LOGS, t.ATTRIBUTES, t.STREAMS, t.STEP_RECORDS,
    t.RUNNING, t.LOCKS, t.INBOX, t.LIST_READERS, t.EVENT_WAITS, t.LEFT_HOLDS, t.LEFT_MEMBERS, t.FAILED_STEPS,
    t.WAITING_UPDATES, t.MISSING_CALLS, t.QUEUED_MESSAGES, t.LEFT_THREADS, t.THREAD_WAITS,
    t.KEPT_FAILURES, t.KEPT_FAILURE_BYTES, t.KEPT_STATE, t.QUEUES, t.QUEUE_KEYS, t.QUEUE_TURNS, t.QUEUED_CALLS,
)  # fmt: skip
_OF_LIMITS: tuple[t.Table[Any], ...] = (t.LIMIT_QUEUE, t.LIMIT_POSITIONS, t.LIMIT_FAIR_SHARES, t.LIMIT_HOLDERS)
_by_object, _by_key = _named(lambda key, row: t.service_of_group(key)), _named(lambda key, row: key.decode())
_RULES = {
    Content.DEPLOYMENTS: _Rule(
        t.DEPLOYMENTS,
        _has_field,
        lambda context, key, row: apply_remove(context, c.RemoveDeployment(row.id)),
        (t.FAILURE_RULES,),
    ),
    Content.SCHEDULES: _Rule(
        t.SCHEDULES,
        _named(lambda key, row: row.spec.target.service),
        lambda context, key, row: apply_drop_schedule(context, c.DropSchedule(key, row.service)),
    ),
    Content.INVOCATIONS: _Rule(
        t.INVOCATIONS, _named(lambda key, row: row.target.service), _delete_invocation, _OF_INVOCATIONS
    ),
    Content.RETAINED_PERMITS: _Rule(
        t.RETAINED_PERMITS,
        _named(lambda key, row: next((name for names in row for name in names), "")),
        lambda context, key, row: _forget_threads(context, key[:INVOCATION_ID_BYTES]),
    ),
    Content.GATHERINGS: _Rule(
        t.GATHERINGS, _named(lambda key, row: row.latest.target.service), gatherings.drop, (t.BATCH_ITEMS,)
    ),
    Content.KEYS_WITH_STATE: _Rule(t.STATE, _by_object),
    Content.KEYS_WITH_LISTS: _Rule(
        t.LISTS, _by_object, lambda context, key, row: lists.clear_all(context.storage, key), (t.LIST_ITEMS,)
    ),
    Content.KEYS_WITH_PROMISES: _Rule(t.PROMISES, _by_object),
    Content.EXPIRY_TIMERS: _Rule(
        t.TIMERS,
        _owns_timer,
        _delete_timer,
        (t.PROMISE_TERMS, t.EVENT_CURSORS, t.EARLY_EVENTS, t.TAKEN_EVENTS, t.EVENT_PUBLICATIONS),
    ),
    Content.EXPIRING_VALUES: _Rule(t.EXPIRING, _named(lambda key, row: t.service_of_group(row.group))),
    Content.EVENT_KEYS: _Rule(
        t.EVENT_TOPICS,
        _has_field,
        lambda context, key, row: expiry.drop_events(context, key),
        (t.EVENTS_KEPT, t.EVENT_RUNS, t.EVENT_REPEATS),
    ),
    Content.LIMITS: _Rule(t.LIMITS, _named(lambda key, row: row.name), _delete_limit, _OF_LIMITS),
    Content.STEP_LIMITS: _Rule(t.STEP_DECLARATIONS, _has_field),
    Content.LIMIT_RULES: _Rule(t.LIMIT_RULES, _by_key, dependents=(t.LIMIT_RULE_BOOK,)),
    Content.SERVICE_SETTINGS: _Rule(t.OVERRIDES, _by_key),
    Content.PRODUCER_POSITIONS: _Rule(
        t.DEDUP,
        lambda storage, namespace, key, row: key.endswith(producer_suffix(namespace)),
        _delete_producer,
        (t.PRODUCER_GAPS, t.PRODUCER_MARKS),
    ),
    Content.DOCUMENTS: _Rule(
        t.DOCUMENTS, lambda storage, namespace, key, row: namespace_of_document(key.decode()) == namespace
    ),
}
assert set(_RULES) == set(Content), "each kind of content has a rule"

_BY_THE_JOB = (t.OUTBOX, t.NAMESPACES, t.CLOSED_NAMESPACES, t.JOBS, t.JOB_IDS, t.JOB_PARTS, t.JOB_ITEMS)
_BY_DELIVERY = (t.SHARED_RESULTS,)
"""These rows go within moments. Their recipients may be in another namespace."""
_KEPT = (t.AUDIT, t.AUDIT_INDEX, t.META, t.RUN_COUNTS)
"""The audit log outlives its subjects. RUN_COUNTS has only hashes, and gives a reused key new references."""
_BY_RULES = [table for rule in _RULES.values() for table in (rule.table, *rule.dependents)]
assert {*_BY_RULES, *_BY_THE_JOB, *_BY_DELIVERY, *_KEPT} == set(t.ALL_TABLES), "say how a namespace's rows are deleted"
