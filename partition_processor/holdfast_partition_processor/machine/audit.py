"""Applies the command of the audit log: appends records, and deletes those that are too old or too many.

Records are numbered in the order of their arrival. AUDIT_INDEX has three groups: the ids of all records, so that one
that is sent again is ignored, and the numbers of the refusals and of the other records, so that each kind has its own
limit.
"""

from __future__ import annotations

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome
from holdfast_partition_processor.model.audit import (
    LAST_RECORD,
    RECORD_ID_BYTES,
    REFUSALS_MAX,
    AuditOutcome,
    AuditRecord,
    RecordAudit,
)

DELETED_RECORDS_MAX = 100
"""Records of each kind that one command deletes in addition to as many as it adds, so that it does not delay calls."""

_IDS, _REFUSALS, _CHANGES = b"audit ids", b"audit refusals", b"audit changes"
"""The groups of AUDIT_INDEX. The last two are also the keys in META of their sizes."""


def apply_record_audit(context: ApplyContext, command: RecordAudit) -> None:
    """Reply APPENDED if more records may be due for deletion, and otherwise DONE."""
    storage = context.storage
    for record in command.records:
        if len(record.id) == RECORD_ID_BYTES and storage.get(t.AUDIT_INDEX, _IDS, record.id) is None:
            key = context.next_number(LAST_RECORD).to_bytes(8, "big")
            storage.put(t.AUDIT, b"", key, record)
            storage.put(t.AUDIT_INDEX, _IDS, record.id, b"")
            storage.put(t.AUDIT_INDEX, _kind_of(record), key, b"")
            context.next_number(_kind_of(record))
    budget, before_ms = len(command.records) + DELETED_RECORDS_MAX, context.now_ms - command.retention_ms
    deleted = [
        _delete_oldest(storage, kind, kept_max, before_ms, budget)
        for kind, kept_max in ((_CHANGES, command.records_max), (_REFUSALS, REFUSALS_MAX))
    ]
    context.reply(command.request, Outcome.APPENDED if budget in deleted else Outcome.DONE)


def _kind_of(record: AuditRecord) -> bytes:
    return _REFUSALS if record.outcome is AuditOutcome.REFUSED else _CHANGES


def _delete_oldest(storage: t.Storage, kind: bytes, kept_max: int, before_ms: int, budget: int) -> int:
    """Delete up to ``budget`` records of one kind that are too old or too many, and return their number."""
    count, deleted = storage.get(t.META, b"", kind) or 0, 0
    for key, _ in list(storage.scan(t.AUDIT_INDEX, kind, b"", budget)):
        record = storage.get(t.AUDIT, b"", key)
        assert record is not None, "the index names only stored records"
        if count - deleted <= kept_max and record.at_ms >= before_ms:
            break
        storage.delete(t.AUDIT, b"", key)
        storage.delete(t.AUDIT_INDEX, _IDS, record.id)
        storage.delete(t.AUDIT_INDEX, kind, key)
        deleted += 1
    if deleted:
        storage.put(t.META, b"", kind, count - deleted)
    return deleted
