"""The checksums of a step's *texts*: the strings and UUIDs among its arguments.

The command of a step in a saga carries them in `IssuedAt.texts`. Unlike the step's mark, they show which argument has
changed, so that a saga can look for it among the arguments of its undos.

Timestamps are left out. Of an argument's fields, only those with a UUID count, because steps may assign to the others.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from operator import itemgetter
from typing import Any
from uuid import UUID
from zlib import crc32

from holdfast._handler.sameness.marks import PARTS_MAX
from holdfast._handler.sameness.walk import bound_values, members_of, recorded_shape_of
from holdfast._values.placeholder import Placeholder
from holdfast_proto.protocol_pb2 import IssuedAt

CHARACTERS_MAX = 255
"""A longer string is content rather than a reference."""
_CHECKSUM_BYTES = 4
_VALUE_OF_PAIR = itemgetter(1)
_TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\d([T ][\d:.+Z-]+)?")
UUID_PATTERN = re.compile(r"[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}")


def checksums_of(function: Callable[..., Any], args: Iterable[Any], kwargs: Mapping[str, Any]) -> dict[bytes, str]:
    """Return the texts that a step or an undo gets, by their checksums."""
    texts: list[str] = []
    for value in (*args, *kwargs.values(), *bound_values(function))[:PARTS_MAX]:
        if type(value) is not Placeholder and isinstance(value, str | UUID):
            texts.append(str(value))
        elif (shape := recorded_shape_of(type(value))) in ("mapping", "model"):
            members = members_of(value, shape)
            fields = map(_VALUE_OF_PAIR, members) if shape == "mapping" else members
            strings = [
                str(each)
                for each in islice(fields, PARTS_MAX)
                if type(each) is not Placeholder and isinstance(each, str | UUID)
            ]
            texts += [each for each in strings if UUID_PATTERN.search(each, 0, CHARACTERS_MAX)]
    return {
        crc32(text.encode(errors="replace")).to_bytes(_CHECKSUM_BYTES): text
        for text in texts[:PARTS_MAX]
        if len(text) <= CHARACTERS_MAX and not _TIMESTAMP.fullmatch(text)
    }


def texts_field(checksums: Iterable[bytes]) -> bytes:
    return IssuedAt(texts=b"".join(sorted(checksums))).SerializeToString()


def recorded_checksums(command: bytes) -> set[bytes]:
    field = IssuedAt.FromString(command).texts
    return {field[start : start + _CHECKSUM_BYTES] for start in range(0, len(field), _CHECKSUM_BYTES)}
