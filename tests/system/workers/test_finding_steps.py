"""With several workers, the next attempt after a lost node goes to the worker that still runs the invocation's step."""

from __future__ import annotations

import asyncio
import os
import signal
from collections import Counter
from contextlib import AsyncExitStack

import pytest

from benchmarks.harness.cluster import Cluster
from benchmarks.harness.processes import PORTS_PER_NODE, free_ports
from holdfast import Client, Context, Service
from tests.cluster.real_node import RealNode, start_node
from tests.cluster.workers.helpers import listed, soon, worker
from tests.waiting import until

pytestmark = pytest.mark.slow

WORKERS = 3
CALLS = 24


class Payments:
    """A service whose step runs until the test lets it end."""

    def __init__(self) -> None:
        self.runs, self.executions, self.cancelled = Counter(), Counter(), []
        self.release = asyncio.Event()
        self.service = Service("payments")

        @self.service.handler
        async def pay(ctx: Context, number: int) -> int:
            self.runs[number] += 1
            return await ctx.step(at_most_once=number % 2 == 0)(self.charge, number)

        self.pay = pay

    async def charge(self, number: int) -> int:
        self.executions[number] += 1
        try:
            await self.release.wait()
        except asyncio.CancelledError:
            self.cancelled.append(number)
            raise
        return number

    async def start(self, node: RealNode) -> None:
        """Send the calls, and wait until the commands of their steps are stored."""
        async with Client(node.address) as client:
            for number in range(CALLS):
                await client.send(self.pay, number, idempotency_key=str(number))
        await until(lambda: len(self.executions) == CALLS)
        query = "SELECT count(*) AS stored FROM sys_journal WHERE entry_type = 'Command: Run'"
        await soon(lambda: node.json("sql", query)["rows"] == [{"stored": CALLS}], "the steps are stored")

    async def check(self, node: RealNode) -> None:
        self.release.set()
        async with Client(node.address) as client:
            results = [await client.call(self.pay, number, idempotency_key=str(number)) for number in range(CALLS)]
        assert results == list(range(CALLS))
        assert (set(self.executions.values()), self.cancelled) == ({1}, [])


async def test_steps_are_found_after_a_restart_of_the_only_node(tmp_path):
    ports, payments = ("--port-base", str(free_ports(PORTS_PER_NODE))), Payments()
    node = await asyncio.to_thread(start_node, tmp_path, *ports)
    try:
        async with AsyncExitStack() as stack:
            for _ in range(WORKERS):
                await stack.enter_async_context(worker(node, "1", payments.service))
            await payments.start(node)
            await asyncio.to_thread(node.process.kill)
            node = await asyncio.to_thread(start_node, tmp_path, *ports)
            await until(lambda: min(payments.runs.values()) > 1)
            await payments.check(node)
    finally:
        node.process.kill()
    assert "Traceback" not in node.process.log.read_text()


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
@pytest.mark.long
async def test_steps_are_found_by_a_new_leader(tmp_path, fault):
    cluster, payments = Cluster(tmp_path), Payments()
    try:
        await asyncio.to_thread(cluster.start)
        node = RealNode(cluster.directory, cluster.nodes[0], grpc=cluster.ports[0] + 1)
        async with AsyncExitStack() as stack:
            for _ in range(WORKERS):
                await stack.enter_async_context(worker(node, "1", payments.service))
            await soon(lambda: all(each["nodes"] == cluster.names for each in listed(node, "1")), "all sessions")
            await payments.start(node)
            lost = cluster.nodes[1]
            os.kill(lost.pid, fault)
            stack.callback(lost.kill)
            await until(lambda: max(payments.runs.values()) > 1)
            lost.kill()  # Otherwise a request for a result could wait for the frozen node.
            await payments.check(node)
    finally:
        cluster.close()
    assert not any("Traceback" in each.log.read_text() for each in cluster.nodes)
