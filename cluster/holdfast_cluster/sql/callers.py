"""Who called an invocation. A partition knows that of its own; what handlers in others called is completed here."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from holdfast_cluster.sql.columns import INVOCATIONS, Row
from holdfast_cluster.sql.pages import Filter

Fetch = Callable[[str, tuple[str, ...], tuple[Filter, ...]], Iterator[Sequence[Row]]]

_ID = "invoked_by_id"
OF_CALLER = {"invoked_by_target": "target", "invoked_by_service_name": "target_service_name"}
"""No partition can filter by these columns."""


def with_callers(
    fetch: Fetch, table: str, columns: tuple[str, ...], filters: tuple[Filter, ...]
) -> Iterator[Sequence[Row]]:
    """As ``fetch``."""
    wanted = [name for name in columns if name in OF_CALLER]
    if table not in INVOCATIONS or not wanted:
        yield from fetch(table, columns, filters)
        return
    asked = columns if _ID in columns else (*columns, _ID)
    by, places = asked.index(_ID), [columns.index(name) for name in wanted]
    own = ("id", *(OF_CALLER[name] for name in wanted))
    for page in fetch(table, asked, filters):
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
