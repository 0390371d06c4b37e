"""The table `limit_waits`, which has a row for each limit whose permit an invocation waits for."""

from __future__ import annotations

from holdfast_cluster.admin.invocations.view import awaited_limits
from holdfast_cluster.admin.sql.scan.finders import find_many_invocations
from holdfast_cluster.admin.sql.scan.table import Batches, Lookup, PartitionView, Position, SqlTable
from holdfast_cluster.admin.sql.scan.values import id_text

_OF_WHOLE_ROWS = frozenset({"waiting_for"})
"""A column of sys_invocation for which each row is decoded with its steps and holds."""


def _find_many(part: PartitionView, lookup: Lookup, start: Position | None, columns: frozenset[str]) -> Batches:
    for place, rows in find_many_invocations(part, lookup, start, _OF_WHOLE_ROWS):
        yield place, [(row, name) for row in rows for name in awaited_limits(row)]


LIMIT_WAITS = SqlTable(
    None,
    {
        "id": lambda _, wait: id_text(wait[0].id),
        "target_service_name": lambda _, wait: wait[0].target.service,
        "name": lambda _, wait: wait[1],
    },
    _find_many,
)
