"""Keeps a caller from reading a result's text as bytes, or its bytes as text, after a release has changed its type.

Neither shows what it is: a file may spell a JSON string, and most short words are valid base64. So a call declares the
*form* in which it will read the result, and only a result in another form gets a remark. Raw bytes can't have one, but
a reader of JSON refuses them unless they are the JSON of its type.
"""

from __future__ import annotations

import re
from types import NoneType
from typing import Annotated, Any, get_args, get_origin

import msgspec

from holdfast._values.changes import cached_by_class
from holdfast._values.mode import MODE
from holdfast._values.notes import Remarks, trailer_with
from holdfast.serde import BytesSerde
from holdfast_proto.values.declarations import RESULT_AS_BASE64, RESULT_AS_BYTES, RESULT_AS_TEXT
from holdfast_proto.values.notes import NOTE_ENDINGS

_NAMES = {RESULT_AS_TEXT: "text", RESULT_AS_BYTES: "raw bytes", RESULT_AS_BASE64: "bytes in JSON"}
_FORMS = re.compile("|".join(sorted(_NAMES, key=len, reverse=True)))
_TRAILERS = {form: trailer_with(Remarks(declaration=form)) for form in (RESULT_AS_TEXT, RESULT_AS_BASE64)}


def form_of_result(serde: Any) -> str:
    """Return the part of a declaration that names the form, or nothing unless the type has only text or only bytes."""
    if serde.__class__ is BytesSerde:
        return RESULT_AS_BYTES
    return _form_in_json(serde) if hasattr(serde, "reads_models") else ""


@cached_by_class
def _form_in_json(serde: Any) -> str:
    leaves = [each for each in _leaves(serde.type_hint) if each is not NoneType and each is not Ellipsis]
    if leaves and all(each is str for each in leaves):
        return RESULT_AS_TEXT
    return RESULT_AS_BASE64 if leaves and all(each is bytes or each is bytearray for each in leaves) else ""


def _leaves(hint: Any) -> list[Any]:
    origin, arguments = get_origin(hint), get_args(hint)
    parts = arguments[:1] if origin is Annotated else arguments[1:] if origin is dict else arguments
    return [leaf for part in parts for leaf in _leaves(part)] or [hint]


def with_form(serde: Any, content: bytes, declaration: str) -> bytes:
    """Return a result, with a remark if the sender of ``declaration`` would read it in another form."""
    own = form_of_result(serde)
    is_expected = own not in _TRAILERS or {own}.issuperset(_FORMS.findall(declaration))
    return content if is_expected or content.endswith(NOTE_ENDINGS) else content + _TRAILERS[own]


def other_form(serde: Any, content: bytes, declaration: str) -> str | None:
    """Describe how ``serde`` would misread a result. ``declaration`` is that of a call that other code has made."""
    if not ((own := form_of_result(serde)) and MODE.get().uses_notes):
        return None
    remarked = (form for form, trailer in _TRAILERS.items() if content.endswith(trailer))
    written = next(remarked, None) or next(iter(_FORMS.findall(declaration)), own)
    if written == own or not (_is_string(content) if RESULT_AS_BYTES in (written, own) else b'"' in content):
        return None
    return f"it is {_NAMES[written]}, which this version would read as {_NAMES[own]}"


def _is_string(content: bytes) -> bool:
    try:
        return content.startswith(b'"') and msgspec.json.decode(content).__class__ is str
    except (msgspec.DecodeError, UnicodeDecodeError):
        return False
