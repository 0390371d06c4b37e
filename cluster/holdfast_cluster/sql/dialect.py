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
``> INTERVAL '5 minutes'``              ``> 300``, to compare with that
``datetime(…)``                        ``strftime(…)``: the form in which times stand in tables
18446744073709551615                   -1: numbers of 64 bits wrap, as partition keys do
``WHERE true AND …``                   ``WHERE …``: with it SQLite tells a table no LIMIT
=====================================  ==============================================
"""

from __future__ import annotations

import re

import msgspec

from holdfast_cluster.sql.columns import COLUMNS, Type
from holdfast_cluster.sql.shortcuts import shortened

_TOKEN = re.compile(
    r"""(?P<space>\s+|--[^\n]*|/\*.*?\*/)
      | (?P<text>'(?:[^']|'')*')
      | (?P<name>"(?:[^"]|"")*"|`[^`]*`|\[[^\]]*\]|[^\W\d]\w*)
      | (?P<number>\d+(?:\.\d*)?(?:[eE][+-]?\d+)?)
      | (?P<other>.)""",
    re.VERBOSE | re.DOTALL,
)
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


class _Token(msgspec.Struct):
    kind: str
    text: str

    @property
    def word(self) -> str:
        return self.text.lower() if self.kind == "name" else self.text


def for_sqlite(statement: str) -> str:
    tokens = [_Token(match.lastgroup or "other", match[0]) for match in _TOKEN.finditer(statement)]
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
            token.text = str(int(token.text) - (1 << 64))
        elif token.word == "where" and [each.word for each in said[place + 1 : place + 3]] == ["true", "and"]:
            said[place + 1].text = said[place + 2].text = ""
    _join_intervals(said)
    differences = _differences(said)
    _compare_intervals(said)
    _tell_times(said)
    _name_subqueries(said)
    _subtract(said, differences)
    written: list[str] = []
    for token in tokens:
        if token.kind != "space":
            written.append(token.text)
        elif written:
            written[-1] += " "  # a comment says nothing here
    return shortened([word for word in written if word.strip()]) or "".join(written)


_MOMENT = "strftime('%Y-%m-%dT%H:%M:%fZ', "


def _tell_times(said: list[_Token]) -> None:
    for place, token in enumerate(said):
        is_literal = [each.kind for each in said[place + 1 : place + 2]] == ["text"]
        if token.word == "timestamp" and is_literal:
            token.text = ""
    for place, token in enumerate(said):
        following = [each.word for each in said[place + 1 : place + 5]]
        if token.word == "datetime" and following[:1] == ["("]:
            token.text, said[place + 1].text = _MOMENT, ""
        elif token.word == "current_timestamp" or (token.word == "now" and following[:2] == ["(", ")"]):
            behind = place + (1 if token.word == "current_timestamp" else 3)
            token.text, modifiers = f"{_MOMENT}'now'", ""
            for each in said[place + 1 : behind]:
                each.text = ""
            if [each.word for each in said[behind + 1 : behind + 2]] == ["interval"] and behind + 2 < len(said):
                modifiers = "".join(
                    f", '{said[behind].text}{number} {unit}'" for number, unit in _PARTS.findall(said[behind + 2].text)
                )
                for each in said[behind : behind + 3]:
                    each.text = ""
            token.text += f"{modifiers})"


def _join_intervals(said: list[_Token]) -> None:
    """``INTERVAL '1' hour`` is ``INTERVAL '1 hour'``."""
    for token, number, unit in zip(said, said[1:], said[2:], strict=False):
        if token.word == "interval" and _NUMBER.fullmatch(number.text):
            number.text, unit.text = f"{number.text[:-1]} {unit.text}'", ""


def _differences(said: list[_Token]) -> list[tuple[int, int, int]]:
    """Where one time is subtracted from another: the first token, the minus sign, the last token."""
    found = []
    for place, token in enumerate(said):
        if token.text == "-" and 0 < place < len(said) - 1:
            first, last = _operand_before(said, place), _operand_after(said, place)
            if _is_time(said[first:place]) and _is_time(said[place + 1 : last + 1]):
                found.append((first, place, last))
    return found


def _operand_before(said: list[_Token], place: int) -> int:
    first = place - 1
    if said[first].text == ")":
        first = _other_bracket(said, first, -1)
        return first - (first > 0 and said[first - 1].kind == "name" and said[first - 1].word not in _BEFORE_A_VALUE)
    if first > 1 and said[first - 1].text == ".":
        return first - 2
    return first - (first > 0 and said[first - 1].word == "timestamp")


def _operand_after(said: list[_Token], place: int) -> int:
    words = [each.word for each in said[place + 1 : place + 4]]
    if "(" in words[:2]:
        return _other_bracket(said, place + 1 + words.index("("), 1)
    if words[1:2] == ["."]:
        return place + len(words)
    return place + (2 if words[0] == "timestamp" and len(words) > 1 else 1)


def _other_bracket(said: list[_Token], place: int, step: int) -> int:
    """``place`` itself if there is none."""
    depth = 0
    for other in range(place, len(said) if step > 0 else -1, step):
        depth += {"(": 1, ")": -1}.get(said[other].text, 0)
        if depth == 0:
            return other
    return place


def _is_time(operand: list[_Token]) -> bool:
    words = [token.word for token in operand]
    if words[-1] != ")":
        return words[-1].strip('"`[]') in _TIMES or _DATE.match(words[-1]) is not None
    if words[0] in _MAKE_TIMES:
        return True
    if words[0] != "(" and words[0] not in _CHOOSE:
        return False
    inner = operand[1 if words[0] == "(" else 2 : -1]
    inner = inner[1:] if inner and inner[0].word == "select" else inner
    if not inner:
        return False
    end = _operand_after([operand[0], *inner], 0)
    following = [token.word for token in inner[end : end + 2]]
    return _is_time(inner[:end]) and (following[:1] in ([], [","], ["from"]) or following[1:] == ["interval"])


def _subtract(said: list[_Token], differences: list[tuple[int, int, int]]) -> None:
    for first, minus, last in differences:
        said[first].text = f"round(unixepoch({said[first].text}"
        said[minus].text = ", 'subsec') - unixepoch("
        said[last].text += ", 'subsec'), 3)"


def _compare_intervals(said: list[_Token]) -> None:
    for place, token in enumerate(said):
        if token.word == "interval" and place and said[place - 1].word in _COMPARES and place + 1 < len(said):
            parts = _PARTS.findall(said[place + 1].text)
            units = [_UNIT_SECONDS.get(unit.lower().removesuffix("s")) for _, unit in parts]
            if parts and None not in units:
                seconds = sum([float(number) * (unit or 0) for (number, _), unit in zip(parts, units, strict=True)])
                token.text, said[place + 1].text = f"{seconds:.15g}", ""


_TIMES = {"current_timestamp"} | {each.name for table in COLUMNS.values() for each in table if each.type is Type.TIME}
_MAKE_TIMES = ("now", "date", "datetime", "date_trunc", "to_timestamp")
_CHOOSE = ("min", "max", "coalesce", "ifnull", "nullif")
"""Functions that give one of their arguments."""
_BEFORE_A_VALUE = ("select", "distinct", "where", "having", "on", "by", "and", "or", "not", "when", "then", "else")
_DATE = re.compile(r"'\d{4}-\d\d-\d\d")
_COMPARES = ("<", ">", "=", "between", "and")
_UNIT_SECONDS = {"millisecond": 0.001, "second": 1, "minute": 60, "hour": 3_600, "day": 86_400, "week": 604_800}
_NUMBER = re.compile(r"'\s*\d+(?:\.\d+)?\s*'")
_PARTS = re.compile(r"(\d+(?:\.\d+)?)\s*([a-zA-Z]+)")


_TRUTHS = frozenset(
    {
        "is", "in", "like", "match", "glob", "between", "not", "and", "or", "exists", "isnull", "notnull", "true",
        "false", "=", "<", ">", "!",
    }
)  # fmt: skip


def truths(statement: str) -> set[str]:
    """The names of result columns that are true or false. SQLite has no type for that and says 1 or 0."""
    tokens = [_Token(match.lastgroup or "other", match[0]) for match in _TOKEN.finditer(statement)]
    depth = 0
    items: list[list[tuple[int, _Token]]] = [[]]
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


def _truth(item: list[tuple[int, _Token]]) -> str | None:
    """What a column is called, if it is true or false."""
    while item and item[-1][1].kind == "space":
        item.pop()
    words = [token.word for depth, token in item if depth == 0 and token.text != ")" and token.kind != "space"]
    if not words or words[0] == "case" or not _TRUTHS.intersection(words):
        return None
    if len(words) > 1 and item[-1][1].kind == "name" and item[-1][1].word not in _TRUTHS | {"null"}:
        return item[-1][1].text.strip('"`[]')
    return "".join(token.text for _, token in item).strip()


def _name_subqueries(said: list[_Token]) -> None:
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


def _ends_here(said: list[_Token], place: int) -> bool:
    """No name follows the subquery."""
    return place == len(said) or said[place].kind != "name" or said[place].word in _NO_ALIAS


def _source(inner: list[_Token]) -> str | None:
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
