"""Finds the handles of blobs in a payload, for `holdfast invocations describe` and the web UI.

Both pass the bytes of a response that has been redacted, so a token sees no name that it could not read there.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Annotated

import msgspec

from holdfast_proto.notation.quantity import format_rounded_size
from holdfast_proto.notation.text import escaped

SHOWN_MAX = 10
"""For one payload, so that a step that returns hundreds of blobs does not hide the rest of its journal."""
_MEMBER = rb'\s*+"(?:name|size|sha256)"\s*+:\s*+(?:"(?:[^"\\]|\\.){1,5400}+"|[0-9]{1,19}+|null)\s*+'
_CANDIDATE = re.compile(rb"\{%b,%b,%b\}" % (_MEMBER, _MEMBER, _MEMBER))
"""JSON, the ``classes:`` format and batches all write a handle as such an object, at any depth."""


class _Handle(msgspec.Struct, frozen=True):
    name: str
    size: int | None
    sha256: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-fA-F]{64}\Z")] | None


def describe_blobs(data: bytes) -> list[str]:
    """Return a printable line for each blob in a value or in a journal entry, such as "uploads/7.wav (1.5 MiB)".

    Only an object with exactly the fields of a `Blob` counts. One that has just a name could be anything.
    """
    handles: dict[_Handle, None] = {}
    for candidate in _CANDIDATE.finditer(data if b'"sha256"' in data else b""):
        with suppress(msgspec.DecodeError, UnicodeError):  # It is the user's own object.
            handles[msgspec.json.decode(candidate[0], type=_Handle)] = None
        if len(handles) > SHOWN_MAX:
            return [*map(_describe, list(handles)[:SHOWN_MAX]), "and more"]
    return list(map(_describe, handles))


def _describe(handle: _Handle) -> str:
    return f"{escaped(handle.name)} ({'size unknown' if handle.size is None else format_rounded_size(handle.size)})"
