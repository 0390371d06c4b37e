"""A held permit on three real nodes: it outlasts a lost leader, and waits for the thread of a killed holder."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from benchmarks.harness.cluster import serving
from holdfast import Client
from tests.system.features.holding_app import use
from tests.waiting import until


@pytest.mark.slow
@pytest.mark.long
async def test_one_holder_at_a_time_through_a_kill_and_a_lost_node(tmp_path: Path) -> None:
    def ledger() -> list[str]:
        path = tmp_path / "ledger"
        return path.read_text().splitlines() if path.exists() else []

    with serving("tests.system.features.holding_app", tmp_path) as (cluster, _):
        lost = cluster.leader_of_most()
        async with Client(cluster.grpc[(lost + 1) % 3], timeout=120) as client:

            async def start(name: str):
                return await client.send(use, str(tmp_path), name, idempotency_key=name, headers={"x-tenant": name})

            async def until_suspended(handle) -> None:
                async with asyncio.timeout(120):
                    while (await handle.status()).status != "suspended":  # noqa: ASYNC110
                        await asyncio.sleep(0.05)

            killed = await start("killed")
            await until(ledger)
            await killed.kill()
            second = await start("second")
            await until_suspended(second)
            for name in ("killed", "second", "third"):
                (tmp_path / f"{name}.go").touch()
            await until(lambda: "end second 0" in ledger(), 120)
            third = await start("third")
            for handle in (second, third):
                await until_suspended(handle)
            cluster.nodes[lost].kill()
            await client.signal(third.id, "leave", "")
            assert "begin third 0" not in ledger()
            await client.signal(second.id, "leave", "")
            assert [await second.result(), await third.result()] == ["second", "third"]
    assert ledger() == [f"{event} {name} 0" for name in ("killed", "second", "third") for event in ("begin", "end")]
