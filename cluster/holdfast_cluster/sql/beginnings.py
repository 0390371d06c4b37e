"""A million invocations by what they are alike in: most rows begin like others, and each beginning is decoded once.

::

    a value of INVOCATIONS   | checksum 4 | array 3 | id 26 | target | status 1 | created, modified, …
                                                            └── compared ──┘

MessagePack says how long each part is, so rows with the same bytes there have the same target and status. What is
damaged looks like none that was seen before, so it is decoded, and its checksum is looked at. The target of an object's
call has the key in it: those are all decoded.
"""

from __future__ import annotations

from collections import Counter
from functools import cache
from operator import attrgetter
from typing import Any

import msgspec

from holdfast_partition_processor.model.command import Target
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.tables.count_cache import KindCounts
from holdfast_partition_processor.tables.row_format import CHECKSUM_BYTES

_BEGIN = CHECKSUM_BYTES + 3 + 26
_ENDS_MAX = 8
"""So many lengths are tried."""
_MADE_OF = {
    "partition": (),
    "status": (),
    "target": ("target",),
    "target_service_key": ("target",),
    "target_service_name": ("target.service",),
    "target_handler_name": ("target.handler",),
    "target_service_ty": ("target.type",),
    **dict.fromkeys(("completion_result", "completion_failure"), ("failure",)),
    "invoked_by": ("by",),
    "pinned_deployment_id": ("deployment",),
    "attempt": ("attempt",),
    "retry_count": ("retry_count",),
}
"""Columns that say the same of invocations with the same status and the same in these fields. Not of those that run:
their status depends on what their attempt does."""
_BRIEF = frozenset(name for name in _MADE_OF if name.startswith("target")) | {
    "status", "partition", "id", "partition_key", "created_at", "modified_at",
}  # fmt: skip


class Brief(msgspec.Struct, array_like=True, gc=False):
    """The first fields of an `Invocation`: enough to count and sort a million of them in a third of the time."""

    id: bytes
    target: Target
    status: Status
    created_ms: int
    modified_ms: int


def enough_for(columns: frozenset[str]) -> type[Brief | Invocation]:
    """What has to be read of a row."""
    return Brief if columns <= _BRIEF else Invocation


@cache
def narrow(fields: frozenset[str]) -> Any:
    """The beginning of an `Invocation`, in which only these fields are decoded."""
    known = msgspec.structs.fields(Invocation)
    last = max(place for place, field in enumerate(known) if field.name in fields)
    named = [
        (field.name, field.type if field.name in fields or field.type is int else msgspec.Raw, field.default)
        for field in known[: last + 1]
    ]
    return msgspec.defstruct(
        "Narrow",
        [(name, type) if default is msgspec.NODEFAULT else (name, type, default) for name, type, default in named],
        array_like=True,
        gc=False,
    )


class Alike:
    """Implements `Kinds` for some columns of INVOCATIONS, all of them in `_MADE_OF`."""

    def __init__(self, columns: frozenset[str]) -> None:
        fields = {field for column in columns for field in _MADE_OF[column]}
        self.question = frozenset(fields)
        self._read = frozenset(field.partition(".")[0] for field in fields)
        self.type = narrow(self._read | {"id", "status"})
        self._decode = msgspec.msgpack.Decoder(self.type).decode
        self._same = attrgetter("status", *{"status", *fields})
        self._known: dict[int, dict[bytes, Any]] = {}
        """By the place where they end."""

    @classmethod
    def of(cls, columns: frozenset[str]) -> Alike | None:
        """None: they differ from row to row."""
        return cls(columns) if columns <= _MADE_OF.keys() else None

    def recognise(self, stored: list[tuple[bytes, bytes]]) -> tuple[KindCounts, list[tuple[bytes, bytes]]]:
        found: KindCounts = []
        for end, known in self._known.items():
            heads = Counter([value[_BEGIN:end] for _, value in stored])
            here = heads.keys() & known.keys()
            found += [(known[head], heads[head]) for head in here]
            if len(here) == len(heads):
                return found, []
            if here:
                stored = [pair for pair in stored if pair[1][_BEGIN:end] not in here]
        return found, stored

    def learn(self, rows: list[Any]) -> None:
        """From the first and the last one: there will be more."""
        for row in (rows[0], rows[-1]) if self._read <= {"target"} else ():
            target = msgspec.msgpack.encode(row.target)
            if row.status is not Status.INVOKED and not msgspec.msgpack.decode(target, type=Target).key:
                end = _BEGIN + len(target) + 1
                if end in self._known or len(self._known) < _ENDS_MAX:
                    self._known.setdefault(end, {})[target + bytes((row.status,))] = self.examples([0], [row])[0]

    def count(self, rows: list[Any]) -> KindCounts:
        keys = self.keys(rows)
        examples = self.examples(keys, rows)
        return [(examples[key], count) for key, count in Counter(keys).items()]

    def examples(self, keys: list[Any], rows: list[Any]) -> dict[Any, Any]:
        """One row for each key, to be kept: as it was read it would hold on to the bytes of all of them."""
        found = dict(zip(keys, rows, strict=True))
        return {key: self._decode(msgspec.msgpack.encode(row)) for key, row in found.items()}

    def keys(self, rows: list[Any]) -> list[Any]:
        """Those with the same key say the same in these columns. All of it runs in C, for each of a million rows."""
        found = list(map(self._same, rows))
        if any(key[0] is Status.INVOKED for key in set(found)):
            return [row.id if row.status is Status.INVOKED else key for row, key in zip(rows, found, strict=True)]
        return found
