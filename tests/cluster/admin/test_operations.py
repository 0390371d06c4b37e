"""What follows from an operation's declaration: its types, its audit entry and its generated REST route."""

import asyncio
import json
import logging
from dataclasses import replace
from typing import get_type_hints

import pytest
from jsonschema import Draft202012Validator

from holdfast_cluster.admin.operations import operation, operations_of
from holdfast_cluster.admin.rest import openapi
from holdfast_cluster.admin.rest.generated import generated_route
from holdfast_cluster.admin.rest.routes import RestRequest, Routes, split_target
from holdfast_cluster.admin.servicer import OPERATIONS
from holdfast_cluster.admin.servicer import AdminServicer as Admin
from holdfast_cluster.core.routing.admin_error import InvalidRequest, NotFound
from holdfast_cluster.core.security.caller import Caller
from holdfast_cluster.core.security.permissions import Permission
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.identifiers import encode_invocation_id
from tests.cluster.admin.conftest import service


def test_each_implementation_is_annotated_with_the_messages_of_its_rpc():
    for each in OPERATIONS.values():
        hints = get_type_hints(each.implementation)
        assert (hints["request"], hints["return"]) == (each.request_type, each.response_type), each.name


def test_an_rpc_without_a_declaration_is_reported():
    incomplete = type("Incomplete", (), {name: each for name, each in OPERATIONS.items() if name != "SetLimit"})
    with pytest.raises(AssertionError, match="SetLimit"):
        operations_of(incomplete)


def test_a_declaration_without_an_rpc_is_reported():
    async def misspelt(self, request): ...

    with pytest.raises(AssertionError, match="misspelt"):
        operation(Permission.READ)(misspelt)


@pytest.fixture
def audited(caplog):
    """A function that returns the caller, the method and the text of each audit entry so far."""
    caplog.set_level(logging.INFO, "holdfast_cluster.admin.audit")
    return lambda: [(each.who, each.did, each.getMessage()) for each in caplog.records if hasattr(each, "did")]


async def test_changes_and_refusals_are_audited_and_reads_are_not(node, audited):
    node.deploy("dp_1", service("greeter"))
    admin, invocation_id = node.servicer(), encode_invocation_id(node.invoke(1))
    await admin.execute(Admin.GetInvocation, pb.GetInvocationRequest(id=invocation_id), Caller("ada"))
    await admin.execute(Admin.KillInvocation, pb.InvocationRequest(id=invocation_id), Caller("ada"))
    with pytest.raises(NotFound):
        await admin.execute(Admin.RemoveDeployment, pb.RemoveDeploymentRequest(id="dp_2"), Caller("bob"))
    killed, refused = audited()
    assert killed == ("ada", "KillInvocation", f"ada asked for KillInvocation id={invocation_id!r}")
    assert refused[:2] == ("bob", "RemoveDeployment")
    assert "refused" in refused[2]


async def test_a_change_is_audited_when_its_caller_disconnects(node, audited):
    started = asyncio.Event()

    async def never_returns(servicer, request):
        started.set()
        await asyncio.Event().wait()

    slow = replace(Admin.RemoveDeployment, implementation=never_returns)
    task = asyncio.create_task(node.servicer().execute(slow, pb.RemoveDeploymentRequest(id="dp_1"), Caller("ada")))
    await started.wait()
    task.cancel()
    await asyncio.wait([task])
    [(who, _, text)] = audited()
    assert (who, "dp_1" in text, "unknown" in text) == ("ada", True, True)


async def test_a_refused_bulk_request_gets_one_entry_of_limited_size(node, audited):
    request = pb.SteerInvocationsRequest(method="KillInvocation", ids=["inv_1"] * 50_000)
    with pytest.raises(InvalidRequest):
        await node.servicer().execute(Admin.SteerInvocations, request, Caller("ada"))
    [(_, method, text)] = audited()
    assert (method, len(text) < 10_000) == ("SteerInvocations", True)


class Recorder:
    """Stands in for the servicer, and returns an empty response to the request that it records."""

    async def execute(self, operation, request, caller):
        self.request = request
        return operation.response_type()


async def request_for(declared, rest, target, body=None):
    """Return the message into which the route ``rest`` of an operation turns an HTTP request."""
    routes, recorder = Routes(), Recorder()
    routes.append(generated_route(replace(declared, rest=rest)))
    _, path, query = split_target(target.encode())
    route, parameters = routes.find(rest.split()[0], path)
    encoded = b"" if body is None else json.dumps(body).encode()
    request = RestRequest(
        route=route, admin=recorder, queries=None, path=parameters, query=query, headers={}, body=encoded, version=0,
        caller=Caller("ada"),
    )  # fmt: skip
    reply = await route.serve(request)

    document = openapi.document(routes, 5)
    described = document["paths"][route.path][route.method.lower()]
    for part, value in (
        (described["responses"]["200"], json.loads(reply.content)),
        (described.get("requestBody"), body),
    ):
        if value is not None:
            schema = part["content"]["application/json"]["schema"]
            Draft202012Validator({**schema, "components": document["components"]}).validate(value)
    return recorder.request


NODE_STATE = Admin.SetNodeState, "PUT /nodes/{name=node}/state"
TRIM = Admin.TrimPartition, "DELETE /partitions/{partition}/log"


async def test_a_generated_route_fills_the_request_from_path_body_and_query():
    drained = await request_for(*NODE_STATE, "/nodes/a%2Fb/state", {"state": "draining", "force": True})
    assert drained == pb.SetNodeStateRequest(node="a/b", state=pb.ClusterNode.DRAINING, force=True)
    trimmed = await request_for(*TRIM, "/partitions/3/log?up_to_index=0&node=a")
    assert trimmed == pb.TrimPartitionRequest(partition=3, node="a", up_to_index=0)
    assert not (await request_for(*TRIM, "/partitions/3/log")).HasField("up_to_index")


@pytest.mark.parametrize(
    ("route", "target", "body", "named"),
    [
        (NODE_STATE, "/nodes/a/state", {"stat": "draining"}, "stat"),
        (NODE_STATE, "/nodes/a/state", {"state": "asleep"}, "ASLEEP"),
        (NODE_STATE, "/nodes/a/state", {"force": "yes"}, "force"),
        (NODE_STATE, "/nodes/a/state", {"node": "b"}, "node"),
        (NODE_STATE, "/nodes/a/state", [], "object"),
        (NODE_STATE, "/nodes/a/state?force=true", {}, "force"),
        (TRIM, "/partitions/first/log", None, "partition"),
        (TRIM, "/partitions/3/log?nod=a", None, "nod"),
        (TRIM, "/partitions/3/log?node=", None, "node"),
        (TRIM, "/partitions/3/log?up_to_index=-1", None, "up_to_index"),
    ],
)
async def test_a_generated_route_refuses_input_that_it_cannot_use(route, target, body, named):
    with pytest.raises(InvalidRequest, match=named):
        await request_for(*route, target, body)
