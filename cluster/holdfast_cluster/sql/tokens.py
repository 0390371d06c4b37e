"""A statement as a list of tokens, whose texts `dialect` and `times` change in place."""

from __future__ import annotations

import re

import msgspec

_TOKEN = re.compile(
    r"""(?P<space>\s+|--[^\n]*|/\*.*?\*/)
      | (?P<text>'(?:[^']|'')*')
      | (?P<name>"(?:[^"]|"")*"|`[^`]*`|\[[^\]]*\]|[^\W\d]\w*)
      | (?P<number>\d+(?:\.\d*)?(?:[eE][+-]?\d+)?)
      | (?P<other>.)""",
    re.VERBOSE | re.DOTALL,
)
QUOTES = '"`[]'
ARITHMETIC = ("+", "-", "*", "/", "%")


class Token(msgspec.Struct):
    kind: str
    text: str

    @property
    def word(self) -> str:
        return self.text.lower() if self.kind == "name" else self.text

    @property
    def is_literal(self) -> bool:
        return self.kind in ("text", "number")


def tokens_of(statement: str) -> list[Token]:
    return [Token(match.lastgroup or "other", match[0]) for match in _TOKEN.finditer(statement)]
