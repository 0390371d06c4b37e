"""Name resolution: which columns an expression can see, and which of them it has used."""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

import msgspec

from holdfast_cluster.admin.sql.columns import QueryError
from holdfast_cluster.admin.sql.dialect import syntax as s
from holdfast_cluster.admin.sql.dialect.typed import Typed


class Field(msgspec.Struct, frozen=True):
    """A column of an entry of FROM, or of a query's result."""

    table: str | None
    """The name that qualifies it."""
    name: str
    value: Typed


class Relation(msgspec.Struct, frozen=True):
    """A translated query, or the name of a common table. In SQLite its columns are called c0, c1 and so on."""

    sql: str
    fields: tuple[Field, ...]
    form: str = "query"
    """"select" or "compound" if it has no WITH, ORDER BY or LIMIT, and so can be an operand of UNION as it is."""


@dataclass
class Scope:
    """The state of translating one SELECT."""

    outer: Scope | None
    common_tables: Mapping[str, Relation]
    qualified: list[Field] = field(default_factory=list)
    """The columns of all entries of FROM."""
    unqualified: list[Field] = field(default_factory=list)
    """The columns of ``*``. A join with USING has its shared columns here once."""
    aliases: Mapping[str, s.Expression] = field(default_factory=dict)
    """Result columns by their alias. A name refers to one only if no table has a column of that name."""
    used: list[Field] = field(default_factory=list)
    """The columns that were used outside of aggregates and GROUP BY expressions, also by subqueries."""
    group_keys: set[str] = field(default_factory=set)
    """The SQL of the GROUP BY expressions."""
    aggregates: list[s.FunctionCall] = field(default_factory=list)
    aggregates_refused_in: str | None = "FROM"
    """The clause that is being translated, if it may not contain aggregates."""
    has_window: bool = False
    row_count_sql: str | None = None
    """The SQL that replaces ``count(*)``; see `shortcuts`."""

    def find(self, name: s.Name) -> Field | None:
        """Look a column up from the innermost scope outwards, and record its use."""
        fields = (
            self.unqualified if name.table is None else [each for each in self.qualified if each.table == name.table]
        )
        found = [each for each in fields if each.name.lower() == name.column]
        if len(found) > 1:
            raise QueryError(f"the column name {name.column} is ambiguous; put the name of its table before it")
        if found:
            self.used.append(found[0])
            return found[0]
        is_shadowed = name.table is not None and bool(fields)
        return None if self.outer is None or is_shadowed else self.outer.find(name)

    def unknown(self, name: s.Name) -> QueryError:
        written = name.column if name.table is None else f"{name.table}.{name.column}"
        if name.table is not None and all(each.table != name.table for each in self.qualified):
            return QueryError(f"no such column: {written}; FROM has no table called {name.table}")
        advice = suggestion(name.column, [each.name for each in self.qualified])
        return QueryError(f"no such column: {written}; {advice or 'a string needs single quotes'}")

    def outer_uses(self) -> int:
        return 0 if self.outer is None else len(self.outer.used) + self.outer.outer_uses()


def suggestion(word: str, known: Iterable[str]) -> str | None:
    close = difflib.get_close_matches(word[:80], sorted(set(known)), n=3, cutoff=0.7)
    return f"did you mean {' or '.join(close)}?" if close else None
