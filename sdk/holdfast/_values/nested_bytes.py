"""Records that the bytes inside a value were written as base64.

A value without a declared type, such as state or a signal, is written by msgspec, which gives bytes as base64. Its
reader may name a type that only pydantic supports, which takes a string for UTF-8, as HTTP senders rely on. The string
"abcd" could be either, so the writer appends `BASE64_MARK`. That is white space, which all other readers of JSON and
the comparison in a replay ignore. A model inside the value has written its own bytes.
"""

from __future__ import annotations

from collections.abc import Iterable
from gc import get_referents
from typing import Any

import msgspec

from holdfast._values.changes import SCALARS, field_names
from holdfast._values.parts import container_of
from holdfast_proto.values.notes import BASE64_MARK

BINARY = (bytes, bytearray, memoryview)
_lacks_binary = frozenset(BINARY).isdisjoint
_WITHOUT_TEXT = (SCALARS - {str}).union(BINARY)


def mark_of(data: bytes) -> bytes:
    """Return what to append to a member of ``data``, so that its bytes are read in the same way."""
    return BASE64_MARK if data.endswith(BASE64_MARK) else b""


def with_mark(data: bytes, value: Any) -> bytes:
    """Return ``data``, which msgspec has encoded from ``value``, with the mark if it needs one."""
    return data if mark_of(data) or not holds_bytes(value) else data + BASE64_MARK


def holds_bytes(value: Any) -> bool:
    """Return whether a value that msgspec has encoded has bytes outside pydantic's models."""
    level = [msgspec.to_builtins(value, builtin_types=BINARY, enc_hook=_items_or_id)]
    while level and _lacks_binary(map(type, level)):
        level = get_referents(*level)  # As in `parts.survey`.
    return bool(level)


def has_decoded_text(sent: Any, read: Any) -> bool:
    """Return whether a string in ``sent`` was taken for base64 when ``read`` was read from its JSON.

    A dict or a list that was read as a class does not count. It is that class's JSON form, such as a forwarded request,
    in which base64 is the right way to write bytes.
    """
    pairs, seen = [(sent, read)], set[int]()
    while pairs:
        before, after = pairs.pop()
        if isinstance(before, str):
            if before and after.__class__ in BINARY:
                return True
        elif id(after) not in seen:  # A field that is not written may point back.
            seen.add(id(after))
            pairs += (pair for pair in _paired_parts(before, after) if pair[0].__class__ not in _WITHOUT_TEXT)
    return False


def _paired_parts(sent: Any, read: Any) -> Iterable[tuple[Any, Any]]:
    """Return each item or field of ``sent`` with what it was read as, unless ``sent`` is the JSON form of a class."""
    kinds: tuple[Any, Any] = sent.__class__, read.__class__
    if hasattr(kinds[1], "__pydantic_fields__"):  # A model takes text for UTF-8.
        return ()
    if (names := field_names(kinds[1])) or hasattr(kinds[1], "_fields"):
        if not issubclass(kinds[0], kinds[1]):
            return ()
        if names:
            return ((getattr(sent, name, None), getattr(read, name, None)) for name in names)
    if container_of(kinds[0]) is container_of(kinds[1]) is dict:
        return (*zip(sent, read, strict=False), *((sent[key], read[key]) for key in sent.keys() & read.keys()))
    if all(container_of(kind) is list or issubclass(kind, set | frozenset) for kind in kinds):
        return zip(sent, read, strict=False)
    return ()


def _items_or_id(value: Any) -> Any:
    container = container_of(value.__class__)
    return id(value) if container is None else container(value)
