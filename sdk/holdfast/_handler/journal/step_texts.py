"""Notices that a saga's undo would name something else than its step did.

An undo is not recorded until it runs, so a replay computes its arguments anew::

    recorded   charge("c484")
    replay     charge("pay-c484") is not run again, and refund("pay-c484") would find no payment

The checksum in `step_identity` can't tell that from a harmless change, such as a new field. So a step in a saga also
carries `IssuedAt.texts`, a checksum for each of its *texts*: the strings and UUIDs among its arguments. A text has been
*replaced* if the replayed step has gained it and lost another. That matters only while an undo has the new text too.

Timestamps are left out. Of an argument's fields, only those with a UUID count, because steps may assign to the others.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from collections.abc import Set as AbstractSet
from functools import partial
from itertools import islice
from typing import Any, NamedTuple, cast
from uuid import UUID
from zlib import crc32

from holdfast._handler.journal.step_identity import PARTS_MAX, bound_values, field_values
from holdfast_proto.protocol_pb2 import IssuedAt

CHARACTERS_MAX = 255
"""A longer string is content rather than a reference."""
_CHECKSUM_BYTES = 4
_TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\d([T ][\d:.+Z-]+)?")
_UUID = re.compile(r"[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}")


def checksums_of(function: Callable[..., Any], args: Iterable[Any], kwargs: Mapping[str, Any]) -> set[bytes]:
    """Return the checksums of the texts that a step or an undo gets."""
    texts: list[str] = []
    for value in (*args, *kwargs.values(), *bound_values(function))[:PARTS_MAX]:
        if isinstance(value, str | UUID):
            texts.append(str(value))
        else:
            fields = cast("dict[object, object]", value).values() if type(value) is dict else field_values(value)
            strings = [str(each) for each in islice(fields, PARTS_MAX) if isinstance(each, str | UUID)]
            texts += [each for each in strings if _UUID.search(each, 0, CHARACTERS_MAX)]
    return {
        crc32(text.encode(errors="replace")).to_bytes(_CHECKSUM_BYTES)
        for text in texts[:PARTS_MAX]
        if len(text) <= CHARACTERS_MAX and not _TIMESTAMP.fullmatch(text)
    }


def texts_field(checksums: set[bytes]) -> bytes:
    return IssuedAt(texts=b"".join(sorted(checksums))).SerializeToString()


class ReplayedStep(NamedTuple):
    position: int
    recorded: bytes
    has_undo: bool


class ReplayedTexts:
    """The texts of the steps that one attempt has replayed in sagas."""

    def __init__(self) -> None:
        self._recorded: set[bytes] = set()
        self._replaced: list[tuple[AbstractSet[bytes], ReplayedStep]] = []

    def add(self, step: ReplayedStep, now: AbstractSet[bytes]) -> None:
        field = IssuedAt.FromString(step.recorded).texts
        before = {field[start : start + _CHECKSUM_BYTES] for start in range(0, len(field), _CHECKSUM_BYTES)}
        self._recorded |= before
        if before - now:
            self._replaced.append((now - before, step))

    def find_changed(self, undos: Iterable[tuple[str, partial[Any]]]) -> tuple[str, ReplayedStep] | None:
        """Return the name of an undo that has a replaced text, and the step in which it was replaced."""
        if not self._replaced:
            return None
        names = {
            text: name for name, start in undos for text in checksums_of(start.args[0], start.args[1:], start.keywords)
        }
        for gained, step in self._replaced:
            # A step without an undo, such as a notification, may switch to the reference that another was given.
            if shared := (gained if step.has_undo else gained - self._recorded) & names.keys():
                return names[min(shared)], step
        return None
