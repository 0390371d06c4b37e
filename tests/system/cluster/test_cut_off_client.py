"""A client whose node is cut off from the others finishes its requests through those, once each."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from benchmarks.systems.wired_cluster import wired_cluster
from holdfast import Client
from tests.sdk.client.ledger_app import book, chatty, job
from tests.sdk.client.listed_order import use_listed_order


@pytest.mark.slow(15)
@pytest.mark.long
async def test_requests_of_each_kind_leave_a_cut_off_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    use_listed_order(monkeypatch)
    ledger = tmp_path / "ledger"
    async with (
        wired_cluster("tests.sdk.client.ledger_app", tmp_path, LEDGER=str(ledger)) as cluster,
        Client("ipv4:" + ",".join(cluster.grpc), timeout=90) as client,
    ):

        async def send(name: str) -> str:
            return await (await client.send(job, name)).result()

        running = asyncio.gather(client.call(job, "running", 3), (await client.send(job, "attached", 3)).result())
        items = aiter((await client.send(chatty, 3)).stream())
        assert await anext(items) == "before"
        cluster.isolate(0)
        late = asyncio.gather(client.call(job, "late"), client.call(book["a"], "keyed"), send("sent"))
        assert [item async for item in items] == ["after"]
        names = [*await running, *await late]
        assert not await asyncio.to_thread(cluster.is_ready, 0)
    assert names == ["running", "attached", "late", "keyed", "sent"]
    assert sorted(ledger.read_text().split()) == sorted(names)
