"""The columns about an invocation's caller are filled in across partitions."""

from __future__ import annotations

from collections.abc import Iterator

from holdfast_cluster.admin.sql.callers import with_callers
from holdfast_cluster.admin.sql.columns import Row
from holdfast_cluster.admin.sql.scan.pages import Filter

CALLED = [("a", "shop/buy", "inv_1"), ("b", None, "inv_2"), ("c", None, None), ("d", None, "inv_gone")]
CALLERS = {"inv_2": "shop/sell"}


def fetch(table: str, columns: tuple[str, ...], filters: tuple[Filter, ...]) -> Iterator[list[Row]]:
    if columns == ("id", "target"):
        yield [(value, CALLERS[value]) for value in filters[0].values if value in CALLERS]
    else:
        assert (columns, filters) == (("id", "invoked_by_target", "invoked_by_id"), ())
        yield list(CALLED)


def test_callers_in_other_partitions_are_looked_up() -> None:
    (page,) = with_callers(fetch, "sys_invocation", ("id", "invoked_by_target"), ())
    assert page == [("a", "shop/buy"), ("b", "shop/sell"), ("c", None), ("d", None)]
