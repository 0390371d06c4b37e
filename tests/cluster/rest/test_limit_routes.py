"""The route that lists limits, on a node in this process."""

from holdfast_cluster.admin.sql.query import Answer, Queries
from tests.cluster.admin.live_node import live_node


async def test_the_list_of_limits_reports_an_unreachable_partition(tmp_path, monkeypatch):
    run = Queries.run

    async def run_without_partition_0(self, statement, encode, caller):
        missing = {0: "it has no leader"} if "FROM limits " in statement else {}
        return await run(self, statement, lambda answer: encode(Answer(answer.result, missing)), caller)

    async with live_node(tmp_path) as live:
        assert "missing" not in await live.ok("GET", "/limits")
        monkeypatch.setattr(Queries, "run", run_without_partition_0)
        assert (await live.ok("GET", "/limits"))["missing"] == [{"partition": 0, "reason": "it has no leader"}]
