"""The row and the command of the audit log, which records the changes that operators request."""

from __future__ import annotations

from enum import IntEnum

import msgspec

from holdfast_proto.names.namespaces import SEPARATOR

RECORD_ID_BYTES = 16
REFUSALS_MAX = 10_000
"""Refusals that are kept of each caller. They have their own limit, so that they can't displace other records."""

CLUSTER = ""
"""The caller in the cluster's own records. No setting lowers the next two limits, so these outlast all others."""
CLUSTER_RETENTION_MS_MIN = 400 * 86_400_000
CLUSTER_RECORDS_MAX = 100_000
"""For each of its operations."""
SETTINGS = b"audit retention", b"audit records max"
"""The keys in META of the settings in the latest `RecordAudit`."""

LAST_RECORD = b"audit last"
"""The key in META of the newest record's number."""

WHOLE_CLUSTER = ""
"""The ``service`` of a record that belongs to no namespace. Releases without namespaces also use it for the default."""


def whole_namespace(namespace: str) -> str:
    """Return the ``service`` of a record that belongs to a namespace, but to no single service."""
    return namespace + SEPARATOR


class AuditOutcome(IntEnum):
    """The numbers are stored, and are those of ``AuditRecord.Outcome`` in admin.proto."""

    DONE = 1
    REFUSED = 2
    UNKNOWN = 3
    """The request timed out, was interrupted or hit a bug, and may have taken effect."""


class AuditRecord(msgspec.Struct, frozen=True, array_like=True):
    id: bytes  # Random bytes, by which a record that is sent again is recognized.
    at_ms: int
    caller: str  # The name of the token.
    node: str  # The node that received the request.
    operation: str
    target: str  # The request's names and numbers, without values.
    outcome: AuditOutcome
    detail: str = ""  # The error's message, or the id of what the operation created.
    service: str = ""
    """The stored name of the service that the request concerns, or else `whole_namespace` or `WHOLE_CLUSTER`."""


class RecordAudit(msgspec.Struct, frozen=True, array_like=True, tag=75):
    """Append records to the audit log, and delete some of those that are too old or too many."""

    records: tuple[AuditRecord, ...]
    retention_ms: int
    records_max: int  # For each caller, not counting refusals.
    request: int = 0
