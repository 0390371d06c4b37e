"""A worker's token may send to its services, but gets no result, even on the routes that carry both sends and calls."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

import grpc.aio
import pytest
from msgspec.structs import replace

from holdfast import Client, Credentials, IngressError
from holdfast_cluster.core.http.message import HttpLimits
from holdfast_cluster.core.ingress.grpc_api import GrpcIngress
from holdfast_cluster.core.ingress.http_api import IngressHttp, ingress_permission
from holdfast_cluster.core.ingress.ingress import Ingress
from holdfast_cluster.core.routing.messages import Accepted
from holdfast_cluster.core.security.guards import OPERATOR_METADATA, GrpcGuard, guard_http
from holdfast_cluster.core.security.permissions import INGRESS_PERMISSIONS
from holdfast_cluster.core.security.tokens import Access, Entry, Tokens
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.model.command import Deployment, HandlerType
from holdfast_proto.ingress_pb2 import SendRequest
from holdfast_proto.ingress_pb2_grpc import IngressStub, add_IngressServicer_to_server
from holdfast_proto.names.namespaces import qualify
from tests.cluster.ingress.fakes import COUNTER, GREETER, PUBLISH, FakePartition, handler
from tests.cluster.ingress.raw_http import connect, serving
from tests.cluster.security.token_files import ADA

MAILBOX = replace(COUNTER, name="mailbox", handlers=(handler("send", HandlerType.EXCLUSIVE),))
IN_SHOP = replace(GREETER, name=qualify("shop", "greeter"))
CATALOG = Catalog.of([Deployment("dp_1", "x:1", 0, "sdk", 6, 6, (GREETER, MAILBOX, PUBLISH, IN_SHOP), (1, 1, 1, 1))])


class Grants(Tokens):
    """Gives every token these roles, each for its services."""

    def grant(self, namespaces=None, **roles):
        entries = [
            Entry(role, sha256="", services=tuple(services.split()), namespaces=namespaces)
            for role, services in roles.items()
        ]
        self._access = Access.of("ada", "ada", entries, add_up=True)

    def authenticate(self, given):
        return self._access


@asynccontextmanager
async def ingress_for(**roles):
    """Serve a real ingress, whose partition accepts each send and completes each call."""
    partition, tokens, denials = FakePartition(), Grants(None), []
    tokens.grant(**roles)
    router = partition.router(lambda: CATALOG)
    router.ask = lambda request: request.answered(Accepted(False, 0))
    loop = asyncio.get_running_loop()
    partition.submit = lambda command: loop.call_soon(partition.complete, command.id, b"1")
    ingress = Ingress(router, lambda: CATALOG, lambda: 1_800_000_000_000, deny=denials.append)
    tokens.denied.subscribe(denials.append)
    paths = {f"/holdfast.ingress.v1.Ingress/{name}": needed for name, needed in INGRESS_PERMISSIONS.items()}
    server = grpc.aio.server(interceptors=[GrpcGuard(tokens, paths, paths)])
    add_IngressServicer_to_server(GrpcIngress(ingress), server)
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    guarded = guard_http(IngressHttp(ingress), tokens, ingress_permission, checks_services=True)

    async def http(path, headers=None):
        async with connect(listener.port) as connection:
            head = f"POST {path} HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\ncontent-length: 1"
            head += "".join(f"\r\n{name}: {value}" for name, value in (headers or {}).items())
            connection.send(f"{head}\r\n\r\n1".encode())
            return (await connection.answer()).status

    try:
        async with (
            serving(guarded, HttpLimits()) as listener,
            Client(address, credentials=Credentials(token=ADA)) as client,
        ):
            yield SimpleNamespace(address=address, client=client, http=http, tokens=tokens, denials=denials)
    finally:
        ingress.close()
        await server.stop(None)


async def status_of(request):
    try:
        await request
    except IngressError as error:
        return error.code
    return 200


async def test_a_client_sends_to_the_public_handlers_of_its_services_and_gets_no_result():
    async with ingress_for(worker="greeter") as node:
        client = node.client
        for _ in range(3):  # The first send is unary, and the others use the stream.
            sent = await client.send_by_name("greeter", "greet", 1)
        assert node.denials == [], "the request with which a client probes its stream is no call"
        assert await status_of(client.send_by_name("greeter", "secret", 1)) == 400
        assert await status_of(client.send_by_name("mailbox", "send", 1, key="k")) == 403
        assert await status_of(client.call_by_name("greeter", "greet", 1)) == 403
        assert await status_of(sent.result()) == 403
        assert len(node.denials) == 3


async def test_a_refused_client_can_call_once_its_token_allows_that():
    async with ingress_for(worker="*") as node:
        assert await status_of(node.client.call_by_name("greeter", "greet", 1)) == 403
        node.tokens.grant(ingress="*")
        assert await status_of(node.client.call_by_name("greeter", "greet", 1)) == 200


async def test_over_http_only_sends_are_open_whatever_a_path_is_named():
    expected = {
        "/greeter/greet/send": 202,
        "/holdfast/send/greeter/greet": 202,
        "/mailbox/k/send/send": 202,
        "/greeter/greet/send?delay=soon": 400,
        "/greeter/secret/send": 400,
        "/publish/k/run/send": 403,
        "/greeter/greet": 403,
        "/greeter/resend": 403,
        "/mailbox/k/send": 403,
        "/mailbox/k/send?delayed=1": 403,
        "/holdfast/events/greeter.done/send": 403,
        "/holdfast/output": 403,
        "/holdfast/output?send": 403,
    }
    async with ingress_for(worker="greeter mailbox") as node:
        for _ in range(2):  # The second round finds cached plans.
            assert {path: await node.http(path) for path in expected} == expected


@pytest.mark.parametrize(
    ("roles", "status"),
    [
        ({"worker": "mailbox", "ingress": "greeter"}, 403),
        ({"ingress": "greeter", "worker": "*"}, 403),
        ({"worker": "*", "ingress": "greeter mailbox"}, 200),
        ({"worker": "*", "ingress": "*"}, 200),
    ],
)
async def test_a_workers_grant_neither_widens_nor_narrows_the_calls_of_another_grant(roles, status):
    async with ingress_for(**roles) as node:
        assert await status_of(node.client.call_by_name("greeter", "greet", 1)) == 200
        assert await status_of(node.client.send_by_name("mailbox", "send", 1, key="k")) == 200
        assert await status_of(node.client.call_by_name("mailbox", "send", 1, key="k")) == status
        assert await node.http("/mailbox/k/send") == status


@pytest.mark.parametrize(("called", "status"), [("mailbox", 403), ("*", 200)])
async def test_a_workers_grant_lends_no_limits_to_the_calls_of_another_grant(called, status):
    headers = {"x-holdfast-limit": "billing"}
    async with ingress_for(worker="*", ingress=called) as node:
        assert await status_of(node.client.call_by_name("mailbox", "send", 1, key="k", headers=headers)) == status
        assert await node.http("/mailbox/k/send", headers) == status


async def test_a_call_is_checked_in_the_namespace_of_its_grant():
    async with ingress_for(namespaces=("shop",), worker="*", ingress="greeter") as node:
        assert await status_of(node.client.call_by_name("greeter", "greet", 1)) == 200


async def test_a_send_as_an_operator_needs_an_operators_token():
    async with ingress_for(worker="*") as node, grpc.aio.insecure_channel(node.address) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await IngressStub(channel).Send(SendRequest(), metadata=((OPERATOR_METADATA, "1"),))
    assert raised.value.code() is grpc.StatusCode.PERMISSION_DENIED
