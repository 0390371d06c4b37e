"""During a rolling upgrade, a query may name a column that some partition's leader does not know."""

import pytest

from holdfast_cluster.admin.sql.columns import REDACTED_WAITS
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


async def test_the_waits_of_a_leader_of_0_6_0_are_redacted_here_and_its_other_columns_are_kept(monkeypatch):
    row = {"batch_id": "inv_1", "waiting_for": '["call of shop/pay 4711"]'}

    async def previous_release(self, number, scan):
        if REDACTED_WAITS in scan.columns:
            raise InvalidRequest("this release does not know all columns of sys_invocation")
        return Page([tuple(row[name] for name in scan.columns)])

    monkeypatch.setattr(PartitionReader, "_read_rows", previous_release)
    reader = PartitionReader.__new__(PartitionReader)
    page = await reader.fetch_remote_page(0, Scan("sys_invocation", (*row, REDACTED_WAITS)))
    assert page.rows == [(*row.values(), '["call of shop/pay (hidden)"]')]
