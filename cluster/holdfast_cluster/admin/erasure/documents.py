"""The record of an erasure, which is a document of partition 0."""

from __future__ import annotations

from itertools import takewhile

import msgspec

from holdfast_cluster.admin.erasure.remains import Marks
from holdfast_partition_processor.model import tables as t
from holdfast_proto.names.namespaces import namespace_of

LEFT_IDS_MAX = 100
"""All records are read in each round of the tracker, so they must be small."""
_PREFIX = "erasures/"


class Erasure(msgspec.Struct, frozen=True, array_like=True):
    id: str
    service: str  # The stored name.
    key_sha256: str
    caller: str
    not_erased_count: int
    deleted: Marks  # Entries up to these may hold the values.
    requested_at_ms: int = 0
    history: int = 0  # The `HISTORY_START` in which the marks are valid.
    scrubbed: Marks = ()  # Set from IN_BACKUP on: snapshots from these entries on are free of the values.
    erased_at_ms: int = 0
    # Only the deleted rows led to some places. The next three let a repetition report those again.
    left_ids: tuple[bytes, ...] = ()  # The invocations among them.
    has_left_others: bool = False  # Whether there are any more.
    left_callers: tuple[bytes, ...] = ()  # The invocations whose calls are among them.

    @property
    def name(self) -> str:
        return f"{_PREFIX}{namespace_of(self.service)}/{self.id}"


def stored_erasures(storage: t.TableReader, namespace: str | None = None) -> list[Erasure]:
    """Return the erasures of one namespace or of all, the oldest first."""
    start = (_PREFIX if namespace is None else f"{_PREFIX}{namespace}/").encode()
    rows = takewhile(lambda row: row[0].startswith(start), storage.scan(t.DOCUMENTS, b"", start))
    erasures = [msgspec.msgpack.decode(content, type=Erasure) for _, content in rows]
    return sorted(erasures, key=lambda each: each.requested_at_ms)
