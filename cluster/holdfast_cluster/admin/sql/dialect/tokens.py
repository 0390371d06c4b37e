"""Splits a statement into tokens. Comments and white space are dropped."""

from __future__ import annotations

import re

import msgspec

from holdfast_cluster.admin.sql.columns import QueryError

_TOKEN = re.compile(
    r"""(?P<space>[\s\ufeff]+|--[^\r\n]*|/\*(?:(?!/\*).)*?\*/)
      | (?P<blob>[xX]'(?:[0-9a-fA-F]{2})*')
      | (?P<text>'(?:[^']|'')*+')
      | (?P<quoted>"(?:[^"]|"")++"|`[^`]+`)
      | (?P<word>[^\W\d]\w*+(?!'(?<=\b[xXeEbB]')))
      | (?P<number>(?>(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][+-]?[0-9]+)?)(?![\w.]))
      | (?P<symbol>->>|->|::|\|\||<=|>=|<>|!=|==|/(?!\*)|[-+*%=<>(),.;\[\]])""",
    re.VERBOSE | re.DOTALL,
)
_UNFINISHED = {
    "'": "a string without its closing quote",
    '"': "a name that is empty or has no closing quote",
    "/": "a comment that is nested or not closed",
    "~": "regular expressions are not supported; use LIKE or ILIKE",
}


class Token(msgspec.Struct, frozen=True):
    kind: str
    """The name of a group of `_TOKEN`, or "end"."""
    text: str
    """A word in lower case; a string or a quoted name without its quotes."""
    start: int
    end: int


def tokens_of(statement: str) -> list[Token]:
    """Return the tokens, the last of which has the kind "end". Raises QueryError."""
    if "\0" in statement:
        raise QueryError("the statement contains a NUL character")
    tokens: list[Token] = []
    position = 0
    while position < len(statement):
        match = _TOKEN.match(statement, position)
        if match is None:
            raise syntax_error(statement, position, _UNFINISHED.get(statement[position], "this is not supported"))
        kind, text = match.lastgroup or "", match[0]
        if kind in ("text", "quoted"):
            text = text[1:-1].replace(text[0] * 2, text[0])
        if kind != "space":
            tokens.append(Token(kind, text.lower() if kind == "word" else text, position, match.end()))
        position = match.end()
    return [*tokens, Token("end", "", position, position)]


def syntax_error(statement: str, position: int, problem: str) -> QueryError:
    rest = " ".join(statement[position : position + 40].split())
    return QueryError(f"syntax error at {repr(rest) if rest else 'the end of the statement'}: {problem}")
