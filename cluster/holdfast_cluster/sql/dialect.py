"""What users of Restate write that SQLite says otherwise. Only words change; texts and comments stay as they are.

=====================================  ==============================================
written                                for SQLite
=====================================  ==============================================
``index`` (a column of sys_journal)    ``"index"``
``FROM (SELECT … FROM t x) WHERE x.c``   the subquery is called x
``a ILIKE b``                          ``a MATCH b``, a function of ours
``SHOW TABLES``, ``DESCRIBE t``        a query of information_schema; ``SHOW COLUMNS FROM t`` too
``now() - INTERVAL '1 hour'``          ``strftime(…, 'now', '-1 hour')``; ``INTERVAL '1' hour`` too
``TIMESTAMP '2026-01-31'``             the text, which compares with times as it is
``modified_at - created_at``           seconds between any two times. SQLite would subtract their years
``> INTERVAL '5 minutes'``              ``> 300``, to compare with that; with a duration, milliseconds
``created_at > '2026-01-31 08:00'``    the time in the form in which times stand in tables
``created_at + 60``                    refused, like all other arithmetic on times
``datetime(…)``                        ``strftime(…)``: the form in which times stand in tables
18446744073709551615                   -1: numbers of 64 bits wrap, as partition keys do
``WHERE true AND …``                   ``WHERE …``: with it SQLite tells a table no LIMIT
=====================================  ==============================================
"""

from __future__ import annotations

import re
from itertools import dropwhile

from holdfast_cluster.sql.shortcuts import shortened
from holdfast_cluster.sql.times import rewrite_times
from holdfast_cluster.sql.tokens import ARITHMETIC, QUOTES, Token, tokens_of

_SHOW_TABLES = "SELECT DISTINCT table_name FROM information_schema.columns ORDER BY table_name"
_DESCRIBE = (
    "SELECT column_name, data_type, is_nullable FROM information_schema.columns "
    "WHERE table_name = '{}' ORDER BY ordinal_position"
)
_NO_ALIAS = frozenset(
    {
        "where", "group", "order", "limit", "having", "union", "intersect", "except", "join", "inner", "left", "right",
        "full", "cross", "natural", "on", "using", "window", "offset",
    }
)  # fmt: skip


def for_sqlite(statement: str) -> str:
    """Raises QueryError."""
    tokens = tokens_of(statement)
    said = [token for token in tokens if token.kind != "space"]
    words = [token.word for token in said if token.text != ";"]
    if words == ["show", "tables"]:
        return _SHOW_TABLES
    if words[:-1] in (["describe"], ["show", "columns", "from"]) and words[-1].isidentifier():
        return _DESCRIBE.format(words[-1])
    for place, token in enumerate(said):
        if token.word == "index":
            token.text = '"index"'
        elif token.word == "ilike":
            token.text = "MATCH"
        elif token.kind == "number" and token.text.isdigit() and 1 << 63 <= int(token.text[:25]) < 1 << 64:
            if said[place - 1].text not in ("-", "."):  # two minus signs would begin a comment
                token.text = str(int(token.text) - (1 << 64))
        elif token.word == "where" and [each.word for each in said[place + 1 : place + 3]] == ["true", "and"]:
            said[place + 1].text = said[place + 2].text = ""
    _name_subqueries(said)
    rewrite_times(said)
    plain = "".join(" " if token.kind == "space" else token.text for token in tokens)  # a comment says nothing here
    written: list[str] = []
    for token in tokens_of(plain):  # anew: some tokens have become several
        if token.kind != "space":
            written.append(token.text)
        elif written:
            written[-1] += " "
    return shortened(written) or plain.lstrip()


def asks_about_scope(statement: str) -> bool:
    """Whether the column ``scope`` is named from the first condition on."""
    words = [token.word.strip(QUOTES) for token in tokens_of(statement)]
    return "scope" in dropwhile(lambda word: word not in ("where", "on", "using", "natural", "having"), words)


_TRUTHS = frozenset(
    {
        "is", "in", "like", "match", "glob", "between", "not", "and", "or", "exists", "isnull", "notnull", "true",
        "false", "=", "<", ">", "!",
    }
)  # fmt: skip
_ENDS_A_TRUTH = frozenset({"isnull", "notnull", "true", "false"})
_NO_COMPARISON = re.compile(r"- >(?: >)?|< <|> >")
"""Arrows into JSON, and shifts."""


def truths(statement: str) -> set[str]:
    """The names of result columns that are true or false. SQLite has no type for that and says 1 or 0."""
    tokens = tokens_of(statement)
    depth = 0
    items: list[list[tuple[int, Token]]] = [[]]
    for token in tokens:
        depth += {"(": 1, ")": -1}.get(token.text, 0)
        if depth == 0 and token.word in ("select", "union"):
            items = [[]]  # what came before is a common table expression, or another part of the union
        elif depth == 0 and token.word == "from":
            break
        elif depth == 0 and token.text == ",":
            items.append([])
        else:
            items[-1].append((depth, token))
    return {name for item in items if (name := _truth(item)) is not None}


def _truth(item: list[tuple[int, Token]]) -> str | None:
    """What a column is called, if it is true or false."""
    while item and item[-1][1].kind == "space":
        item.pop()
    words = [token.word for depth, token in item if depth == 0 and token.text != ")" and token.kind != "space"]
    operators = _NO_COMPARISON.sub(
        "", " ".join(word if word in _TRUTHS or word == "-" else "_" for word in words)
    ).split()
    if "case" in words or not _TRUTHS.intersection(operators):
        return None
    is_operand = len(words) < 2 or words[-2] in _TRUTHS - _ENDS_A_TRUTH or words[-2] in (*ARITHMETIC, "|", ".")
    if not is_operand and item[-1][1].kind == "name" and item[-1][1].word not in _TRUTHS | {"null"}:
        return item[-1][1].text.strip('"`[]')
    return "".join(token.text for _, token in item).strip()


def _name_subqueries(said: list[Token]) -> None:
    opened: list[int] = []
    for place, token in enumerate(said):
        if token.text == "(":
            opened.append(place)
        elif token.text == ")" and opened:
            begin = opened.pop()
            if begin and said[begin - 1].word == "from" and _ends_here(said, place + 1):
                name = _source(said[begin + 1 : place])
                if name:
                    token.text = f") AS {name}"


def _ends_here(said: list[Token], place: int) -> bool:
    """No name follows the subquery."""
    return place == len(said) or said[place].kind != "name" or said[place].word in _NO_ALIAS


def _source(inner: list[Token]) -> str | None:
    """What the only table of a subquery is called in it."""
    depth = 0
    for place, token in enumerate(inner):
        depth += {"(": 1, ")": -1}.get(token.text, 0)
        if depth == 0 and token.word == "from" and place + 1 < len(inner) and inner[place + 1].kind == "name":
            following = inner[place + 2 : place + 4]
            if following and following[0].word == "as":
                following = following[1:]
            named = following and following[0].kind == "name" and following[0].word not in _NO_ALIAS
            return following[0].text if named else inner[place + 1].text
    return None
