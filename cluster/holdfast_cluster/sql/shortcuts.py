"""Statements that would read much more than they need, said so that they don't. What they answer is the same.

==================================  ============================================================
``SELECT … FROM t WHERE w           first the ids of those rows, then all columns of these alone:
ORDER BY o LIMIT n``                else SQLite keeps every column of a million rows to sort them
``count(*)``                        ``sum("#")``: a hidden column that says how many rows are alike in
                                    all columns that the statement reads, so that those come as one
``attributes ->> 'a' = 'b'``        ``id IN (SELECT id FROM sys_attributes …)`` besides, which is looked up
``(target LIKE … OR …)``            ``target IN (SELECT …)``: few are different, and invocations are found by them
==================================  ============================================================

Only plain statements about one table are changed; of anything else SQLite gets every row.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise

from holdfast_cluster.sql.columns import ALIKE, COLUMNS, INVOCATIONS

_CLAUSES = ("select", "from", "where", "group", "having", "order", "limit")
_AGGREGATES = frozenset(
    {
        "count", "sum", "min", "max", "avg", "total", "group_concat", "string_agg", "first_value", "array_agg",
        "json_group_array", "json_group_object", "jsonb_group_array", "jsonb_group_object", "median", "percentile",
        "percentile_cont", "percentile_disc",
    }
)  # fmt: skip
_UNHARMED = frozenset({"min", "max"})
"""Aggregates that give the same however often a row comes."""
_ORDERS = frozenset({"by", "asc", "desc", "nulls", "first", "last", ",", "."})
_OF_TARGET = frozenset(
    {"target", "target_service_name", "target_handler_name", "or", "and", "like", "escape", "=", "(", ")"}
)
_LABEL = re.compile(r"'[^$\[\\\"'][^\\\"]*'")
"""The name of an attribute as it is: no path, and nothing that SQLite reads as an escape."""
_BRACKETS_MAX = 500
"""What is within brackets is read once for each pair around it."""
_QUOTES = "\"'`[]"
_NOT_PLAIN = frozenset({"union", "intersect", "except", "over", "distinct", "filter", "random", "randomblob"})


def shortened(words: Sequence[str]) -> str | None:
    """The tokens of a statement, each with the space behind it, to another statement; None: it is best as it is."""
    lower = [_said(word) for word in words]
    if lower[-1:] == [";"]:
        words, lower = words[:-1], lower[:-1]
    if lower[:1] != ["select"] or lower.count("select") != 1 or _NOT_PLAIN & set(lower):
        return None
    if lower.count("(") > _BRACKETS_MAX:
        return None
    clauses = _clauses(words, lower)
    source = clauses.get("from", [])
    named = [_said(word) for word in source]
    table = named[0] if named else ""
    if table not in COLUMNS or len(source) > (3 if "as" in named else 2):
        return None
    found = (_by_attributes(words, lower) or _by_targets(table, words, lower)) if table in INVOCATIONS else None
    if found is not None:
        words, clauses = found, _clauses(found, lower)
    as_it_is = None if found is None else "".join(found)
    return _counted(words, lower, clauses) or _looked_up_late(table, clauses) or as_it_is


def _terms(lower: Sequence[str]) -> set[tuple[int, int]]:
    """Begin and end of the parts of WHERE that only AND, OR and brackets combine. Anywhere else it would make a
    difference that a replacement is false where the original is NULL, or binds otherwise."""
    found: set[tuple[int, int]] = set()
    starts = [lower.index("where") + 1] if "where" in lower else []
    while starts:
        begin = starts.pop()
        depth, in_between, closed = 0, 0, 0
        for place, word in enumerate([*lower[begin:], ")"], begin):
            is_last = depth == 0 and (word == ")" or word in _CLAUSES)
            if depth == 0 and (word == "between" or (word == "and" and in_between)):
                in_between += 1 if word == "between" else -1
            elif is_last or (depth == 0 and word in ("and", "or")):
                found.add((begin, place))
                if begin < closed == place and lower[begin] == "(":
                    starts.append(begin + 1)
                if is_last:
                    break
                begin = place + 1
            depth += {"(": 1, "case": 1, ")": -1, "end": -1}.get(word, 0)
            if word == ")" and depth == 0 and closed <= begin:
                closed = place + 1
    return found


def _by_attributes(words: Sequence[str], lower: Sequence[str]) -> list[str] | None:
    """The same tokens, some of them with more in it. None: there is nothing to look up."""
    said = list(words)
    for begin, end in _terms(lower):
        place = begin + 2 if lower[begin + 1 : begin + 2] == ["."] else begin
        if end - place != 7:
            continue
        column, *arrow, name, equals, value = lower[place:end]
        if column != "attributes" or arrow != ["-", ">", ">"] or equals != "=" or not _LABEL.fullmatch(name):
            continue
        if value[0] != "'" and (not value.isdecimal() or value.lstrip("0") in ("", "1")):
            continue  # 1 is also what SQLite makes of true
        text = words[place + 6].strip() if value[0] == "'" else f"'{int(value)}'"
        found = f"SELECT id FROM sys_attributes WHERE name = {words[place + 4].strip()} AND value = {text}"
        ids = f"id IN ({found})"
        if lower[place - 1] == ".":
            said[place - 2] = f"({lower[place - 2]}.{ids} AND {words[place - 2]}"
        else:
            said[place] = f"({ids} AND {words[place]}"
        said[place + 6] = f"{words[place + 6]}) "
    return None if said == list(words) else said


def _by_targets(table: str, words: Sequence[str], lower: Sequence[str]) -> list[str] | None:
    """The same tokens, one of them with more in it. None: no part of the condition is about targets alone."""
    for begin, end in sorted(_terms(lower)):
        term = lower[begin:end]
        if not {"like", "or"} <= set(term) or not all(word in _OF_TARGET or word[0] == "'" for word in term):
            continue
        if term[0] == "(" and term[-1] == ")" and "or" not in (lower[begin - 1], *lower[end : end + 1]):
            said = list(words)
            said[begin] = f"target IN (SELECT target FROM {table} WHERE ("
            said[end - 1] = f""") GROUP BY 1 HAVING sum("{ALIKE}")) """
            return said
    return None


def _said(word: str) -> str:
    return word.strip().lower()


def _clauses(words: Sequence[str], lower: Sequence[str]) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    depth, name = 0, ""
    for word, small in zip(words, lower, strict=True):
        depth += {"(": 1, ")": -1}.get(small, 0)
        if depth == 0 and small in _CLAUSES:
            name = small
            found[name] = []
        else:
            found[name].append(word)
    return found


def _calls(lower: Sequence[str]) -> set[str]:
    """The functions that are called."""
    return {name for name, behind in pairwise(lower) if behind == "("}


def _counted(words: Sequence[str], lower: Sequence[str], clauses: dict[str, list[str]]) -> str | None:
    places = [place for place, word in enumerate(lower) if word == "count"]
    if not places or _calls(lower) & _AGGREGATES - _UNHARMED - {"count"}:
        return None
    if any(lower[place : place + 4] not in (["count", "(", "*", ")"], ["count", "(", "1", ")"]) for place in places):
        return None
    if lower[1:2] == ["*"]:
        return None
    said = list(words)
    end = 1 + len(clauses["select"])
    for place in reversed(places):
        alias = ""
        if place < end:
            behind = lower[place + 4 : place + 6]
            named = behind[0] == "as" or (len(behind) == 2 and behind[1] in ("from", ","))
            is_first = lower[place - 1] in ("select", ",") and lower[:place].count("(") == lower[:place].count(")")
            if not is_first or not (named or behind[0] in ("from", ",")):
                return None  # part of an expression, which may have no name but its text
        if place < end and behind[0] in ("from", ","):
            alias = f' AS "{"".join(words[place : place + 4]).strip()}"'
        said[place : place + 4] = [f'coalesce(sum("{ALIKE}"), 0){alias} ']
    return "".join(said)


def _aliases(selected: Sequence[str]) -> set[str]:
    """What result columns may be called, with AS or without."""
    return {
        word.strip(_QUOTES)
        for before, word, behind in zip(selected, selected[1:], [*selected[2:], ","], strict=False)
        if behind == "," and before not in (",", ".", "all") and word != ")"
    }


def _looked_up_late(table: str, clauses: dict[str, list[str]]) -> str | None:
    order, select = clauses.get("order"), clauses["select"]
    if table not in INVOCATIONS or order is None or "limit" not in clauses or "group" in clauses:
        return None
    known = {column.name for column in COLUMNS[table]}
    alias = clauses["from"][-1].strip()
    ordered_by = [_said(word) for word in order]
    selected = [_said(word) for word in select]
    if _calls(selected) & _AGGREGATES or not all(
        word in _ORDERS | known or word == alias.lower() for word in ordered_by
    ):
        return None
    if _aliases(selected) & {_said(word).strip(_QUOTES) for word in (*order, *clauses.get("where", ()))}:
        return None  # the inner query would not know that name, or take it for a column
    where = "WHERE " + "".join(clauses["where"]) if "where" in clauses else ""
    source, ordered, limit = "".join(clauses["from"]), "".join(order), "".join(clauses["limit"])
    ids = f"SELECT id FROM {source} {where} ORDER {ordered} LIMIT {limit}"
    return f"SELECT {''.join(select)} FROM {source} WHERE {alias}.id IN ({ids}) ORDER {ordered}"
