"""Times in a statement. Tables hold them as texts, so SQLite would calculate with their years.

`dialect` lists what is rewritten, and what is refused.
"""

from __future__ import annotations

import re

from holdfast_cluster.sql.columns import COLUMNS, QueryError, Type
from holdfast_cluster.sql.pages import as_moment
from holdfast_cluster.sql.tokens import ARITHMETIC, QUOTES, Token


def _columns(type: Type) -> frozenset[str]:
    return frozenset(each.name for table in COLUMNS.values() for each in table if each.type is type)


_MOMENT = "strftime('%Y-%m-%dT%H:%M:%fZ', "
_MAKE_TIMES = frozenset({"now", "date", "datetime", "date_trunc", "to_timestamp"})
_TIMES = _columns(Type.TIME) | {"current_timestamp"} | _MAKE_TIMES - {"date"}
"""What gives a time in the form that tables have."""
_DURATIONS = _columns(Type.DURATION)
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


def rewrite_times(said: list[Token]) -> None:
    """``said``: the tokens but for spaces. Raises QueryError."""
    _join_intervals(said)
    said = [token for token in said if token.text]
    moments = _names(said, _TIMES)
    differences = _differences(said, _names(said, _TIMES | {"date"}))
    _compare(said, moments, _names(said, _DURATIONS))
    _tell_times(said)
    _subtract(said, differences)


def _tell_times(said: list[Token]) -> None:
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


def _join_intervals(said: list[Token]) -> None:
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


def _names(said: list[Token], known: frozenset[str]) -> set[str]:
    """Those that are ``known`` to stand for a kind of value, and what the statement calls such values."""
    names = set(known)
    for place in [*range(1, len(said) - 1)] * 2:  # twice: a subquery comes after the names that it gives
        end = place - (said[place - 1].word == "as")
        if said[place].kind != "name" or said[place + 1].word not in (",", "from") or not end:
            continue
        first = _operand_before(said, end)
        if first and said[first - 1].word in ("select", "distinct", ",") and _is_of(said[first:end], names):
            names.add(said[place].word.strip(QUOTES))
        elif end < place:
            names.discard(said[place].word.strip(QUOTES))
    return names


def _differences(said: list[Token], times: set[str]) -> list[tuple[int, int, int]]:
    """Where one time is subtracted from another: the first token, the minus sign, the last token. Raises QueryError for
    any other arithmetic on times: SQLite would calculate with their years."""
    found: list[tuple[int, int, int]] = []
    others: list[tuple[str, int]] = []
    words = [*(token.word for token in said), "", ""]
    for place, word in enumerate(words[: len(said) - 1]):
        if word in ("sum", "avg", "total") and words[place + 1] == "(":
            if _is_of(said[place + 1 : _other_bracket(said, place + 1, 1) + 1], times):
                raise QueryError(_NO_ARITHMETIC)
        elif place and word in ARITHMETIC and words[place + 1] != "interval":
            first, last = _operand_before(said, place), _operand_after(said, place)
            left, right = _is_of(said[first:place], times), _is_of(said[place + 1 : last + 1], times)
            if word == "-" and left and right:
                if words[first - 1] == "-" or (words[last + 1] in ARITHMETIC and words[last + 2] == "interval"):
                    raise QueryError(_NO_ARITHMETIC)
                found.append((first, place, last))
            elif word != "+" or words[place - 1] not in (*_BEFORE_A_VALUE, "(", ","):
                others += [(word, at) for at, is_time in ((place - 1, left), (place + 1, right)) if is_time]
    ends = {at for first, _, last in found for at in (first, last)}
    if any(word not in "+-" or at not in ends for word, at in others):
        raise QueryError(_NO_ARITHMETIC)
    return found


def _operand_before(said: list[Token], place: int) -> int:
    first = place - 1
    if first > 2 and said[first - 1].word == "interval" and said[first - 2].text in ("+", "-"):
        return _operand_before(said, first - 2)
    if said[first].text == ")":
        first = _other_bracket(said, first, -1)
        return first - (first > 0 and said[first - 1].kind == "name" and said[first - 1].word not in _BEFORE_A_VALUE)
    if first > 1 and said[first - 1].text == ".":
        return first - 2
    return first - (first > 0 and said[first - 1].word == "timestamp")


def _operand_after(said: list[Token], place: int) -> int:
    words = [each.word for each in said[place + 1 : place + 4]]
    if "(" in words[:2]:
        return _other_bracket(said, place + 1 + words.index("("), 1)
    if words[1:2] == ["."]:
        return place + len(words)
    return place + (2 if words[0] == "timestamp" and len(words) > 1 else 1)


def _other_bracket(said: list[Token], place: int, step: int) -> int:
    """``place`` itself if there is none."""
    depth = 0
    for other in range(place, len(said) if step > 0 else -1, step):
        depth += {"(": 1, ")": -1}.get(said[other].text, 0)
        if depth == 0:
            return other
    return place


def _is_of(operand: list[Token], names: set[str]) -> bool:
    """Whether it gives the kind of value that these columns and functions do. ``date`` stands for literals, too."""
    words = [token.word for token in operand]
    if len(words) > 3 and words[-2] == "interval":
        return _is_of(operand[:-3], names)
    if words[-1] != ")":
        is_column = words[-1].strip(QUOTES) in names - _MAKE_TIMES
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


def _subtract(said: list[Token], differences: list[tuple[int, int, int]]) -> None:
    for first, minus, last in differences:
        said[first].text = f"round(unixepoch({said[first].text}"
        said[minus].text = ", 'subsec') - unixepoch("
        said[last].text += ", 'subsec'), 3)"


def _compare(said: list[Token], times: set[str], durations: set[str]) -> None:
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
        if words[first] == "interval" and first and words[first - 1] not in ARITHMETIC:
            months, seconds = _interval(token.text)
            if months or is_time:
                raise QueryError("an INTERVAL of weeks or less compares with a duration or a difference of two times")
            unit = 1_000 if other and _is_of(other, durations) else 1
            said[first].text, token.text = f"{seconds * unit:.15g}", ""
        elif is_time and words[place + 1] not in (*ARITHMETIC, "|"):
            moment = as_moment(token.text[1:-1] if token.kind == "text" else float(token.text))
            token.text = f"'{moment!s}'"


def _compared_with(said: list[Token], words: list[str], first: int, last: int, listed: int) -> list[Token]:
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
        return [] if words[begin - 1] in (*ARITHMETIC, "|") else said[begin : before + 1]
    behind = last + 1
    while words[behind] in _COMPARES:
        behind += 1
    if behind == last + 1 or behind == len(said) or words[first - 1] in (*ARITHMETIC, "|"):
        return []
    end = _operand_after(said, behind - 1) + 1
    return [] if words[end] in (*ARITHMETIC, "|") and "interval" not in words[end : end + 2] else said[behind:end]
