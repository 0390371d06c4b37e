"""Checks, without making a call, whether the calls of a load can work."""

from __future__ import annotations

import grpc

from holdfast_cluster.cli.common.connection import RPC_SECONDS_MAX, Connection, failure_of, is_denial
from holdfast_cluster.cli.common.dry_run import checked_service
from holdfast_cluster.cli.common.failure import USAGE, CommandFailed
from holdfast_cluster.programs.bench.places import unserved
from holdfast_cluster.programs.bench.templates import RequestTemplate
from holdfast_proto import admin_pb2, endpoint_pb2, ingress_pb2
from holdfast_proto.values.schemas import TYPE_CHECKED_BYTES_MAX

HANDLER = "the handler and its input"
VALUES = "the input's values"


def check_target(node: Connection, template: RequestTemplate) -> endpoint_pb2.HandlerManifest | None:
    """Refuse calls that can't work, and return their handler.

    Return None if the token may not read the service. The node then refuses such calls once the load has begun.
    """
    target = template.request.target
    try:
        service = checked_service(node, target)
    except CommandFailed as error:
        if is_denial(error):
            return None
        raise
    handler = next(each for each in service.manifest.handlers if each.name == target.handler)
    if any(each.handler == target.handler and each.in_force.ingress_private for each in service.settings):
        raise CommandFailed(f"{target.service}/{target.handler} is private: load a handler that calls it", USAGE)
    if handler.type == endpoint_pb2.WORKFLOW_RUN and not template.has_unique_key:
        form = f"'{target.service}/{{uuid}}/{target.handler}'"
        raise CommandFailed(f"a workflow runs once for each key, so each call needs a new one: use {form}", USAGE)
    return handler


def check_dry_run(node: Connection, template: RequestTemplate) -> dict[str, str]:
    """Also refuse what a real load would learn from its first calls. Return the reason for each thing not checked."""
    request = template.example()
    _check_may_call(node)
    if (handler := check_target(node, template)) is None:
        return {HANDLER: "the token may not read this service, nor is it known whether it may call it"}
    not_checked = _check_input(handler.input, request)
    if request.target.service in unserved(node.rpc(node.admin.ListWorkers, admin_pb2.ListWorkersRequest())):
        raise CommandFailed(f"no worker of {request.target.service} is connected, so the calls would only queue")
    return not_checked


def _check_may_call(node: Connection) -> None:
    """Open the load's stream without a request. The node checks the token when a stream starts."""
    try:
        list(node.ingress.InvokeStream(iter(()), timeout=RPC_SECONDS_MAX))
    except grpc.RpcError as error:
        raise failure_of(error, node.address) from error
    try:  # A token that may only send can open the stream too, but can't ask for a result.
        node.ingress.GetOutput(ingress_pb2.AttachRequest(), timeout=RPC_SECONDS_MAX)
    except grpc.RpcError as error:
        if error.code() is not grpc.StatusCode.INVALID_ARGUMENT:  # The request names no invocation.
            raise failure_of(error, node.address) from error


def _check_input(declared: endpoint_pb2.Payload, request: ingress_pb2.InvokeRequest) -> dict[str, str]:
    from holdfast_cluster.core.ingress.payloads import check_input, check_types, is_json
    from holdfast_cluster.core.routing.ingress_error import IngressError
    from holdfast_partition_processor.model.command import PayloadRule

    wanted = declared.content_type if declared.HasField("content_type") else None
    rule = PayloadRule(required=declared.required, content_type=wanted, json_schema=declared.json_schema)
    content_type = {name.lower(): value for name, value in request.headers.items()}.get("content-type", wanted)
    where = f"{request.target.service}/{request.target.handler}"
    try:
        check_input(rule, where, content_type, request.body)
        check_types(rule, where, content_type, request.body)
    except IngressError as error:
        raise CommandFailed(error.message, USAGE) from None
    if not request.body:
        return {}
    if rule.json_schema and is_json(content_type or "") and len(request.body) <= TYPE_CHECKED_BYTES_MAX:
        return {VALUES: "only the types and required members of the first call were compared with the schema"}
    return {VALUES: "the handler declares no schema for this input, or the input is too large"}
