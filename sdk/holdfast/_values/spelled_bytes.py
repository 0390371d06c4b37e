"""Tells the two forms of bytes in JSON apart: msgspec writes base64, and pydantic the text that they spell.

A field changes its form when a dataclass becomes a model, or the class around it does. Either form may be valid in the
other, so the writer names its spelled fields, and the reader compares the text with the bytes that it has made of it.
"""

from __future__ import annotations

import warnings
from base64 import b64decode
from collections import deque
from collections.abc import Iterator, Mapping, Set
from typing import Any, cast

import msgspec

from holdfast._values.changes import cached_by_class, type_parts
from holdfast._values.classes.declared import classes_in
from holdfast._values.fields import json_members, objects_read
from holdfast._values.nested_bytes import BINARY
from holdfast._values.type_names import title_of
from holdfast_proto.values.declarations import Declaration
from holdfast_proto.values.schemas import binary_fields

_Fields = frozenset[tuple[str, str]]


@cached_by_class
def spelled_fields(serde: Any) -> _Fields:
    """Return the `Declaration.spelled` of what a serde writes."""
    hint = getattr(serde, "type_hint", Any)
    if getattr(serde, "writes_with_pydantic", False):
        return _spelled_by_pydantic(hint)
    return _Fields().union(*map(spelled_in_model, classes_in(hint)))


@cached_by_class
def spelled_in_model(kind: Any) -> _Fields:
    """Return the spelled fields of a model and of the classes in it, and nothing for any other class."""
    return _spelled_by_pydantic(kind) if hasattr(kind, "__pydantic_validator__") else _Fields()


def _spelled_by_pydantic(hint: Any) -> _Fields:
    """Only the schema shows what a field's own serialiser, or a type such as ``Base64Bytes``, makes of it."""
    if not any(part is bytes for kind in classes_in(hint) for part in type_parts(kind, set())):
        return _Fields()
    import pydantic  # It is optional, but installed if such a type exists.

    try:
        with warnings.catch_warnings():  # Nobody has asked for this schema.
            warnings.filterwarnings("ignore", module=r"pydantic\.json_schema")
            return _Fields(binary_fields(pydantic.TypeAdapter(hint).json_schema(mode="serialization")))
    except (pydantic.PydanticUserError, ValueError):  # A type without a schema can still be written.
        return _Fields()


def has_same_forms(written: Declaration, spelled: Set[tuple[str, str]]) -> bool:
    """Return whether a reader with these spelled fields surely expects all bytes in the form that they have."""
    in_base64 = {name for _, name in written.with_bytes - written.spelled}
    return written.spelled <= spelled and not any(name in in_base64 for _, name in spelled)


def misread_bytes(written: Declaration, spelled: Set[tuple[str, str]], content: bytes, value: Any) -> str | None:
    """Describe a field of ``value`` whose bytes were read in another form than they have in ``content``.

    ``spelled`` has the reader's spelled fields."""
    if has_same_forms(written, spelled):
        return None
    try:
        objects = objects_read(msgspec.json.decode(content), value)
    except (msgspec.DecodeError, RecursionError):
        return None  # Its serde has another format.
    forms = dict.fromkeys(written.with_bytes, False) | dict.fromkeys(written.spelled, True)
    for record, sent in objects:
        for name, member in json_members(record):
            is_spelled = _was_spelled(forms, title_of(record.__class__), name)
            pairs = _texts_with_bytes(sent.get(name), member)
            if is_spelled is not None and any(_is_misread(*pair, is_spelled=is_spelled) for pair in pairs):
                was, now = ("text", "base64") if is_spelled else ("base64", "text")
                return f"the field `{name[:80]}` has its bytes as {was}, which this version would read as {now}"
    return None


def _was_spelled(forms: Mapping[tuple[str, str], bool], title: str, name: str) -> bool | None:
    """Return None if that is unknown. The class may have been renamed too."""
    of_namesakes = {is_spelled for (_, field), is_spelled in forms.items() if field == name}
    return forms.get((title, name), of_namesakes.pop() if len(of_namesakes) == 1 else None)


def _texts_with_bytes(sent: Any, read: Any) -> Iterator[tuple[str, bytes]]:
    """Yield each text in a field's JSON that was read as bytes, with those."""
    if sent.__class__ is str and sent and isinstance(read, BINARY):
        yield sent, bytes(cast("bytes", read))
    elif sent.__class__ is list and isinstance(read, set | frozenset):
        item = next(iter(cast("set[Any]", read)), None)  # All items are read in one form.
        yield from (pair for each in sent for pair in _texts_with_bytes(each, item))
    elif sent.__class__ is list and isinstance(read, list | tuple | deque):
        for pair in zip(sent, cast("Any", read), strict=False):
            yield from _texts_with_bytes(*pair)
    elif sent.__class__ is dict and isinstance(read, Mapping):
        for name, member in json_members(read):
            yield from _texts_with_bytes(sent.get(name), member)


def _is_misread(text: str, read: bytes, *, is_spelled: bool) -> bool:
    """Any other bytes are the work of a validator, which may have converted them on purpose."""
    if not is_spelled:
        return read == text.encode()
    try:
        return read in (b64decode(text), b64decode(text, altchars=b"-_"))
    except ValueError:  # It is no base64, so it was not read as that.
        return False
