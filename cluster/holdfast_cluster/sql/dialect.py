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

import msgspec

from holdfast_cluster.sql.columns import COLUMNS, QueryError, Type
from holdfast_cluster.sql.pages import as_moment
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

    @property
    def is_literal(self) -> bool:
        return self.kind in ("text", "number")


def _tokens(statement: str) -> list[_Token]:
    return [_Token(match.lastgroup or "other", match[0]) for match in _TOKEN.finditer(statement)]


def for_sqlite(statement: str) -> str:
    """Raises QueryError."""
    tokens = _tokens(statement)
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
    _join_intervals(said)
    said = [token for token in said if token.text]
    moments = _names(said, _TIMES)
    differences = _differences(said, _names(said, _TIMES | {"date"}))
    _compare(said, moments, _names(said, _DURATIONS))
    _tell_times(said)
    _name_subqueries(said)
    _subtract(said, differences)
    plain = "".join(" " if token.kind == "space" else token.text for token in tokens)  # a comment says nothing here
    written: list[str] = []
    for token in _tokens(plain):  # anew: some tokens have become several
        if token.kind != "space":
            written.append(token.text)
        elif written:
            written[-1] += " "
    return shortened(written) or plain.lstrip()


def asks_about_scope(statement: str) -> bool:
    """Whether the column ``scope`` is named from the first condition on."""
    words = [token.word.strip(_QUOTES) for token in _tokens(statement)]
    return "scope" in dropwhile(lambda word: word not in ("where", "on", "using", "natural", "having"), words)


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
                if said[behind].text not in ("+", "-"):
                    raise QueryError(_NO_ARITHMETIC)
                sign = -1 if said[behind].text == "-" else 1
                months, seconds = _interval(said[behind + 2].text)
                modifiers = f", '{sign * months:f} months'" if months else ""
                modifiers += f", '{sign * seconds:.3f} seconds'"
                for each in said[behind : behind + 3]:
                    each.text = ""
            token.text += f"{modifiers})"


def _join_intervals(said: list[_Token]) -> None:
    """``INTERVAL '1' hour`` is ``INTERVAL '1 hour'``."""
    for token, number, unit in zip(said, said[1:], said[2:], strict=False):
        if token.word == "interval" and _NUMBER.fullmatch(number.text):
            number.text, unit.text = f"{number.text[:-1]} {unit.text}'", ""


def _interval(text: str) -> tuple[float, float]:
    """Months and seconds. Raises QueryError."""
    parts = [(float(number), unit.lower().removesuffix("s")) for number, unit in _PARTS.findall(text)]
    if not parts or _PARTS.sub("", text).strip("', ") or any(unit not in _UNITS for _, unit in parts):
        raise QueryError(f"INTERVAL {text[:80]}: write numbers with the units {', '.join(_UNITS)}")
    months, seconds = (sum(number * _UNITS[unit][which] for number, unit in parts) for which in (0, 1))
    return months, seconds


def _names(said: list[_Token], known: frozenset[str]) -> set[str]:
    """Those that are ``known`` to stand for a kind of value, and what the statement calls such values."""
    names = set(known)
    for place in [*range(1, len(said) - 1)] * 2:  # twice: a subquery comes after the names that it gives
        end = place - (said[place - 1].word == "as")
        if said[place].kind != "name" or said[place + 1].word not in (",", "from") or not end:
            continue
        first = _operand_before(said, end)
        if first and said[first - 1].word in ("select", "distinct", ",") and _is_of(said[first:end], names):
            names.add(said[place].word.strip(_QUOTES))
        elif end < place:
            names.discard(said[place].word.strip(_QUOTES))
    return names


def _differences(said: list[_Token], times: set[str]) -> list[tuple[int, int, int]]:
    """Where one time is subtracted from another: the first token, the minus sign, the last token. Raises QueryError for
    any other arithmetic on times: SQLite would calculate with their years."""
    found: list[tuple[int, int, int]] = []
    others: list[tuple[str, int]] = []
    words = [*(token.word for token in said), "", ""]
    for place, word in enumerate(words[: len(said) - 1]):
        if word in ("sum", "avg", "total") and words[place + 1] == "(":
            if _is_of(said[place + 1 : _other_bracket(said, place + 1, 1) + 1], times):
                raise QueryError(_NO_ARITHMETIC)
        elif place and word in _ARITHMETIC and words[place + 1] != "interval":
            first, last = _operand_before(said, place), _operand_after(said, place)
            left, right = _is_of(said[first:place], times), _is_of(said[place + 1 : last + 1], times)
            if word == "-" and left and right:
                if words[first - 1] == "-" or (words[last + 1] in _ARITHMETIC and words[last + 2] == "interval"):
                    raise QueryError(_NO_ARITHMETIC)
                found.append((first, place, last))
            elif word != "+" or words[place - 1] not in (*_BEFORE_A_VALUE, "(", ","):
                others += [(word, at) for at, is_time in ((place - 1, left), (place + 1, right)) if is_time]
    ends = {at for first, _, last in found for at in (first, last)}
    if any(word not in "+-" or at not in ends for word, at in others):
        raise QueryError(_NO_ARITHMETIC)
    return found


def _operand_before(said: list[_Token], place: int) -> int:
    first = place - 1
    if first > 2 and said[first - 1].word == "interval" and said[first - 2].text in ("+", "-"):
        return _operand_before(said, first - 2)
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


def _is_of(operand: list[_Token], names: set[str]) -> bool:
    """Whether it gives the kind of value that these columns and functions do. ``date`` stands for literals, too."""
    words = [token.word for token in operand]
    if len(words) > 3 and words[-2] == "interval":
        return _is_of(operand[:-3], names)
    if words[-1] != ")":
        is_column = words[-1].strip(_QUOTES) in names - _MAKE_TIMES
        return is_column or ("date" in names and _DATE.match(words[-1]) is not None)
    if words[0] in _MAKE_TIMES:
        return words[0] in names
    if words[0] != "(" and words[0] not in _CHOOSE:
        return False
    inner = operand[1 if words[0] == "(" else 2 : -1]
    if "now" in names and "date" not in names and words[0] in _CHOOSE and any(each.is_literal for each in inner):
        return False  # it may give that literal, which is not in the form of the tables
    inner = inner[1:] if inner and inner[0].word == "select" else inner
    if not inner:
        return False
    end = _operand_after([operand[0], *inner], 0)
    end += 3 * ([token.word for token in inner[end : end + 2]] in (["+", "interval"], ["-", "interval"]))
    return _is_of(inner[:end], names) and [token.word for token in inner[end : end + 1]] in ([], [","], ["from"])


def _subtract(said: list[_Token], differences: list[tuple[int, int, int]]) -> None:
    for first, minus, last in differences:
        said[first].text = f"round(unixepoch({said[first].text}"
        said[minus].text = ", 'subsec') - unixepoch("
        said[last].text += ", 'subsec'), 3)"


def _compare(said: list[_Token], times: set[str], durations: set[str]) -> None:
    """Writes literals in the form of what they are compared with. A table does that for the comparisons that it is
    told, but SQLite keeps those under NOT, most under OR, and others. Raises QueryError."""
    words = [*(token.word for token in said), ""]
    listed = 0  # the last token that can't be part of a list of literals
    for place, token in enumerate(said):
        if not token.is_literal or not place:
            listed = listed if words[place] in (",", "timestamp", "null") else place
            continue
        first = place - (words[place - 1] in ("interval", "timestamp"))
        other = _compared_with(said, words, first, place, listed)
        is_time = bool(other) and _is_of(other, times)
        if words[first] == "interval" and first and words[first - 1] not in _ARITHMETIC:
            months, seconds = _interval(token.text)
            if months or is_time:
                raise QueryError("an INTERVAL of weeks or less compares with a duration or a difference of two times")
            unit = 1_000 if other and _is_of(other, durations) else 1
            said[first].text, token.text = f"{seconds * unit:.15g}", ""
        elif is_time and words[place + 1] not in (*_ARITHMETIC, "|"):
            moment = as_moment(token.text[1:-1] if token.kind == "text" else float(token.text))
            token.text = f"'{moment!s}'"


def _compared_with(said: list[_Token], words: list[str], first: int, last: int, listed: int) -> list[_Token]:
    """The other side of the comparison in which these tokens stand; empty if there is none, or it is no one operand."""
    before = first - 1
    if words[before] == "and" and before > 1:  # perhaps of BETWEEN
        before = _operand_before(said, before) - 1
        before -= words[before] == "interval"
        before = before if words[before] == "between" else first - 1
    elif words[listed - 1 : listed + 1] == ["in", "("]:
        before = listed - 1
    if words[before] in _COMPARES or words[before - 1 : before + 1] == ["is", "not"]:
        while before > 0 and words[before] in (*_COMPARES, "not"):
            before -= 1
        begin = _operand_before(said, before + 1)
        return [] if words[begin - 1] in (*_ARITHMETIC, "|") else said[begin : before + 1]
    behind = last + 1
    while words[behind] in _COMPARES:
        behind += 1
    if behind == last + 1 or behind == len(said) or words[first - 1] in (*_ARITHMETIC, "|"):
        return []
    end = _operand_after(said, behind - 1) + 1
    return [] if words[end] in (*_ARITHMETIC, "|") and "interval" not in words[end : end + 2] else said[behind:end]


def _columns(type: Type) -> frozenset[str]:
    return frozenset(each.name for table in COLUMNS.values() for each in table if each.type is type)


_MAKE_TIMES = frozenset({"now", "date", "datetime", "date_trunc", "to_timestamp"})
_TIMES = _columns(Type.TIME) | {"current_timestamp"} | _MAKE_TIMES - {"date"}
"""What gives a time in the form that tables have."""
_DURATIONS = _columns(Type.DURATION)
_QUOTES = '"`[]'
_ARITHMETIC = ("+", "-", "*", "/", "%")
_NO_ARITHMETIC = (
    "with times only `a - b` (seconds) and `now() - INTERVAL '1 hour'` or `+` are possible; "
    "put a difference in brackets to calculate with it, or use unixepoch(a)"
)
_CHOOSE = ("min", "max", "coalesce", "ifnull", "nullif")
"""Functions that give one of their arguments."""
_BEFORE_A_VALUE = (
    "select", "distinct", "where", "having", "on", "by", "and", "or", "not", "when", "then", "else", "between",
)  # fmt: skip
_DATE = re.compile(r"'\d{4}-\d\d-\d\d")
_COMPARES = ("<", ">", "=", "!", "between", "in", "is")
_UNITS = {
    "millisecond": (0, 0.001), "second": (0, 1), "minute": (0, 60), "hour": (0, 3_600), "day": (0, 86_400),
    "week": (0, 604_800), "month": (1, 0), "year": (12, 0),
}  # fmt: skip
"""In months and seconds."""
_NUMBER = re.compile(r"'\s*-?\d+(?:\.\d+)?\s*'")
_PARTS = re.compile(r"(-?\d+(?:\.\d+)?)\s*([a-zA-Z]+)")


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
    tokens = _tokens(statement)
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
    operators = _NO_COMPARISON.sub(
        "", " ".join(word if word in _TRUTHS or word == "-" else "_" for word in words)
    ).split()
    if "case" in words or not _TRUTHS.intersection(operators):
        return None
    is_operand = len(words) < 2 or words[-2] in _TRUTHS - _ENDS_A_TRUTH or words[-2] in (*_ARITHMETIC, "|", ".")
    if not is_operand and item[-1][1].kind == "name" and item[-1][1].word not in _TRUTHS | {"null"}:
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
