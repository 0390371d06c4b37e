"""Faster forms of common statements. Each returns the same rows as the plain form.

==================================  =========================================================================
``SELECT … FROM t WHERE w           Find the ids first, then read all columns of those rows only. Otherwise
ORDER BY o LIMIT n``                SQLite keeps every column of a million rows to sort them.
``count(*)``                        Sum a hidden column that holds how many rows are equal in all columns
                                    that the statement reads, so that a partition sends them as one.
``attributes ->> 'a' = 'b'``        Add ``id IN (SELECT id FROM sys_attributes …)``, which is an index look-up.
``(target LIKE … OR …)``            Test the few distinct targets, then find the invocations by them.
``text ILIKE '%a%'`` in inputs      Let the partitions drop the inputs that can't match.
``id IN (SELECT …)``                Add a member that matches nothing, see `never_empty`.
==================================  =========================================================================

An invocation's target is the service, key and handler that it calls, as one string. Its attributes are named values by
which it can be searched: a JSON column, and also the rows of sys_attributes.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from holdfast_cluster.admin.sql.columns import ROW_COUNT, Type
from holdfast_cluster.admin.sql.dialect import syntax as s
from holdfast_cluster.admin.sql.dialect.runtime import scalar_text
from holdfast_cluster.admin.sql.dialect.scope import Field
from holdfast_cluster.admin.sql.dialect.typed import Typed, quoted

ATTRIBUTE_LOOKUPS_MAX = 100
"""Longest IN list whose values are looked up one by one. SQLite allows 500 terms in a compound SELECT."""
_TARGET_COLUMNS = frozenset({"target", "target_service_name", "target_handler_name"})
"""The target determines the other two."""
_IS_HIDDEN = s.Operation("not", (s.Operation("is null", (s.Name(None, "hidden_by"),)),))
_LITERAL_PART = re.compile(r"(?:\\.|[^\\%_])+", re.DOTALL)


def is_never_empty(value: Typed) -> bool:
    """Return whether the value is neither NULL nor the empty string."""
    return value.type is Type.TEXT and not value.nullable and value.origin is not None


def never_empty(members: str) -> str:
    """Add the empty string to the members of a set.

    A table looks up all members of a set at once if SQLite hands the set over whole. But apsw (3.55) can't do that with
    an empty set: it reports an error without an exception, which ends the process from Python 3.12 on. So sets are
    handed over whole only if none in the statement can be empty.
    """
    return f"{members} UNION ALL SELECT ''"


def by_attribute(condition: str, value: Typed, candidates: Sequence[Typed]) -> str | None:
    """Return the filter for ``condition``, which tests whether ``value`` equals a candidate, if an index helps."""
    texts = [quoted(scalar_text(each.literal)) for each in candidates if each.literal is not None]
    if value.attribute is None or not texts or len(texts) < len(candidates):
        return None
    id_sql, name = value.attribute
    ids = " UNION ALL ".join(
        f"SELECT id FROM sys_attributes WHERE name = {quoted(name)} AND value = {text}" for text in texts
    )
    return f"({id_sql} IN ({never_empty(ids)}) AND {condition})" if len(texts) <= ATTRIBUTE_LOOKUPS_MAX else None


def by_target(term: s.Expression, used: Sequence[Field], sql: str, table: str, alias: str) -> str | None:
    """Return the filter for a term of WHERE that uses the columns ``used``, if the term searches among targets."""
    is_search = isinstance(term, s.Operation) and term.operator == "or" and any(map(_is_pattern, term.operands))
    if not is_search or not used or any(field.name not in _TARGET_COLUMNS for field in used):
        return None
    targets = f'SELECT target FROM {table} AS {alias} WHERE {sql} GROUP BY 1 HAVING sum("{ROW_COUNT}")'
    return f'({alias}."target" IN ({never_empty(targets)}))'


def by_input(term: s.Expression, alias: str) -> str | None:
    """Return a hint for a term of WHERE that searches the table inputs, alone or with ``OR hidden_by IS NOT NULL``.

    For SQLite the hint is always true. Partitions drop the rows whose input is whole and lacks the pattern's longest
    literal part. The term is false for those rows, and still decides on the others.
    """
    is_choice = isinstance(term, s.Operation) and term.operator == "or"
    options = term.operands if isinstance(term, s.Operation) and is_choice else (term,)
    match [each for each in options if each != _IS_HIDDEN]:
        case [s.Operation("like" | "ilike", (s.Name(None, "text"), s.Literal("text", pattern), *escape))]:
            if escape in ([], [s.Literal("text", "\\")]):
                parts = [re.sub(r"(?s)\\(.)", r"\1", each) for each in _LITERAL_PART.findall(pattern)]
                return f'{alias}."text" MATCH {quoted(max(parts, key=len))}' if parts else None
    return None


def _is_pattern(node: s.Expression) -> bool:
    return isinstance(node, s.Operation) and node.operator in ("like", "ilike")


def counts_rows(call: s.FunctionCall) -> bool:
    return call in (s.FunctionCall("count", ()), s.FunctionCall("count", (s.Literal("number", "1"),)))


def row_count(aggregates: Sequence[s.FunctionCall], alias: str) -> str | None:
    """Return the SQL that replaces ``count(*)``, or None if there is none or another aggregate depends on how often a
    row occurs.
    """
    others = [call for call in aggregates if not counts_rows(call)]
    if len(others) == len(aggregates) or not all(call.name in ("min", "max") or call.distinct for call in others):
        return None
    return f'coalesce(sum({alias}."{ROW_COUNT}"), 0)'


def ids_first(items: str, source: str, alias: str, where: str, order: str, limit: str) -> str:
    """Build a query that finds the ids first. The inner query reuses the alias, so the clauses are valid in both."""
    ids = f'SELECT * FROM (SELECT {alias}."id"{source}{where}{order}{limit})'
    return f'SELECT {items}{source} WHERE {alias}."id" IN ({never_empty(ids)}){order}'
