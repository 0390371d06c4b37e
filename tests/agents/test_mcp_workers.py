"""A run returns to the worker that has its MCP session. The workers run in this process, against a real node."""

import asyncio

import agents
import pytest

from holdfast import Client, Context, Endpoint, Service
from holdfast.adapters import current_context
from holdfast.agents.openai_agents import durable
from holdfast_proto import admin_pb2
from tests.agents.differential.chats import calling
from tests.agents.providers.clients import model_of
from tests.agents.providers.server import providing
from tests.agents.shops import ADD, ORDER, SECONDS_MAX, StdioShop
from tests.system.harness import site as sites
from tests.waiting import until

ITEMS = ["gin", "rum", "tea"]


@pytest.mark.slow(10)
@pytest.mark.parametrize("restarts_node", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.long
async def test_waiting_runs_keep_their_baskets_when_another_worker_has_joined(tmp_path, restarts_node):
    service, approvals = Service("shop"), {}

    @agents.function_tool
    async def confirm() -> str:
        ctx = current_context()
        approvals[ctx.id] = (answer := ctx.awakeable(str)).id
        return await answer

    @service.handler(inactivity_timeout=SECONDS_MAX if restarts_node else 1)
    async def buy(ctx: Context, item: str) -> None:
        await buyer.run(item)

    def is_waiting(handle):
        return handle.id in approvals and (restarts_node or site.invocation(handle.id).status == admin_pb2.SUSPENDED)

    def sessions_up():
        return site.node.log.read_text().count("of version one is up")

    with (
        StdioShop(tmp_path) as shop,
        providing("chat", calling(ADD, [("confirm", {})], ORDER)) as provider,
        sites.create(tmp_path) as site,
    ):
        agent = agents.Agent(
            "a", model=model_of("openai_agents", provider), tools=[confirm], mcp_servers=[shop.server()]
        )
        buyer = durable(agent, tools={"confirm": {"durable": False}})
        site.start_node()
        first, second = (Endpoint([service], version="one", connect=site.address) for _ in range(2))
        async with first.running(), Client(site.address, timeout=SECONDS_MAX) as client:
            await until(lambda: sessions_up() == 1)
            handles = [await client.send(buy, item) for item in ITEMS]
            await until(lambda: all(map(is_waiting, handles)))
            async with second.running():
                await until(lambda: sessions_up() == 2)
                if restarts_node:
                    site.node.kill()
                    await asyncio.to_thread(site.start_node)
                    await until(lambda: sessions_up() == 4)
                for handle in handles:
                    await client.resolve_awakeable(approvals[handle.id], "yes")
                    await handle.result()
                assert shop.ledger.read_text().splitlines()[3:] == [f"order: {item}" for item in ITEMS]
                await until(lambda: not shop.sessions())
                assert list(first._servicer._environment.affinity) == []
