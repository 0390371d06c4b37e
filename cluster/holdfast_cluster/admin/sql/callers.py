"""Fills in the columns about an invocation's caller when the caller is in another partition."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from holdfast_cluster.admin.sql.columns import INVOCATIONS, Row
from holdfast_cluster.admin.sql.scan.pages import Filter

Fetch = Callable[[str, tuple[str, ...], tuple[Filter, ...]], Iterator[Sequence[Row]]]

_ID = "invoked_by_id"
CALLER_COLUMNS = {"invoked_by_target": "target", "invoked_by_service_name": "target_service_name"}
"""Maps each caller column to the caller's own column. No partition can filter by these columns."""


def with_callers(
    fetch: Fetch, table: str, columns: tuple[str, ...], filters: tuple[Filter, ...]
) -> Iterator[Sequence[Row]]:
    """Yield the pages of ``fetch``, with the caller columns filled in."""
    wanted = [name for name in columns if name in CALLER_COLUMNS]
    if table not in INVOCATIONS or not wanted:
        yield from fetch(table, columns, filters)
        return
    requested = columns if _ID in columns else (*columns, _ID)
    by, places = requested.index(_ID), [columns.index(name) for name in wanted]
    own = ("id", *(CALLER_COLUMNS[name] for name in wanted))
    for page in fetch(table, requested, filters):
        missing = {row[by] for row in page if row[places[0]] is None and row[by] is not None}
        found: dict[object, Row] = {}
        if missing:
            for callers in fetch("sys_invocation", own, (Filter("id", "=", tuple(missing)),)):
                found.update((caller[0], caller[1:]) for caller in callers)
        yield [_completed(row, found.get(row[by]), places)[: len(columns)] for row in page]


def _completed(row: Row, caller: Row | None, places: list[int]) -> Row:
    if caller is None:
        return row
    values = list(row)
    for place, value in zip(places, caller, strict=True):
        values[place] = value
    return tuple(values)
