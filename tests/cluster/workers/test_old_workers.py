"""A worker of an SDK before 0.10.0 changes nothing on a node, and operators see why its work waits."""

import asyncio
import json

import grpc
import pytest

from holdfast.discovery import manifest
from holdfast_cluster.admin.workers.grpc_api import WorkersServicer
from holdfast_cluster.core.routing.admin_error import Refused
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import worker_pb2 as pb
from holdfast_proto import worker_pb2_grpc
from holdfast_proto.version import describe_old_release
from tests.cluster.real_node import start_node
from tests.cluster.workers.helpers import command, labelled, soon, worker
from tests.shared_nodes import shared

pytestmark = pytest.mark.discards_work

OLD = "holdfast-python/0.9.0"
REFUSAL = describe_old_release(f"the worker ({OLD})")


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    started = start_node(tmp_path_factory.mktemp("node"))
    yield shared(started, started.address)
    started.process.kill()
    assert "Traceback" not in started.process.log.read_text()


def old_request(version: str, service) -> pb.RegisterRequest:
    request = pb.RegisterRequest(version=version, manifest=manifest([service]))
    request.manifest.sdk = OLD
    return request


async def register_old(node, version: str, service) -> tuple[grpc.StatusCode, str]:
    async with grpc.aio.insecure_channel(node.address) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await worker_pb2_grpc.WorkersStub(channel).Register(old_request(version, service))
    return refused.value.code(), refused.value.details()


async def test_its_registration_is_refused_and_changes_no_version_or_schedule(node):
    def stored():
        versions = node.json("workers", "list")["versions"]
        return [each["deployment"]["id"] for each in versions], node.json("schedules", "list")

    async with worker(node, "shop-1", labelled("shop", "new")):
        before = await asyncio.to_thread(stored)
        refused = await register_old(node, "shop-2", labelled("shop", "old", every="1h"))
        assert refused == (grpc.StatusCode.FAILED_PRECONDITION, REFUSAL)
        assert await asyncio.to_thread(stored) == before
    assert REFUSAL in node.process.log.read_text()


async def test_the_leader_refuses_it_too_since_a_node_of_0_10_passes_it_on():
    with pytest.raises(Refused) as refused:
        await WorkersServicer.register_at_leader(None, old_request("v1", labelled("shop", "old")))
    assert refused.value.message == REFUSAL


async def test_status_and_why_name_it_until_a_new_worker_continues_the_work(node):
    service = labelled("bank", "new")
    async with worker(node, "bank-1", service):
        pass
    sent = json.loads(await command(node, "send", "bank/who", "--json"))["invocation_id"]
    await soon(
        lambda: "no worker of version bank-1" in node.cli("invocations", "why", sent).out, "its first failure is stored"
    )
    await register_old(node, "bank-1", service)
    await soon(lambda: REFUSAL in " ".join(node.cli("invocations", "why", sent).out.split()), "why names the cause")
    await soon(lambda: "OLD_WORKERS" in node.cli("status", "--json").out.upper(), "status names the cause")
    async with worker(node, "bank-1", service):
        assert json.loads(await command(node, "invocations", "attach", sent)) == "new"


async def test_its_session_ends_with_the_message(node):
    async with worker(node, "mail-1", labelled("mail", "new")):
        versions = (await asyncio.to_thread(node.json, "workers", "list"))["versions"]
    metadata = (
        ("holdfast-deployment", next(each["deployment"]["id"] for each in versions if each["version"] == "mail-1")),
        ("holdfast-worker", "w"),
        ("holdfast-node", (await asyncio.to_thread(node.json, "status"))["node"]),
    )
    hello = ep.Hello(session_version=1, stream_credit_bytes=1, session_credit_bytes=1, peer=OLD)
    async with grpc.aio.insecure_channel(node.address) as channel:
        session = worker_pb2_grpc.WorkersStub(channel).Session(metadata=metadata, timeout=60)
        await session.write(ep.SessionFlush(hello=hello))
        with pytest.raises(grpc.aio.AioRpcError) as ended:
            async for _ in session:
                pass
        assert ended.value.details() == describe_old_release(f"worker w ({OLD})")
