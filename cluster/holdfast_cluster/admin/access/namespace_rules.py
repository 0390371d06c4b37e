"""Confines the admin operations on what belongs to a namespace, but to none of its services.

A *namespace rule* wraps an operation as a restriction does, but for every caller. It sees stored names.
"""

from __future__ import annotations

from typing import Any

from google.protobuf.message import Message

from holdfast_cluster.admin.access.restrictions import RestrictedCall, confine_trouble, retain
from holdfast_cluster.admin.deployments.registry import unknown_deployment
from holdfast_cluster.core.routing.admin_error import Forbidden, InvalidRequest
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.namespaces import NAMESPACE_HEADER, namespace_of


async def by_name(call: RestrictedCall, request: Message) -> Any:
    """The rule of an operation that reaches only what its request names. `names` has put that into the namespace."""
    return await call.run(request)


async def register_deployment(call: RestrictedCall, request: pb.RegisterDeploymentRequest) -> Any:
    if request.namespace:
        raise InvalidRequest(f"namespace is set by the node; name it in the metadata {NAMESPACE_HEADER}")
    request.namespace = call.caller.namespace
    return await call.run(request)


async def move_deployment(call: RestrictedCall, request: pb.MoveDeploymentRequest) -> Any:
    deployment: pb.Deployment = await call.look_up("GetDeployment", pb.GetDeploymentRequest(id=request.id))
    if not any(call.caller.covers(service.name) for service in deployment.services):
        raise unknown_deployment(request.id)
    return await call.run(request)


async def kafka_plan(call: RestrictedCall, request: pb.GetKafkaPlanRequest) -> pb.KafkaPlan:
    plan: pb.KafkaPlan = await call.run(request)
    retain(plan.clusters, lambda cluster: namespace_of(cluster.name) == call.caller.namespace)
    retain(plan.subscriptions, lambda subscription: namespace_of(subscription.id) == call.caller.namespace)
    return plan


async def list_sources(call: RestrictedCall, request: pb.ListSourcesRequest) -> pb.ListSourcesResponse:
    response: pb.ListSourcesResponse = await call.run(request)
    retain(response.sources, lambda source: namespace_of(source.name) == call.caller.namespace)
    return response


async def get_status(call: RestrictedCall, request: pb.GetStatusRequest) -> pb.StatusResponse:
    """Return the status of the whole cluster, with the queues of one namespace and the caller's troubles."""
    if not call.caller.reaches_cluster:
        if request.empty_if_limited:
            return pb.StatusResponse()
        raise Forbidden(call.caller.needs_cluster("GetStatus"))
    status: pb.StatusResponse = await call.run(request)
    retain(status.troubles, lambda trouble: confine_trouble(call.caller, call.catalog, trouble))
    retain(status.queues, lambda queue: call.caller.covers(queue.service))
    return status
