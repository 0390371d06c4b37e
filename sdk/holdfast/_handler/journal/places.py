"""Encodes the source line that issues a command, and caches it for the process.

That line explains a later mismatch. It is an extra field of the command (`IssuedAt` in protocol.proto), which other
readers skip.
"""

from __future__ import annotations

import os
import sys
from types import CodeType

from holdfast._handler.diagnostics.location import OWNERS, issuing_frame
from holdfast_proto.protocol_pb2 import IssuedAt

FILE_CHARACTERS_MAX = 60
"""Longest recorded file path. A longer one loses its start, which is the less informative part."""
PLACES_MAX = 10_000
"""Most call sites whose encoded field is cached."""
_places: dict[tuple[int, int], tuple[bytes, CodeType]] = {}  # An entry holds its code, so that the id is not reused.


def issued_at(depth: int) -> bytes:
    """Return the `IssuedAt` field for the command being issued.

    The innermost ``depth`` frames are skipped, which avoids creating a frame object for each.
    """
    frame = sys._getframe(depth)  # pyright: ignore[reportPrivateUsage]
    code = frame.f_code
    if not OWNERS[code.co_filename]:
        found = issuing_frame(frame)
        if found is None:
            return b""
        frame, code = found, found.f_code
    key = (id(code), frame.f_lasti)  # Hashing the code, or finding the line, takes longer in a longer function.
    known = _places.get(key)
    if known is None:
        if len(_places) >= PLACES_MAX:
            _places.clear()
        known = _places[key] = (_place_field(code.co_filename, frame.f_lineno, code.co_name), code)
    return known[0]


def _place_field(file: str, line: int, function: str) -> bytes:
    place = f"{_imported_as(file)}:{line}, in {function}"
    return IssuedAt(place=place.encode(errors="replace").decode()).SerializeToString()


def _imported_as(file: str) -> str:
    """Return the path relative to its ``sys.path`` entry, so that it is the same on every machine."""
    folders = [folder for folder in sys.path if folder and file.startswith(folder + os.sep)]
    return file.removeprefix(max(folders, key=len, default="")).lstrip(os.sep)[-FILE_CHARACTERS_MAX:]
