"""The names that a file can have on this system. A blob's name may come from any client, and from any system."""

from __future__ import annotations

import re
import sys

_SPECIAL_ON_WINDOWS = re.compile(
    r'[<>:"|?*]|[. ]\Z|\A(?=(CON|CONIN\$|CONOUT\$|PRN|AUX|NUL|(COM|LPT)[1-9¹²³]) *(\.|\Z))', re.IGNORECASE
)
"""A colon leads to another drive or into another file, a final dot or space is dropped, and some names are devices."""


def file_name_for(part: str) -> str:
    """Return a part of a blob's name, with an underscore wherever this system would not take it for a plain name."""
    return _SPECIAL_ON_WINDOWS.sub("_", part) if sys.platform == "win32" else part
