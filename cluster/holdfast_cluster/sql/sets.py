"""Sets of ``IN`` that are surely not empty.

A table looks up all values of a set in one go, if SQLite hands it over whole. But apsw (3.55) can't do that with an
empty one: it reports an error without an exception, which ends the process from Python 3.12 on.
"""

from __future__ import annotations

from holdfast_cluster.sql.tokens import QUOTES, tokens_of

_QUERIES = frozenset({"select", "with", "values", "("})
_NEVER_EMPTY = frozenset({"id", "target"})
"""Columns that are neither NULL nor an empty text, unless a join makes them so."""
_OUTER = frozenset({"left", "right", "full"})


def without_empty_sets(statement: str) -> str | None:
    """The same statement, in which no set can be empty: where a query gives ids or targets, one that matches nothing
    is added. None: there is a set of which that can't be said."""
    tokens = tokens_of(statement)
    solid = [token for token in tokens if token.kind != "space"]
    words = [token.word for token in solid]
    opened: list[bool] = []  # for each bracket, whether it is that of such a set
    for place, word in enumerate(words):
        if word == "in" and words[place + 1 : place + 2] != ["("]:
            return None  # a table
        if word == "(":
            is_query = words[place - 1 : place] == ["in"] and not _QUERIES.isdisjoint(words[place + 1 : place + 2])
            if is_query and not _may_be_added_to(words, place):
                return None
            opened.append(is_query)
            if is_query:
                solid[place].text = "(SELECT * FROM ("
        elif word == ")" and opened and opened.pop():
            solid[place].text = ") UNION ALL SELECT '')"
    return "".join([token.text for token in tokens])


def _may_be_added_to(words: list[str], bracket: int) -> bool:
    """As in ``id IN (SELECT id FROM sys_attributes …)``."""
    names = [word.strip(QUOTES) for word in words[max(0, bracket - 2) : bracket + 5]]
    match names:
        case [column, "in", "(", "select", chosen, "from", table]:
            return column == chosen and column in _NEVER_EMPTY and table.startswith("sys_") and _OUTER.isdisjoint(words)
        case _:
            return False
