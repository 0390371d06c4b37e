"""In a cluster of three nodes, failures name their worker, and the list of workers shows its streak."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace

import pytest

from benchmarks.harness.cluster import Cluster
from holdfast import Context, Endpoint, RetryPolicy, Service, TerminalError
from tests.cluster.real_node import RealNode
from tests.cluster.workers.helpers import call, command, listed, soon, worker

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("failing"))
    try:
        cluster.start()
        yield RealNode(cluster.directory, cluster.nodes[0], grpc=cluster.ports[0] + 1)
    finally:
        cluster.close()


def bank(name: str, may_retry: asyncio.Event | None = None) -> Service:
    service, executions = Service(name), []

    async def log_in() -> None:
        executions.append(None)
        if len(executions) == 1:
            raise ConnectionError("wrong password")
        await may_retry.wait()

    @service.handler
    async def retried(ctx: Context) -> None:
        await ctx.run(log_in)

    @service.handler(retry=RetryPolicy(max_attempts=1))
    async def paused(ctx: Context) -> None:
        raise ConnectionError("wrong password")

    @service.handler(retry=RetryPolicy(max_attempts=1), on_max_attempts="fail")
    async def exhausted(ctx: Context) -> None:
        raise ConnectionError("wrong password")

    @service.handler
    async def terminal(ctx: Context, code: int = 500) -> int:
        if code:
            raise TerminalError("wrong password", code=code)
        return code

    return service


async def name_of(node: RealNode, version: str) -> str:
    [found] = await soon(lambda: [each for each in listed(node, version) if len(each["nodes"]) == 3], "all sessions")
    return found["name"]


async def send(node: RealNode, target: str) -> str:
    return json.loads(await command(node, "send", target, "--json"))["invocation_id"]


async def names(node: RealNode, sent: str, state: str, name: str) -> None:
    await soon(lambda: state in node.cli("invocations", "why", sent).out, state)
    assert f"(on worker {name})" in await command(node, "invocations", "why", sent)
    lines = (await command(node, "invocations", "describe", sent)).splitlines()
    assert ["failed", "on", name] in [line.split() for line in lines]


async def test_each_kind_of_failure_names_its_worker_also_after_a_reset(node):
    may_retry, sent = asyncio.Event(), {}
    states = {"retried": "is retried", "paused": "is paused", "exhausted": "has failed", "terminal": "has failed"}
    async with worker(node, "kinds", bank("kinds", may_retry)):
        first = await name_of(node, "kinds")
        for handler, state in states.items():
            sent[handler] = await send(node, f"kinds/{handler}")
            await names(node, sent[handler], state, first)
        may_retry.set()
        [found] = await asyncio.to_thread(listed, node, "kinds")
        assert {"service": "kinds", "handler": "exhausted", "failures": 1} in found["failure_streaks"]
        await soon(lambda: "has ended" in node.cli("invocations", "why", sent["retried"]).out, "the retry succeeds")
        assert (await command(node, "invocations", "describe", sent["retried"])).count(first) == 1  # In its timeline.

    await command(node, "invocations", "reset", sent["terminal"], "--yes")
    assert first not in await command(node, "invocations", "describe", sent["terminal"])
    async with worker(node, "kinds", bank("kinds")):
        await names(node, sent["terminal"], "has failed", await name_of(node, "kinds"))
        await names(node, sent["paused"], "is paused", first)


async def test_a_streak_adds_up_over_the_nodes_and_one_success_ends_it(node):
    tenant = replace(node, environment={"HOLDFAST_NAMESPACE": "eu"})
    async with Endpoint([bank("bank")], version="streak", connect=node.address, namespace="eu").running():
        await soon(lambda: tenant.cli("workers", "list").code == 0, "the namespace exists")
        name = await name_of(tenant, "streak")
        for key, code in enumerate([500] * 12 + [404]):
            failed = await asyncio.to_thread(tenant.cli, "call", "bank/terminal", str(code), f"--idempotency-key={key}")
            assert ("wrong password" in failed.err, name in failed.err) == (True, False)
        [found] = await asyncio.to_thread(listed, tenant, "streak")
        assert found["failure_streaks"] == [{"service": "bank", "handler": "terminal", "failures": 12}]
        piped = await asyncio.to_thread(tenant.cli, "workers", "list")
        assert any(name in line and line.endswith("12 in bank/terminal") for line in piped.out.splitlines())
        assert name not in await command(node, "workers", "list", "--json")

        await call(tenant, "bank/terminal", "0")
        [found] = await asyncio.to_thread(listed, tenant, "streak")
        assert found["failure_streaks"] == []
