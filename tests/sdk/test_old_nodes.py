"""Workers and apps refuse a node of a release before 0.10.0, log that once, and go on when it is upgraded."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from holdfast import Context, Service, asgi
from holdfast.endpoint import Endpoint
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import worker_pb2 as pb
from holdfast_proto.endpoint_pb2_grpc import EndpointStub
from holdfast_proto.features.workers import FULL_SHARE, NODE_METADATA
from holdfast_proto.version import describe_old_node
from holdfast_proto.worker_pb2_grpc import WorkersServicer, add_WorkersServicer_to_server
from tests.sdk.test_http_apps import opening, post
from tests.sdk.test_session_bad_input import RUNNING
from tests.waiting import until

greeter = Service("greeter")
asked: list[str] = []


@greeter.handler
async def ask(ctx: Context, name: str = "") -> None:
    asked.append(name)


@pytest.fixture(autouse=True)
def nothing_asked() -> None:
    asked.clear()


def greeting(node: str, *, is_old: bool) -> ep.SessionFlush:
    """Return a node's first message, which already has an attempt."""
    hello = ep.Hello(session_version=1, peer=node, takes_offers=not is_old)
    hello.stream_credit_bytes = hello.session_credit_bytes = 1 << 20
    return ep.SessionFlush(hello=hello, stream_ids=[1], frames=[RUNNING])


def problems(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.name == "holdfast" and each.levelno >= logging.WARNING]


class Cluster(WorkersServicer):
    """Two nodes behind one port."""

    def __init__(self) -> None:
        self.address = ""
        self.is_old = {"n1": True, "n2": False}
        self.calls = Counter[str]()
        self.greeted_by_worker: list[str] = []

    async def Register(self, request: pb.RegisterRequest, context: Any) -> pb.RegisterResponse:
        return pb.RegisterResponse(deployment_id="dp_1", share=FULL_SHARE)

    async def ListNodes(self, request: pb.ListNodesRequest, context: Any) -> pb.ListNodesResponse:
        return pb.ListNodesResponse(nodes=dict.fromkeys(self.is_old, self.address), reachable=self.is_old)

    async def Session(self, flushes: AsyncIterator[ep.SessionFlush], context: Any) -> None:
        node = dict(context.invocation_metadata())[NODE_METADATA]
        self.calls[node] += 1

        async def read() -> None:
            async for flush in flushes:
                if flush.HasField("hello"):
                    self.greeted_by_worker.append(node)

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(read())
            await asyncio.sleep(0.05)  # A worker that did not wait for the hello would have sent its own by now.
            await context.write(greeting(node, is_old=self.is_old[node]))


async def test_a_worker_uses_only_the_upgraded_nodes(caplog: pytest.LogCaptureFixture, monkeypatch) -> None:
    monkeypatch.setattr("holdfast._serving.worker.connector.HELLO_FIRST_SECONDS_MAX", 60)
    monkeypatch.setattr("holdfast._serving.worker.connector.ACKNOWLEDGE_SECONDS_MAX", 0)
    monkeypatch.setattr("holdfast._serving.sessions.session_host.CLOSE_SECONDS_MAX", 0)
    cluster, server = Cluster(), grpc.aio.server()
    add_WorkersServicer_to_server(cluster, server)
    cluster.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    worker = Endpoint([greeter], connect=cluster.address, version="v1")
    try:
        await worker.start()
        await until(lambda: cluster.calls["n1"] >= 3 and cluster.greeted_by_worker and asked)
        assert cluster.greeted_by_worker == ["n2"], "a node that has got the hello would count lost attempts"
        assert asked == ["Ada"]
        cluster.is_old["n1"] = False
        await until(lambda: len(asked) == len(cluster.greeted_by_worker) == 2)
        assert problems(caplog) == [describe_old_node("the node n1")]
    finally:
        await worker.stop()
        await server.stop(None)


async def test_an_endpoint_ends_the_session_without_its_hello(caplog: pytest.LogCaptureFixture) -> None:
    async with (
        Endpoint([greeter]).running("127.0.0.1:0") as port,
        grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel,
    ):

        async def answer(*, is_old: bool) -> ep.SessionFlush:
            session = EndpointStub(channel).Session()
            await session.write(greeting("n1", is_old=is_old))
            return await session.read()

        for _ in range(3):
            with pytest.raises(grpc.aio.AioRpcError) as ended:
                await answer(is_old=True)
            assert ended.value.details() == describe_old_node("the node n1")
        assert (asked, problems(caplog)) == ([], [describe_old_node("the node n1")])
        assert (await answer(is_old=False)).HasField("hello")
        await until(lambda: asked)
        with pytest.raises(grpc.aio.AioRpcError):
            await answer(is_old=True)
        assert len(problems(caplog)) == 2, "the node has gone back"


async def test_an_http_app_asks_the_node_to_try_again_later(caplog: pytest.LogCaptureFixture) -> None:
    app = asgi.app([greeter], log_level=None)
    for _ in range(3):
        refused = await post(app, "/invoke/greeter/ask", [opening("", features=6)])
        assert (refused.status, b"retry-after" in refused.headers) == (503, True)
    assert not asked
    assert [each for each in problems(caplog) if "upgrade the nodes first" in each] == [refused.body.decode().strip()]
    assert (await post(app, "/invoke/greeter/ask", [opening("", features=7)])).status == 200
    assert asked == [""]
    await app.close()
