"""Every route and method of the ingress, and every method for workers, stays in the namespace of its request."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from typing import Any, get_args
from urllib.parse import quote
from uuid import uuid4

import grpc
import pytest

from holdfast import Credentials, DefinitionError, Endpoint, IngressError, SyncClient
from holdfast.discovery import manifest
from holdfast_cluster.core.ingress import routes
from holdfast_proto import endpoint_pb2, worker_pb2
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.features import workers
from holdfast_proto.names.namespaces import SEPARATOR, qualify
from holdfast_proto.worker_pb2_grpc import WorkersStub
from tests.cluster.security.tenants import SECONDS, http
from tests.system.namespaces import app
from tests.system.namespaces.teams import PAIRS, UNTOUCHED, Order, Team

READS = [
    *(f"GET /holdfast/{verb}/{{id}}" for verb in ("attach", "output", "status", "stream")),
    *(f"GET /holdfast/workflow/{{order}}/{{key}}/{verb}" for verb in ("attach", "output", "status", "stream")),
    "POST /holdfast/invocation/{id}/stream-url",
]
WRITES = [
    "POST /{order}/{key}/note",
    "POST /holdfast/call/{order}/{key}/note",
    "POST /holdfast/awakeables/{awakeable}/resolve",
    "POST /holdfast/awakeables/{awakeable}/reject",
    "POST /holdfast/invocation/{id}/signal/go",
    "POST /holdfast/invocation/{id}/signal/go/reject",
    "POST /holdfast/workflow/{order}/{key}/signal/go",
]
ACCEPTED_ANYWHERE = ["POST /{order}/{key}/note/send", "POST /holdfast/events/{paid}/{key}"]
VALUE = f'"{app.INTRUDER}"'.encode()


def request(team: Team, route: str, order: Order, role: str, prefix: str = "") -> int:
    method, path = route.format(**asdict(order), order=quote(f"{prefix}order"), paid=quote(f"{prefix}paid")).split()
    return team.ingress(method, path, None if route in READS else app.INTRUDER, role).status


def test_every_kind_of_route_is_tried() -> None:
    tried = [*READS, *WRITES, *ACCEPTED_ANYWHERE, "GET /holdfast/health", "POST /holdfast/lookup"]
    parsed = [routes.parse_route(*each.encode().split(), lambda _: True) for each in tried]
    assert set(map(type, parsed)) == set(get_args(routes.Route))
    assert {each.mode for each in parsed if isinstance(each, routes.Find)} == set(routes.FindMode)


@pytest.mark.parametrize("role", ["ingress", "limited"])
def test_the_routes_work_within_a_namespace(teams: dict[str, Team], role: str) -> None:
    team = teams["staging"]
    for route in READS:
        assert request(team, route, team.ended_order, role) == 200, route
    for route in (*WRITES, *ACCEPTED_ANYWHERE):
        order = team.start_order()
        assert request(team, route, order, role) in (200, 202), route
        assert team.finish(order) != UNTOUCHED, route


@pytest.mark.parametrize("role", ["ingress", "limited"])
@pytest.mark.parametrize(("sender", "owner"), PAIRS)
def test_no_route_reaches_another_namespace(teams: dict[str, Team], sender: str, owner: str, role: str) -> None:
    order = teams[owner].start_order()
    for route in (*READS, *WRITES, *ACCEPTED_ANYWHERE):
        aim = teams[owner].ended_order if route in READS else order
        assert request(teams[sender], route, aim, role) == (202 if route in ACCEPTED_ANYWHERE else 404), route
        for prefix in (owner + SEPARATOR, f"{owner}::"):
            status = request(teams[sender], route, aim, role, prefix)
            assert status in (403, 404) or "/events/" in route, route
    assert teams[sender].ingress("POST", "/tools/where", role=role, holdfast_namespace=owner).status == 403
    assert teams[owner].finish(order) == UNTOUCHED


def test_responses_have_local_names_and_ids(teams: dict[str, Team]) -> None:
    key = uuid4().hex
    for name, team in teams.items():
        assert team.ingress("GET", "/holdfast/health").json == {"services": ["account", "order", "tools"]}
        assert team.ingress("POST", "/tool/where").json["message"].endswith("did you mean 'tools'?")
        assert team.ingress("POST", "/account/a/close").json["message"].startswith("account/close is private")
        assert team.ingress("GET", f"/holdfast/invocation/tools/where/{key}/output").status == 404
        sent = team.ingress("POST", "/tools/where/send", idempotency_key=key).json["invocationId"]
        named = {"target": "idempotentInvocation", "service": "tools", "handler": "where", "idempotencyKey": key}
        assert team.ingress("POST", "/holdfast/lookup", named).json == {"invocationId": sent}
        assert team.ingress("POST", "/holdfast/attach", named).json[0] == name


def test_a_namespace_in_the_query_of_a_call_is_refused(teams: dict[str, Team]) -> None:
    assert teams["default"].ingress("POST", "/tools/where?holdfast-namespace=staging", role="root").status == 400


def test_a_signed_url_needs_no_header(teams: dict[str, Team]) -> None:
    team = teams["staging"]
    route = f"/holdfast/invocation/{team.ended_order.id}/stream-url"
    for role, elsewhere in (("ingress", 403), ("root", 404)):
        path = team.ingress("POST", route, role=role, holdfast_namespace="staging").json["path"]
        assert "event: result" in http(team.node.http, "GET", path).text
        assert http(team.node.http, "GET", path.replace("space=staging", "space=production")).status == elsewhere


def _note(order: Order, service: str) -> dict[str, Any]:
    return {"target": pb.Target(service=service, handler="note", key=order.key), "body": VALUE}


def _by_id(order: Order) -> pb.AttachRequest:
    return pb.AttachRequest(invocation_id=order.id)


def _by_key(order: Order, service: str) -> pb.AttachRequest:
    return pb.AttachRequest(workflow={"workflow_name": service, "workflow_key": order.key})


READING_METHODS: dict[str, Callable[[Order, str], Any]] = {
    "Attach": lambda order, _: _by_id(order),
    "Attach by key": _by_key,
    "GetOutput": lambda order, _: _by_id(order),
    "Stream": lambda order, _: pb.StreamRequest(invocation=_by_id(order)),
    "SignStreamUrl": lambda order, _: pb.StreamUrlRequest(invocation=_by_id(order)),
}
METHODS: dict[str, Callable[[Order, str], Any]] = READING_METHODS | {
    "Invoke": lambda *to: pb.InvokeRequest(**_note(*to)),
    "InvokeStream": lambda *to: iter([pb.InvokeBatch(requests=[_note(*to)])]),
    "Send": lambda *to: pb.SendRequest(request=_note(*to)),
    "Ingest": lambda *to: iter([pb.IngestBatch(producer=uuid4().hex, records=[_note(*to)])]),
    "ResolveAwakeable": lambda order, _: pb.ResolveAwakeableRequest(awakeable_id=order.awakeable, value=VALUE),
    "RejectAwakeable": lambda order, _: pb.RejectAwakeableRequest(awakeable_id=order.awakeable),
    "Signal": lambda order, _: pb.SignalRequest(invocation=_by_id(order), name="go", value=VALUE),
    "Signal by key": lambda *to: pb.SignalRequest(invocation=_by_key(*to), name="go", value=VALUE),
    "Publish": lambda order, _: pb.PublishRequest(event="paid", key=order.key, value=VALUE),
    "Cancel": lambda order, _: _by_id(order),
}


def succeeds(team: Team, method: str, order: Order, service: str) -> bool:
    """Call a method as an operator, who may also reach private invocations."""
    metadata = (*team.metadata("admin"), ("x-holdfast-operator", "1"))
    with team.node.stubs() as (ingress, _):
        try:
            answer = getattr(ingress, method.split()[0])(METHODS[method](order, service), SECONDS, metadata)
            return not isinstance(answer, grpc.Call) or bool(list(answer))
        except grpc.RpcError as error:
            if error.code() is not grpc.StatusCode.NOT_FOUND:
                raise
            return False


def reaches(sender: Team, owner: Team, method: str) -> bool:
    order = owner.ended_order if method in READING_METHODS else owner.start_order()
    answers = [succeeds(sender, method, order, name) for name in (qualify(owner.namespace, "order"), "order")]
    return any(answers) if method in READING_METHODS else owner.finish(order) != UNTOUCHED


def test_every_method_is_tried() -> None:
    assert {name.split()[0] for name in METHODS} == set(pb.DESCRIPTOR.services_by_name["Ingress"].methods_by_name)
    assert set(worker_pb2.DESCRIPTOR.services_by_name["Workers"].methods_by_name) == {
        "Register",
        "ListNodes",
        "Session",
    }


@pytest.mark.parametrize("method", METHODS)
def test_a_method_works_only_within_its_namespace(teams: dict[str, Team], method: str) -> None:
    assert reaches(teams["staging"], teams["staging"], method)
    assert [pair for pair in PAIRS if reaches(teams[pair[0]], teams[pair[1]], method)] == []


def test_producers_of_one_name_do_not_drop_each_others_records(teams: dict[str, Team]) -> None:
    key = uuid4().hex
    keys = [f"{key}-{offset}" for offset in range(16)]  # Enough to meet in some partition.
    targets = [pb.Target(service="account", handler="add", key=each) for each in keys]
    records = [pb.IngestRecord(offset=offset, target=target, body=b"1") for offset, target in enumerate(targets)]
    for name, producer in (("default", qualify("staging", key)), ("production", key), ("staging", key)):
        with teams[name].node.stubs() as (ingress, _):
            batch = pb.IngestBatch(producer=producer, records=records)
            list(ingress.Ingest(iter([batch]), SECONDS, teams[name].metadata("ingress")))
        assert [teams[name].client.call(app.add[each], 0) for each in keys] == [1] * len(keys)


@pytest.mark.parametrize(("sender", "owner"), PAIRS)
def test_a_worker_serves_no_version_of_another_namespace(teams: dict[str, Team], sender: str, owner: str) -> None:
    with grpc.insecure_channel(teams[sender].node.address) as channel:
        stub, metadata = WorkersStub(channel), teams[sender].metadata("worker")
        offer = worker_pb2.RegisterRequest(version="v1", manifest=manifest(app.SERVICES))
        theirs = stub.Register(offer, SECONDS, teams[owner].metadata("worker")).deployment_id
        assert stub.Register(offer, SECONDS, metadata).deployment_id != theirs
        offer.version = qualify(owner, "v1")
        session = (*metadata, (workers.DEPLOYMENT_METADATA, theirs))
        for call, code in (
            (lambda: stub.Register(offer, SECONDS, metadata), "INVALID_ARGUMENT"),
            (lambda: stub.ListNodes(worker_pb2.ListNodesRequest(deployment_id=theirs), SECONDS, metadata), "NOT_FOUND"),
            (lambda: list(stub.Session(iter([endpoint_pb2.SessionFlush()]), SECONDS, session)), "NOT_FOUND"),
        ):
            with pytest.raises(grpc.RpcError) as refused:
                call()
            assert refused.value.code().name == code


def test_a_client_chooses_among_the_namespaces_of_its_token(
    teams: dict[str, Team], monkeypatch: pytest.MonkeyPatch
) -> None:
    def where(role: str, namespace: str | None = None) -> str:
        team = teams["staging"]
        with SyncClient(
            team.node.address, credentials=Credentials(token=team.tokens[role]), namespace=namespace
        ) as client:
            return client.send(app.where).result()[0]

    assert [where("root"), where("ingress"), where("ingress", "staging")] == ["default", "staging", "staging"]
    monkeypatch.setenv("HOLDFAST_NAMESPACE", "production")
    assert [where("root"), where("root", "staging"), where("root", "default")] == ["production", "staging", "default"]
    with pytest.raises(IngressError) as refused:
        where("ingress")
    assert refused.value.code == 403
    monkeypatch.setenv("HOLDFAST_NAMESPACE", "")
    with pytest.raises(ValueError, match="namespace '' is invalid"):
        where("root")
    with pytest.raises(DefinitionError, match="namespace '' is invalid"):
        Endpoint(app.SERVICES, namespace="staging")


def test_a_client_finds_a_run_by_its_key_in_the_namespace_of_its_token(teams: dict[str, Team]) -> None:
    team = teams["staging"]
    with SyncClient(team.node.address, credentials=Credentials(token=team.tokens["admin"])) as client:
        assert client.status(app.run[team.ended_order.key]).id == team.ended_order.id
