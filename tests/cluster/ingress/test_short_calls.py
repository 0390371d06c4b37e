"""A burst of short calls on a real node: how many run at once, and what SQL reports about them."""

import asyncio
import json

from holdfast import Context, Endpoint, Service
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.node.node import Node
from tests.cluster.ingress.raw_http import connect
from tests.waiting import until

JSON = "application/json"
LIMIT, CALLS = 3, 12


async def test_no_more_attempts_run_than_the_limit_and_sql_reports_them_as_running(tmp_path):
    jobs, gate, working, peaks = Service("jobs"), asyncio.Event(), set(), []

    @jobs.handler
    async def work(ctx: Context, number: int) -> None:
        async def step() -> None:
            working.add(number)
            peaks.append(len(working))
            await gate.wait()
            working.remove(number)

        await ctx.run(step)

    settings = {"node.data_dir": str(tmp_path), "listen.port_base": 0, "node.partitions": 1}
    node = await Node.start(load(None, {}, settings | {"invoker.concurrent_attempts_max": LIMIT}))

    async def call(number):
        async with connect(node.http.port) as client:
            return (await client.ask("POST", "/jobs/work", b"%d" % number, content_type=JSON)).status

    async def statuses():
        query = json.dumps({"query": "SELECT status FROM sys_invocation WHERE status <> 'completed'"}).encode()
        async with connect(node.admin.port) as client:
            answer = await client.ask("POST", "/query", query, content_type=JSON, accept=JSON)
        return sorted(row["status"] for row in json.loads(answer.body)["rows"])

    try:
        async with Endpoint([jobs]).running("127.0.0.1:0") as port, asyncio.timeout(60):
            await node.deployment_admin.register(f"127.0.0.1:{port}")
            calls = asyncio.gather(*map(call, range(CALLS)))
            await until(lambda: len(working) >= LIMIT)
            found = []
            while len(found) < CALLS:
                found = await statuses()
            assert found == ["ready"] * (CALLS - LIMIT) + ["running"] * LIMIT
            gate.set()
            assert await calls == [200] * CALLS
    finally:
        await node.stop()
    assert (len(peaks), max(peaks)) == (CALLS, LIMIT)
