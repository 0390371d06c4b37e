"""An inner graph buys no page twice while real processes are killed or upgraded."""

import asyncio

import pytest

from benchmarks.harness.cluster import serving
from holdfast import Client
from holdfast.agents import AgentItem
from tests.system.harness import site as sites
from tests.system.harness.releases import FIFTH, environment_of
from tests.waiting import until

APP = "tests.agents.research_app"
MIB = 1024 * 1024
SECONDS_MAX = 240


async def check_finishes(handle, ledger, plan):
    assert await handle.result() == ["intact"]
    assert ledger.read_text().split() == [str(number) for number, size in enumerate(plan) if isinstance(size, int)]


@pytest.mark.slow(30)
@pytest.mark.needs("git history")
async def test_runs_that_release_0_5_left_open_finish_and_grow_beyond_its_limit(tmp_path):
    plans = {
        "running": [9_000, 9_000, "flush", "upgraded", MIB, "fail", 10],
        "asking": [200_000, 200_000, "ask", MIB, "fail", 10],
    }
    earlier = environment_of(FIFTH, tmp_path)
    with sites.create(tmp_path, "--set", "services.retry_max_interval=1s") as site:
        site.node.environment |= earlier
        site.start_node()
        app = site.start_endpoint(APP, RESEARCH_DIRECTORY=str(tmp_path), **earlier)
        async with Client(f"127.0.0.1:{site.port + 1}", timeout=SECONDS_MAX) as client, asyncio.timeout(SECONDS_MAX):
            handles = {
                name: await client.send_by_name("research", "run", {"name": name, "plan": plan})
                for name, plan in plans.items()
            }
            request = await anext(handles["asking"].stream(AgentItem))
            await until((tmp_path / "running reached 3").exists, SECONDS_MAX)
            for process in (app, site.node):
                process.kill()
                del process.environment["PYTHONPATH"]
            (tmp_path / "upgraded").touch()
            await asyncio.to_thread(app.start)
            await asyncio.to_thread(site.start_node)
            await client.resolve_awakeable(request.id, True)
            for name, handle in handles.items():
                await check_finishes(handle, tmp_path / name, plans[name])


@pytest.mark.slow(90)
@pytest.mark.long
async def test_twelve_mebibytes_survive_the_loss_of_the_app_together_with_each_node(tmp_path):
    plan = [each for number in range(3) for each in (*[MIB] * 4, f"killed {number}")]
    with serving(APP, tmp_path, RESEARCH_DIRECTORY=str(tmp_path)) as (cluster, app):
        async with Client("ipv4:" + ",".join(cluster.grpc), timeout=SECONDS_MAX) as client:
            handle = await client.send_by_name("research", "run", {"name": "run", "plan": plan})
            for number, node in enumerate(cluster.nodes):
                await until((tmp_path / f"run reached {5 * number + 4}").exists, SECONDS_MAX)
                app.kill()
                node.kill()
                (reached := tmp_path / f"run reached {5 * number + 4}").unlink()
                await asyncio.to_thread(app.start)
                await until(reached.exists, SECONDS_MAX)
                node.start()
                await asyncio.to_thread(cluster.wait_until_ready, range(3))
                (tmp_path / f"killed {number}").touch()
            await check_finishes(handle, tmp_path / "run", plan)
