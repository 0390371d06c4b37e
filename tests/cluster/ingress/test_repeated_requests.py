"""Requests that resemble earlier ones, on a real node: their order, their errors and the cache of their heads."""

from __future__ import annotations

import asyncio
import gc
from collections import defaultdict
from pathlib import Path
from random import Random

import pytest

from benchmarks.harness.processes import PORTS_PER_NODE, free_ports
from holdfast import Context, Endpoint, ObjectContext, Service, VirtualObject
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.core.http.message import Request
from holdfast_cluster.core.ingress.http_api import IngressHttp
from holdfast_cluster.node.node import Node
from tests.cluster.ingress.raw_http import RawClient, connect
from tests.waiting import until

JSON = "application/json"
bench = Service("bench")
door = VirtualObject("door")


@bench.handler
async def greet(ctx: Context, name: str) -> str:
    return await ctx.run(lambda: f"Hello {name}")


@door.handler
async def knock(ctx: ObjectContext, name: str) -> str:
    return f"{ctx.key} is open, {name}"


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.slow
@pytest.mark.sampled(2)
async def test_requests_to_an_object_run_in_the_order_in_which_they_arrive(tmp_path: Path, nodes: int) -> None:
    queue, ran, dice = VirtualObject("queue"), defaultdict(list), Random(1)

    @queue.handler
    async def take(ctx: ObjectContext, number: int) -> None:
        await ctx.run(ran[ctx.key].append, number)

    async def pipelined(client: RawClient, key: str, kinds: tuple[str, ...]) -> None:
        for number, kind in enumerate(dice.choices(kinds, k=30)):
            path = f"/queue/{key}/take{'/send' if kind == 'send' else ''}"
            headers = {"idempotency_key": str(number)} if kind == "key" else {}
            body = b"%d" % number + b" " * 70_000 * (kind == "large")
            client.request("POST", path, body, content_type=JSON, **headers)
            if dice.random() < 0.1:
                await asyncio.sleep(0)
        await until(lambda: len(ran[key]) == 30, 60)

    first = free_ports(PORTS_PER_NODE * nodes)
    common = {"node.partitions": 3, "invoker.concurrent_attempts_max": 20}
    if nodes > 1:
        places = ",".join(f"n{n}=127.0.0.1:{first + PORTS_PER_NODE * n + 3}" for n in range(nodes))
        common |= {"cluster.nodes": places}
    own = [
        {"node.name": f"n{n}", "node.data_dir": str(tmp_path / str(n)), "listen.port_base": first + PORTS_PER_NODE * n}
        for n in range(nodes)
    ]
    cluster = await asyncio.gather(*[Node.start(load(None, {}, common | each)) for each in own])
    try:
        await until(lambda: all(node.router.ready for node in cluster), 60)
        async with Endpoint([queue]).running("127.0.0.1:0") as port:
            leader = next(node for node in cluster if node.router.local(0))
            await leader.deployment_admin.register(f"127.0.0.1:{port}")
            await until(lambda: all("queue" in node.core.catalog.services for node in cluster))
            for number, kinds in enumerate([("call",), ("call", "key"), ("call",) * 5 + ("send", "large")] * 3):
                async with connect(dice.choice(cluster).http.port) as one, connect(cluster[0].http.port) as two:
                    await asyncio.gather(pipelined(one, f"a{number}", kinds), pipelined(two, f"b{number}", kinds))
        assert {key: found for key, found in ran.items() if found != list(range(30))} == {}
    finally:
        await asyncio.gather(*[node.stop() for node in cluster])


NAMES = ("Ada", "Bob", "Cyd", "Dan")  # several requests with the same head, so that it gets cached


async def by_http(node: Node, headers: dict[str, str], path: str = "/bench/greet") -> list[bytes]:
    async with connect(node.http.port) as client:
        answers = [
            await client.ask("POST", path, f'"{name}"'.encode(), content_type="application/json", **headers)
            for name in NAMES
        ]
    return [answer.body for answer in answers]


async def test_the_fast_path_resumes_after_a_change_of_the_catalog(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gc.collect()  # The garbage of earlier tests may contain requests.
    parsed: list[bytes] = []
    handle = IngressHttp._handle
    monkeypatch.setattr(
        IngressHttp, "_handle", lambda self, request, to: (parsed.append(request.body), handle(self, request, to))
    )
    node = await Node.start(load(None, {}, {"node.data_dir": str(tmp_path), "listen.port_base": 0}))
    try:
        async with Endpoint([bench]).running("127.0.0.1:0") as port, Endpoint([door]).running("127.0.0.1:0") as other:
            await node.deployment_admin.register(f"127.0.0.1:{port}")
            assert len(await by_http(node, {})) == len(await by_http(node, {})) == len(NAMES)
            parsed.clear()
            await node.deployment_admin.register(f"127.0.0.1:{other}")
            assert await by_http(node, {}) == [f'"Hello {name}"'.encode() for name in NAMES]
        assert parsed == [b'"Ada"']
        assert not any(b"Ada" in each.body for each in gc.get_objects() if type(each) is Request), "none is kept"
    finally:
        await node.stop()


async def test_the_fast_path_refuses_the_same_requests_as_the_ordinary_one(tmp_path: Path) -> None:
    """Later requests have a cached head, which is not parsed again."""
    node = await Node.start(load(None, {}, {"node.data_dir": str(tmp_path), "listen.port_base": 0}))
    try:
        async with Endpoint([bench]).running("127.0.0.1:0") as port, connect(node.http.port) as client:
            await node.deployment_admin.register(f"127.0.0.1:{port}")
            for body, kind, status in ((b"x=1", "text/csv", 400), (b'"Ada"', "application/json", 200)) * 4:
                assert (await client.ask("POST", "/bench/greet", body, content_type=kind)).status == status
            node.ingress.requests.count_max = 0
            for _ in NAMES:
                assert (
                    await client.ask("POST", "/bench/greet", b'"Ada"', content_type="application/json")
                ).status == 429
    finally:
        await node.stop()
