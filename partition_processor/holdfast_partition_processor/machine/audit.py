"""Applies the command of the audit log: appends records, and deletes those that are too old or too many.

Records are numbered in the order of their arrival. AUDIT_INDEX has a group with the ids of all records, so that one
that is sent again is ignored, and groups of numbers, whose names are also the keys in META of their sizes:

* a *kind* has the refusals, the cluster's own records, or the others. It is read to expire them;
* a *share* has the records of one kind and caller. Each has its own limit, so no caller displaces another's records.

Before AUDIT_SHARES_FORMAT there were no shares, and the limits applied to the kinds.
"""

from __future__ import annotations

from collections import Counter
from hashlib import blake2b

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome
from holdfast_partition_processor.model.cluster.release import AUDIT_SHARES_FORMAT
from holdfast_partition_processor.model.operations.audit import (
    CLUSTER,
    CLUSTER_RECORDS_MAX,
    CLUSTER_RETENTION_MS_MIN,
    LAST_RECORD,
    RECORD_ID_BYTES,
    REFUSALS_MAX,
    SETTINGS,
    AuditOutcome,
    AuditRecord,
    RecordAudit,
    whole_namespace,
)
from holdfast_proto.names.namespaces import namespace_of

DELETED_RECORDS_MAX = 100
"""Records of each kind that one command deletes in addition to as many as it adds, so that it does not delay calls."""
PRUNED, SETTINGS_CHANGED = "AuditRecordsPruned", "AuditSettingsChanged"

_IDS = b"audit ids"
_REFUSALS, _CHANGES, _OF_CLUSTER = b"audit refusals", b"audit changes", b"audit cluster"
_DAY_MS = 86_400_000


def apply_record_audit(context: ApplyContext, command: RecordAudit) -> None:
    """Reply IN_PROGRESS if more records may be due for deletion, and otherwise DONE."""
    budget = len(command.records) + DELETED_RECORDS_MAX
    apply = _apply if context.format >= AUDIT_SHARES_FORMAT else _apply_without_shares
    context.reply(command.request, Outcome.IN_PROGRESS if apply(context, command, budget) else Outcome.DONE)


def is_due(storage: t.TableReader, now_ms: int, retention_ms: int) -> bool:
    """Return whether a command without records would delete some."""
    return any(
        _stored(storage, key).at_ms < now_ms - kept_ms
        for kind, kept_ms in _retentions(retention_ms).items()
        for key, _ in storage.scan(t.AUDIT_INDEX, kind, limit=1)
    )


def record_event(storage: t.Storage, now_ms: int, operation: str, target: str, detail: str = "") -> None:
    """Append a record of the cluster itself. Offline tools call this too."""
    last = storage.get(t.META, b"", LAST_RECORD)
    id = _hash(operation, now_ms, last)
    _append(
        storage,
        AuditRecord(
            id,
            at_ms=now_ms,
            caller=CLUSTER,
            node="",
            operation=operation,
            target=target,
            outcome=AuditOutcome.DONE,
            detail=detail,
        ),
    )


def _apply(context: ApplyContext, command: RecordAudit, budget: int) -> bool:
    storage, has_more = context.storage, False
    _note_settings(context, command)
    for record in command.records:
        if _is_new(storage, record):
            _append(storage, record)
    limits = {_CHANGES: command.records_max, _REFUSALS: REFUSALS_MAX, _OF_CLUSTER: CLUSTER_RECORDS_MAX}
    for share, record in {_share_of(each): each for each in command.records}.items():
        kept_max = limits[_kind_of(record)]
        deleted = _delete_oldest(storage, share, budget, kept_max=kept_max)
        _note_pruning(context, deleted, f"caller={record.caller!r} records_max={kept_max}")
    for kind, kept_ms in _retentions(command.retention_ms).items():
        deleted = _delete_oldest(storage, kind, budget, before_ms=context.now_ms - kept_ms)
        _note_pruning(context, [each for each in deleted if each.operation != PRUNED], f"retention_ms={kept_ms}")
        has_more |= len(deleted) == budget
    return has_more


def _apply_without_shares(context: ApplyContext, command: RecordAudit, budget: int) -> bool:
    storage, before_ms = context.storage, context.now_ms - command.retention_ms
    for record in command.records:
        if _is_new(storage, record):
            _append(storage, record, (_REFUSALS if record.outcome is AuditOutcome.REFUSED else _CHANGES,))
    return budget in [
        len(_delete_oldest(storage, kind, budget, kept_max=kept_max, before_ms=before_ms))
        for kind, kept_max in ((_CHANGES, command.records_max), (_REFUSALS, REFUSALS_MAX))
    ]


def _note_settings(context: ApplyContext, command: RecordAudit) -> None:
    storage, settings = context.storage, (command.retention_ms, command.records_max)
    before = tuple(storage.get(t.META, b"", name) for name in SETTINGS)
    if before == settings:
        return
    for name, value in zip(SETTINGS, settings, strict=True):
        storage.put(t.META, b"", name, value)
    if None not in before:
        describe = "retention_ms={} records_max={}".format
        record_event(storage, context.now_ms, SETTINGS_CHANGED, describe(*settings), f"was {describe(*before)}")


def _note_pruning(context: ApplyContext, deleted: list[AuditRecord], cause: str) -> None:
    """Count deleted records in one record for each day, cause and namespace. Its id's row has its key and the count."""
    storage = context.storage
    owners = Counter(each.service and whole_namespace(namespace_of(each.service)) for each in deleted)
    for owner, added in owners.items():
        id = _hash(PRUNED, context.now_ms // _DAY_MS, owner, cause)
        noted = storage.get(t.AUDIT_INDEX, _IDS, id)
        if not noted:
            first = AuditRecord(
                id,
                at_ms=context.now_ms,
                caller=CLUSTER,
                node="",
                operation=PRUNED,
                target=cause,
                outcome=AuditOutcome.DONE,
            )
            noted = _append(storage, replace(first, service=owner))
        key, count = noted[:8], int.from_bytes(noted[8:]) + added
        storage.put(t.AUDIT, b"", key, replace(_stored(storage, key), detail=f"count={count}"))
        storage.put(t.AUDIT_INDEX, _IDS, id, key + count.to_bytes(8))


def _retentions(retention_ms: int) -> dict[bytes, int]:
    return {_CHANGES: retention_ms, _REFUSALS: retention_ms, _OF_CLUSTER: max(retention_ms, CLUSTER_RETENTION_MS_MIN)}


def _kind_of(record: AuditRecord) -> bytes:
    if record.caller == CLUSTER:
        return _OF_CLUSTER
    return _REFUSALS if record.outcome is AuditOutcome.REFUSED else _CHANGES


def _share_of(record: AuditRecord) -> bytes:
    return b"%b of %b" % (_kind_of(record), _hash(record.caller or record.operation)[:8].hex().encode())


def _hash(*parts: object) -> bytes:
    return blake2b(ascii(parts).encode(), digest_size=RECORD_ID_BYTES).digest()


def _is_new(storage: t.TableReader, record: AuditRecord) -> bool:
    return len(record.id) == RECORD_ID_BYTES and storage.get(t.AUDIT_INDEX, _IDS, record.id) is None


def _stored(storage: t.TableReader, key: bytes) -> AuditRecord:
    record = storage.get(t.AUDIT, b"", key)
    assert record is not None, "the index names only stored records"
    return record


def _add(storage: t.Storage, counter: bytes, amount: int) -> int:
    total = (storage.get(t.META, b"", counter) or 0) + amount
    storage.put(t.META, b"", counter, total)
    return total


def _append(storage: t.Storage, record: AuditRecord, groups: tuple[bytes, ...] = ()) -> bytes:
    """Store a record, by default in its kind and its share, and return its key."""
    key = _add(storage, LAST_RECORD, 1).to_bytes(8)
    storage.put(t.AUDIT, b"", key, record)
    storage.put(t.AUDIT_INDEX, _IDS, record.id, b"")
    for group in groups or (_kind_of(record), _share_of(record)):
        storage.put(t.AUDIT_INDEX, group, key, b"")
        _add(storage, group, 1)
    return key


def _delete_oldest(
    storage: t.Storage, group: bytes, budget: int, *, kept_max: int | None = None, before_ms: int | None = None
) -> list[AuditRecord]:
    """Delete up to ``budget`` records of a kind or a share that are too many or too old, and return them."""
    excess = 0 if kept_max is None else (storage.get(t.META, b"", group) or 0) - kept_max
    deleted: list[AuditRecord] = []
    for key, _ in list(storage.scan(t.AUDIT_INDEX, group, limit=budget)):
        record = _stored(storage, key)
        if len(deleted) >= excess and (before_ms is None or record.at_ms >= before_ms):
            break
        storage.delete(t.AUDIT, b"", key)
        storage.delete(t.AUDIT_INDEX, _IDS, record.id)
        for each in (group, _kind_of(record), _share_of(record)):
            if storage.get(t.AUDIT_INDEX, each, key) is not None:
                storage.delete(t.AUDIT_INDEX, each, key)
                _add(storage, each, -1)
        deleted.append(record)
    return deleted
