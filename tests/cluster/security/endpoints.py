"""Every route and method of a node, found in the code, each with a function that sends it a request about given data.

Requests are filled in by the names of their fields and path parameters, so a new route needs no entry here unless it
names things differently.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any, get_args

import grpc
from google.protobuf.message_factory import GetMessageClass
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2

from holdfast_cluster.admin.listener import AdminHttp
from holdfast_cluster.admin.rest.dispatch import ROUTES
from holdfast_cluster.core.ingress import routes
from holdfast_cluster.core.security.guards import OPERATOR_METADATA
from holdfast_proto import admin_pb2, ingress_pb2, log_pb2, worker_pb2
from tests.cluster.security.tenants import FOREIGN, SECONDS, Data, Tenants, http, session_cookie

_STATUSES = {"OK": 200, "UNAUTHENTICATED": 401, "PERMISSION_DENIED": 403, "NOT_FOUND": 404, "INVALID_ARGUMENT": 400}
_STATUSES |= {"FAILED_PRECONDITION": 409, "ALREADY_EXISTS": 409, "OUT_OF_RANGE": 400, "UNIMPLEMENTED": 501}


@dataclass(frozen=True)
class Outcome:
    status: int
    """An HTTP status; 500 for every gRPC status that no request should cause."""
    text: str
    request: str


@dataclass(frozen=True)
class Endpoint:
    name: str
    """As in the table of docs/reference/permissions.md."""
    send: Callable[[str | None, Data], Outcome]
    """Takes a token and the data that the request is about."""


def all_endpoints(site: Tenants, channel: grpc.Channel) -> list[Endpoint]:
    return [*_ingress_routes(site), *_admin_routes(site), *_rpcs(channel)]


# ---------------------------------------------------------------- HTTP

_BY_ID, _BY_WORKFLOW = "invocation/{invocation}", "workflow/{service}_flow/{key}"
_BY_KEY = "invocation/{service}/{key}/store/first"
_NAMED = (_BY_ID, _BY_WORKFLOW, _BY_KEY)
_IN_BODY = [
    {"target": "invocation", "invocationId": "{invocation}"},
    {"target": "workflow", "workflowName": "{service}_flow", "workflowKey": "{key}"},
    {
        "target": "idempotentInvocation",
        "service": "{service}",
        "key": "{key}",
        "handler": "store",
        "idempotencyKey": "first",
    },
]
_INGRESS: dict[str, list[tuple[str, str, Any]]] = {
    "call": [
        ("POST", "/{service}/new/store", "x"),
        ("GET", "/{service}/new/store", None),
        ("HEAD", "/{service}/new/store", None),
        ("POST", "/restate/call/{service}/new/store", "x"),
        ("POST", "/restate/scope/acme/call/{service}/new/store", "x"),
    ],
    "send": [("POST", "/{service}/new/store/send", "x"), ("POST", "/holdfast/send/{service}/new/store", "x")],
    **{
        verb: [
            ("GET", f"/holdfast/{verb}/{{invocation}}", None),
            *(("GET", f"/holdfast/{named}/{verb}", None) for named in _NAMED),
            *(("POST", f"/holdfast/{verb}", body) for body in _IN_BODY),
        ]
        for verb in ("attach", "output", "status")
    },
    "lookup": [("POST", "/holdfast/lookup", body) for body in _IN_BODY[1:]],
    "stream": [
        ("GET", "/holdfast/stream/{invocation}", None),
        *(("GET", f"/holdfast/{each}/stream", None) for each in _NAMED),
    ],
    "stream-url": [("POST", f"/holdfast/{named}/stream-url", None) for named in _NAMED],
    "signal": [
        *(("POST", f"/holdfast/{named}/signal/go", 1) for named in ("invocation/{waiting}", _BY_WORKFLOW, _BY_KEY)),
        ("POST", "/holdfast/invocation/{waiting}/signal/go/reject", 1),
    ],
    "awakeables": [("POST", f"/holdfast/awakeables/{{awakeable}}/{verb}", "x") for verb in ("resolve", "reject")],
    "events": [("POST", "/holdfast/events/{service}.stored/new", "x")],
    "health": [("GET", "/holdfast/health", None)],
}
_SCHEDULE = {"name": "{schedule}", "target": "{service}/k/store", "input": "x", "every": "9d"}
_REST: dict[str, tuple[str, Any]] = {
    "GET /services/{service}/state": ("?key={key}", None),
    "GET /services/{service}/state/list": ("?key={key}&name=values", None),
    "PATCH /services/{service}/state": ("", {"object_key": "{key}", "set": {"value": "1"}}),
    "POST /services/{service}/state": ("", {"object_key": "{key}", "new_state": {}}),
    "PATCH /services/{service}": ("", {"journal_retention": "2d"}),
    "PATCH /services/{service}/settings": ("", {"settings": ["journal_retention=3d"]}),
    "GET /deployments": ("?count=true", None),
    "POST /deployments": ("", {"uri": "not an address"}),
    "POST /deployments/bulk-delete": ("", {"deployment_ids": ["{removable}"]}),
    "POST /query": ("", {"query": "SELECT * FROM sys_invocation"}),
    "GET /invocations": ("?columns=target,last_failure,completion_failure,waiting_for", None),
    "POST /internal/invocations_batch_operations/{verb}": ("", {"invocation_ids": ["{invocation}"]}),
    "POST /schedules": ("", _SCHEDULE),
    "PUT /schedules/{name}": ("", _SCHEDULE),
    "POST /schedules/{name}/backfill": ("", {"from": "2020-01-01", "until": "2020-01-02"}),
    "PUT /limits/rules/{pattern}": ("", {"at_once": 9}),
    "PUT /limits/rules": ("", [{"pattern": "acme"}]),
    "POST /limits/rules/bulk-delete": ("", [{"pattern": "acme"}]),
    "POST /erasures": ("", {"service": "{service}", "key": "unused", "dry_run": True}),
    "POST /jobs": ("", {"action": "purge", "filter": {"service": "{service}", "handler": "none"}}),
    "POST /jobs/preview": ("", {"action": "purge", "filter": {"service": "{service}"}}),
}
"""The query and the body of the routes that need one."""


def _removable(data: Data) -> str:
    """The shop's deployment has another owner's service too, so its limited tokens may not remove it."""
    return data.deployment if data.service == FOREIGN else "dp_unknown"


def _filled(template: Any, data: Data) -> Any:
    if isinstance(template, dict):
        return {name: _filled(value, data) for name, value in template.items()}
    if isinstance(template, list):
        return [_filled(item, data) for item in template]
    if not isinstance(template, str):
        return template
    values = {
        "service": data.service,
        "key": data.key,
        "handler": "store",
        "invocation": data.invocations["store"],
        "waiting": data.invocations["wait"],
        "awakeable": data.awakeable,
        "deployment": data.deployment,
        "removable": _removable(data),
        "name": data.schedule,
        "schedule": data.schedule,
        "pattern": f"{data.service}%2Fhold",
        "verb": "purge",
        "id": data.job,
        "partition": "0",
    }
    return re.sub(r"\{(\w+)\}", lambda match: values.get(match[1], "none"), template)


def _send_http(port: int, method: str, path: str, body: Any, token: str | None, data: Data) -> Outcome:
    """Below /ui, the token signs in, and its session's cookie is sent."""
    in_cookie = path.startswith("/ui") and token is not None
    headers = {"cookie": session_cookie(port, token)} if in_cookie and token else {}
    path, body = _filled(path, data), _filled(body, data)
    response = http(port, method, path, body, None if in_cookie else token, **headers)
    return Outcome(response.status, response.text, f"{path} {body}")


def _ingress_routes(site: Tenants) -> Iterator[Endpoint]:
    parsed = [
        routes.parse_route(method.encode(), path.encode(), lambda service: True)
        for examples in _INGRESS.values()
        for method, path, _ in examples
    ]
    assert {type(route) for route in parsed} == set(get_args(routes.Route)), "add the new kind of route to _INGRESS"
    assert {route.mode for route in parsed if isinstance(route, routes.Find)} == set(routes.FindMode)
    for name, examples in _INGRESS.items():
        for method, path, body in examples:
            yield Endpoint(f"ingress {name}", partial(_send_http, site.node.http, method, path, body))
            if method == "POST":
                yield Endpoint(f"ingress {name}", partial(_send_http, site.node.admin, method, f"/ui/call{path}", body))


def _admin_routes(site: Tenants) -> Iterator[Endpoint]:
    port = site.node.admin
    own = [("GET", path.decode()) for path in AdminHttp(SimpleNamespace())._handlers]
    for method, path in (*own, *((route.method, route.path) for route in ROUTES)):
        name = f"{method} {path}"
        query, body = _REST.get(name, ("", None))
        target = path.replace("{deployment}", "{removable}") if method == "DELETE" else path
        for prefix in ("", "/ui/api"):
            yield Endpoint(name, partial(_send_http, port, method, prefix + target + query, body))
    for path in ("/ui/", "/ui/session"):
        yield Endpoint(f"GET {path}", partial(_send_http, port, "GET", path, None))


# ---------------------------------------------------------------- gRPC


def _rpcs(channel: grpc.Channel) -> Iterator[Endpoint]:
    for module in (ingress_pb2, admin_pb2, log_pb2, worker_pb2, health_pb2, reflection_pb2):
        for service in module.DESCRIPTOR.services_by_name.values():
            for method in service.methods:
                yield Endpoint(f"{service.name}/{method.name}", partial(_send_rpc, channel, method, ()))
    stream = ingress_pb2.DESCRIPTOR.services_by_name["Ingress"].methods_by_name["InvokeStream"]
    yield Endpoint("Ingress/InvokeStream for sends", partial(_send_rpc, channel, stream, (), as_send=True))
    for name in ("Attach", "Signal"):
        method = ingress_pb2.DESCRIPTOR.services_by_name["Ingress"].methods_by_name[name]
        yield Endpoint(
            f"Ingress/{name} as an operator", partial(_send_rpc, channel, method, ((OPERATOR_METADATA, "1"),))
        )


def _fields(method: Any, data: Data) -> dict[str, Any]:
    """Return the fields of the request to an rpc."""
    call = {"target": {"service": data.service, "handler": "store", "key": "new"}, "body": b'"x"'}
    ended, waiting = data.invocations["store"], data.invocations["wait"]
    special = {
        "InvokeRequest": call,
        "InvokeBatch": {"requests": [call]},
        "SendRequest": {"request": call},
        "IngestBatch": {"producer": f"{data.service}/file", "records": [call]},
        "AttachRequest": {"invocation_id": waiting if method.name == "Cancel" else ended},
        "StreamRequest": {"invocation": {"invocation_id": ended}},
        "StreamUrlRequest": {"invocation": {"invocation_id": ended}},
        "SignalRequest": {"invocation": {"invocation_id": waiting}, "name": "go", "value": b"1"},
        "PublishRequest": {"event": f"{data.service}.stored", "key": "new", "value": b'"x"'},
        "GetServiceRequest": {"name": data.service},
        "GetDeploymentRequest": {"id": data.deployment},
        "RemoveDeploymentRequest": {"id": _removable(data)},
        "GetInvocationRequest": {"id": ended, "logs": True},
        "ListCallsRequest": {"id": ended},
        "SampleWaitsRequest": {"service": data.service, "handler": "hold"},
        "InvocationRequest": {"id": data.invocations["hold"]},
        "ResumeInvocationRequest": {"id": data.invocations["crash"]},
        "SteerInvocationsRequest": {"method": "KillInvocation", "ids": [data.invocations["retry"]]},
        "ListInvocationsRequest": {},
        "ListSchedulesRequest": {},
        "ReadListRequest": {"service": data.service, "key": data.key, "name": "values"},
        "EditStateRequest": {"service": data.service, "key": data.key, "replace": True},
        "PutScheduleRequest": {
            "schedule": {
                "name": data.schedule,
                "service": data.service,
                "handler": "fail",
                "key": "k",
                "cron": "@yearly",
            },
            "replace": True,
        },
        "CreateJobRequest": {"action": "PURGE", "filter": {"service": data.service, "handler": "none"}},
        "JobRequest": {"id": data.job},
        "ListJobItemsRequest": {"id": data.job},
        "ListAuditRecordsRequest": {},
        "EraseKeyRequest": {"service": data.service, "key": "unused", "dry_run": True},
        "ListErasuresRequest": {},
        "SetLimitRequest": {"rule": {"pattern": f"{data.service}/hold", "at_once": 9}},
        "QueryRequest": {"statement": "SELECT * FROM sys_journal"},
        "GetStatusRequest": {"with_findings": True, "with_usage": True},
        "RegisterRequest": {"manifest": {"services": [{"name": data.service}]}},
        "ServerReflectionRequest": {"list_services": ""},
    }
    if method.input_type.name in special:
        return special[method.input_type.name]
    if method.containing_service.name == "Log":
        return {"log": 99} if "log" in method.input_type.fields_by_name else {}
    by_name = {"service": data.service, "key": data.key, "id": ended, "name": data.schedule}
    by_name["awakeable_id"] = data.awakeable
    is_health = method.containing_service.name == "Health"
    return {} if is_health else {name: by_name[name] for name in by_name if name in method.input_type.fields_by_name}


def _send_rpc(
    channel: grpc.Channel, method: Any, metadata: tuple, token: str | None, data: Data, as_send: bool = False
) -> Outcome:
    request = GetMessageClass(method.input_type)(**_fields(method, data))
    if as_send:
        request.requests[0].send.SetInParent()
    kind = "_".join("stream" if each else "unary" for each in (method.client_streaming, method.server_streaming))
    stub = getattr(channel, kind)(
        f"/{method.containing_service.full_name}/{method.name}",
        type(request).SerializeToString,
        GetMessageClass(method.output_type).FromString,
    )
    if token is not None:
        metadata += (("authorization", f"Bearer {token}"),)
    try:
        response = stub(iter([request]) if method.client_streaming else request, metadata=metadata, timeout=SECONDS)
        if method.server_streaming:
            call, response = response, next(response, None)
            call.cancel()
    except grpc.RpcError as error:
        return Outcome(_STATUSES.get(error.code().name, 500), f"{error.code().name}: {error.details()}", str(request))
    if isinstance(response, ingress_pb2.InvokeBatchResponse) and response.responses[0].HasField("error"):
        return Outcome(response.responses[0].error.code, str(response), str(request))
    return Outcome(200, str(response), str(request))
