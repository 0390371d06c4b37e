"""Finishes the graph runs of a release that recorded fingerprints and plain dicts, and made wrapped tools one step."""

import asyncio

import pytest

from holdfast import Client
from holdfast.agents import AgentItem, ApprovalPending
from tests.agents.differential.graph_app import GRAPHS, WRAPPERS
from tests.system import site as sites
from tests.system.releases import FOURTH, environment_of


@pytest.mark.slow(30)
@pytest.mark.needs("git history")
async def test_open_runs_finish_without_repeating_an_effect(tmp_path):
    async def request_of(handle):
        async for item in handle.stream(AgentItem):
            if isinstance(item, ApprovalPending):
                return item.id
        raise AssertionError("the run has ended without asking")

    ledger, earlier = tmp_path / "ledger", environment_of(FOURTH, tmp_path)
    with sites.create(tmp_path, "--set", "services.retry_max_interval=1s") as site:
        site.start_node()
        app = site.start_endpoint("tests.agents.differential.graph_app", LEDGER=str(ledger), **earlier)
        async with Client(f"127.0.0.1:{site.port + 1}", timeout=120) as client, asyncio.timeout(120):
            handles = {name: await client.send_by_name("graphs", "run", name) for name in GRAPHS}
            requests = {name: await request_of(handle) for name, handle in handles.items()}
            app.kill()
            del app.environment["PYTHONPATH"]
            await asyncio.to_thread(app.start)
            for name, request in requests.items():
                await client.resolve_awakeable(request, name != "values")
            for handle in handles.values():
                await handle.result()
    expected = [f"{name}: {effect}" for name in WRAPPERS for effect in ("mail", "refund")]
    assert sorted(ledger.read_text().splitlines()) == sorted([*expected, "values: group", "values: z a released"])
