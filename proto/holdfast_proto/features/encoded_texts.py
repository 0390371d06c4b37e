"""The form of an error's text that a codec has encoded, and how it is shown to people who lack the codec.

Nodes quote such a text within their own, and shorten it. So an encoded text is a series of small *pieces*, each of
which can be decoded wherever it occurs: ``<encoded ValueError:BASE64>``. The first may name the error's class.
"""

from __future__ import annotations

import re

PIECE_START = "<encoded"
PIECE = re.compile(
    r"<encoded(?: [\w.]{1,200})?:(?:((?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}[A-Za-z0-9+/=]=)?)>|[A-Za-z0-9+/=]*)"
)
"""The group is absent if a node has cut the piece."""
_SQL_TEXT = r"(?:=|LIKE) '(?:[^']|'')*'"
_SERIES = re.compile(rf"({_SQL_TEXT})|<encoded(?: ([\w.]{{1,200}}))?:(?:[A-Za-z0-9+/=]*><encoded:)*[A-Za-z0-9+/=]*>?")
"""The UI has the same pattern in dom.js."""


def without_pieces(text: str) -> str:
    """Replace each encoded text with a remark. One in the condition of an advised command must stay as it is."""

    def remark(found: re.Match[str]) -> str:
        return found[1] or f"{f'{found[2]}: ' if found[2] else ''}(message encoded by a codec)"

    return _SERIES.sub(remark, text) if PIECE_START in text else text
