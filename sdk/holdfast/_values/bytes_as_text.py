"""Notices that a reader has got the base64 of a value's bytes as its text.

`nested_bytes` marks a value that has bytes, but not where they are. So this is certain only if the reader's type can
take nothing but text for them, and has dropped nothing that they could be.
"""

from __future__ import annotations

import re
from collections import Counter, deque
from collections.abc import Iterator, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from types import NoneType, UnionType
from typing import Any, Literal, Union, cast, get_args, get_origin
from uuid import UUID

import msgspec

from holdfast._values.changes import cached_by_class, member_hints, runs_own_code
from holdfast._values.fields import json_of
from holdfast._values.nested_bytes import mark_of

_BASE64 = re.compile(r"(?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?")
_LEAVES = (str, int, float, bool, NoneType, date, datetime, time, timedelta, Decimal, UUID)
_GENERICS = (list, tuple, dict, set, frozenset, deque, Sequence, Mapping, Union, UnionType)


def has_read_bytes_as_text(serde: Any, data: bytes, value: Any) -> bool:
    """Return whether ``value``, which a typed serde has read from ``data``, has base64 where its writer had bytes."""
    if not (mark_of(data) and _takes_only_text(serde)):
        return False
    try:
        stored, read = (Counter(_base64_in(msgspec.json.decode(each))) for each in (data, json_of(value)))
    except (msgspec.DecodeError, RecursionError):
        return False  # The serde reads more than strict JSON.
    return bool(stored) and "" not in stored and stored <= read  # Empty bytes are rightly read as empty text.


def _base64_in(data: Any) -> Iterator[str]:
    parts = [data]
    for part in parts:  # The list grows.
        if part.__class__ is dict:
            parts += (*part, *part.values())
        elif part.__class__ is list:
            parts += part
        elif part.__class__ is str and _BASE64.fullmatch(part):
            yield part


@cached_by_class
def _takes_only_text(serde: Any) -> bool:
    return _is_without_bytes(serde.type_hint, set())


def _is_without_bytes(hint: Any, seen: set[type]) -> bool:
    """Under `Any`, base64 is what a reader is promised, and a validator or an annotation may decode it."""
    if (origin := get_origin(hint)) is not None:
        parts = get_args(hint) if origin in _GENERICS else ()
        return origin is Literal or (bool(parts) and all(_is_without_bytes(each, seen) for each in parts))
    if not isinstance(hint, type):
        return hint is None or hint is ...
    if hint in _LEAVES or hint in seen or issubclass(hint, Enum):
        return True
    seen.add(kind := cast("Any", hint))
    is_open = runs_own_code(kind) or getattr(kind, "model_config", {}).get("extra") == "allow"
    members = () if is_open else member_hints(kind)
    return bool(members) and all(_is_without_bytes(each, seen) for each in members)
