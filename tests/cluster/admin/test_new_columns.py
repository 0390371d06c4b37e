"""During a rolling upgrade, a query may name a column that some partition's leader does not know."""

import pytest

from holdfast_cluster.admin.sql.partition_reader import NEW_COLUMNS, PartitionReader
from holdfast_cluster.admin.sql.scan.pages import Filter, Page, Scan
from holdfast_cluster.core.routing.admin_error import InvalidRequest, Unavailable


async def test_new_columns_are_null_in_the_rows_of_a_leader_of_the_previous_release(monkeypatch):
    async def previous_release(self, number, scan):
        if NEW_COLUMNS & {*scan.columns, *(each.column for each in scan.filters)}:
            raise InvalidRequest("this release does not know all columns of sys_invocation")
        return Page([scan.columns])

    monkeypatch.setattr(PartitionReader, "_read_rows", previous_release)
    reader = PartitionReader.__new__(PartitionReader)
    page = await reader.fetch_remote_page(0, Scan("sys_invocation", ("id", "detailed_status", "status")))
    assert page.rows == [("id", None, "status")]
    filtered = Scan("sys_invocation", ("id",), (Filter("detailed_status", "=", ("held",)),))
    with pytest.raises(Unavailable, match="can't select by detailed_status"):
        await reader.fetch_remote_page(0, filtered)
