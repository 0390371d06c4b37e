"""Moves runs with MCP servers from a process of release 0.6.0 to one of this code, and back."""

import asyncio
import signal

import pytest

from holdfast import Client
from holdfast.agents import AgentItem, ApprovalPending
from holdfast_proto import admin_pb2
from tests.agents.differential.chats import calling
from tests.agents.providers.server import providing
from tests.agents.shops import ADD, ORDER, SECONDS_MAX, StdioShop
from tests.system.harness import site as sites
from tests.system.harness.releases import SIXTH, environment_of

FRAMEWORKS = ["openai_agents", "pydantic_ai"]
CONFIRM = [("confirm", {})]


async def approval_of(handle, number):
    seen = []
    async for item in handle.stream(AgentItem):
        if isinstance(item, ApprovalPending) and item.id not in seen:
            seen.append(item.id)
            if len(seen) == number:
                return item.id
    raise AssertionError("the run has ended without asking")


@pytest.mark.slow(60)
@pytest.mark.long
@pytest.mark.needs("git history")
async def test_open_runs_report_their_loss_and_finish_after_a_rollback(tmp_path):
    async def approvals(number):
        return [await approval_of(handle, number) for handle in handles]

    async def approve(number):
        for approval in await approvals(number):
            await client.resolve_awakeable(approval, True)

    (folder := tmp_path / "current").mkdir()
    shop, earlier = StdioShop(folder), environment_of(SIXTH, tmp_path) | {"SHOP": str(tmp_path)}
    with (
        providing("chat", calling(ADD, CONFIRM, ADD, CONFIRM, ORDER, CONFIRM)) as provider,
        sites.create(tmp_path, "--set", "services.retry_max_interval=1s") as site,
    ):
        site.start_node()
        app = site.start_endpoint("tests.agents.shop_app", PROVIDER=provider.url, **earlier)
        async with Client(site.address, timeout=SECONDS_MAX) as client, asyncio.timeout(SECONDS_MAX):
            handles = [await client.send_by_name("shop", "buy", name) for name in FRAMEWORKS]
            await approvals(1)
            app.kill()
            del app.environment["PYTHONPATH"]
            app.environment["SHOP"] = str(folder)
            await asyncio.to_thread(app.start)
            await approve(1)
            await approve(2)
            await approvals(3)
            assert len(shop.sessions()) == 2
            await asyncio.to_thread(app.end, signal.SIGTERM, SECONDS_MAX)
            assert not shop.sessions()
            app.environment.update(earlier)
            await asyncio.to_thread(app.start)
            await approve(3)
            for handle in handles:
                await handle.result()
        with site.admin() as admin:
            for handle in handles:
                detail = admin.GetInvocation(admin_pb2.GetInvocationRequest(id=handle.id, logs=True))
                assert str(detail.logs).count("was lost") == 1
    expected = [f"{tool}: {name}" for tool in ("add", "order") for name in FRAMEWORKS]
    assert sorted(shop.ledger.read_text().splitlines()) == expected
