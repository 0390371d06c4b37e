"""Records that the bytes inside a value were written as base64.

A value without a declared type, such as state or a signal, is written by msgspec, which gives bytes as base64. Its
reader may name a type that only pydantic supports, which takes a string for UTF-8, as HTTP senders rely on. The string
"abcd" could be either, so the writer appends `BASE64_MARK`. That is white space, which all other readers of JSON and
the comparison in a replay ignore. A model inside the value has written its own bytes.
"""

from __future__ import annotations

from gc import get_referents
from typing import Any

import msgspec

from holdfast._values.changes import SCALARS
from holdfast._values.parts import container_of

BASE64_MARK = b" \t \t\t "
"""Stored values end with this, so it must not change."""
BINARY = (bytes, bytearray, memoryview)
_lacks_binary = frozenset(BINARY).isdisjoint


def mark_of(data: bytes) -> bytes:
    """Return what to append to JSON that is made from ``data``, so that its bytes are read in the same way."""
    return BASE64_MARK if data.endswith(BASE64_MARK) else b""


def holds_bytes(value: Any) -> bool:
    """Return whether a value that msgspec has encoded has bytes outside pydantic's models."""
    level = [_as_builtins(value)]
    while level and _lacks_binary(map(type, level)):
        level = get_referents(*level)  # As in `parts.survey`.
    return bool(level)


def has_decoded_text(sent: Any, read: Any) -> bool:
    """Return whether a string in ``sent`` was taken for base64 when ``read`` was read from its JSON.

    A dict that was read as a class does not count. It is that class's JSON form, such as a forwarded request, in which
    base64 is the right way to write bytes.
    """
    pairs: list[tuple[Any, Any]] = [(sent, read)]
    while pairs:
        before, after = pairs.pop()
        kind = before.__class__
        if issubclass(kind, str) and after.__class__ in BINARY and before:
            return True
        containers = container_of(kind), container_of(after.__class__)
        if containers == (dict, dict):
            pairs += zip(before, after, strict=False)
            pairs += ((before[key], after[key]) for key in before.keys() & after.keys())
        elif containers == (list, list):
            pairs += zip(before, after, strict=False)
        elif containers[0] is not dict and kind not in SCALARS:
            parts = _as_builtins(before), _as_builtins(after)
            if container_of(parts[0].__class__) is container_of(parts[1].__class__) is not None:
                pairs.append(parts)
    return False


def _as_builtins(value: Any) -> Any:
    return msgspec.to_builtins(value, builtin_types=BINARY, enc_hook=_items_or_id)


def _items_or_id(value: Any) -> Any:
    container = container_of(value.__class__)
    return id(value) if container is None else container(value)
