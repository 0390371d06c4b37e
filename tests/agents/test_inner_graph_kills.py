"""An inner graph buys no page twice while real processes are killed."""

import asyncio

import pytest

from benchmarks.harness.cluster import serving
from holdfast import Client
from tests.waiting import until

APP = "tests.agents.research_app"
MIB = 1024 * 1024
SECONDS_MAX = 240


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
            assert await handle.result() == ["intact"]
    pages = [str(number) for number, size in enumerate(plan) if isinstance(size, int)]
    assert (tmp_path / "run").read_text().split() == pages
