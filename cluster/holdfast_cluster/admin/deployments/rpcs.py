"""The admin operations on deployments and workers. `AdminServicer` inherits them."""

from __future__ import annotations

import asyncio
from typing import Any

from msgspec.structs import replace

from holdfast_cluster.admin.access import namespace_rules, restrictions
from holdfast_cluster.admin.deployments.registry import DeploymentAdmin
from holdfast_cluster.admin.deployments.streaks import HandlerOutcomes, local_outcomes
from holdfast_cluster.admin.deployments.usage import Usage
from holdfast_cluster.admin.deployments.view import (
    add_endpoint_states,
    deployment_message,
    offered,
)
from holdfast_cluster.admin.deployments.workers import (
    find_fallbacks,
    list_workers,
    local_workers,
)
from holdfast_cluster.admin.node_core import NodeCore
from holdfast_cluster.admin.operations import (
    catalog_partition,
    operation,
)
from holdfast_cluster.admin.troubles.collection import TroubleList
from holdfast_cluster.core.routing.admin_error import InvalidRequest
from holdfast_cluster.core.security.permissions import Permission
from holdfast_partition_processor.catalog.registration import Registration, RegistrationOutcome
from holdfast_partition_processor.endpoints.http.uri import is_http
from holdfast_partition_processor.model.command import HttpEndpoint
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.features.workers import FULL_SHARE

_OUTCOMES = {
    RegistrationOutcome.CREATED: pb.RegisterDeploymentResponse.CREATED,
    RegistrationOutcome.UNCHANGED: pb.RegisterDeploymentResponse.UNCHANGED,
    RegistrationOutcome.OVERWRITTEN: pb.RegisterDeploymentResponse.OVERWRITTEN,
}

READ, OPERATE = Permission.READ, Permission.OPERATE


class DeploymentRpcs:
    _node: NodeCore
    _deployments: DeploymentAdmin
    troubles: TroubleList

    async def _fallbacks(self) -> set[str]:
        """Return the ids of the versions that take calls for a newer one, or that a rollback needs."""
        if not self._node.catalog.previous:
            return set()
        taking_calls, needed = await asyncio.gather(find_fallbacks(self._node), self.troubles.rollback_targets())
        return taking_calls | needed

    @operation(OPERATE, namespace_rule=namespace_rules.register_deployment, leader_of=catalog_partition)
    async def RegisterDeployment(self, request: pb.RegisterDeploymentRequest) -> pb.RegisterDeploymentResponse:
        registration = await self._deployments.register(
            request.address.strip(),
            force=request.force,
            breaking=request.breaking,
            dry_run=request.dry_run,
            metadata=request.metadata,
            namespace=request.namespace,
            http=_http(request) if request.HasField("http") else None,
        )
        return self._registered(registration)

    @operation(OPERATE, namespace_rule=namespace_rules.move_deployment, leader_of=catalog_partition)
    async def MoveDeployment(self, request: pb.MoveDeploymentRequest) -> pb.RegisterDeploymentResponse:
        admin = self._deployments
        registration = await admin.move(
            request.id,
            request.address.strip(),
            force=request.force,
            dry_run=request.dry_run,
            change_http=lambda http: _updated_http(http, request),
        )
        return self._registered(registration)

    def _registered(self, registration: Registration) -> pb.RegisterDeploymentResponse:
        catalog = self._node.catalog
        return pb.RegisterDeploymentResponse(
            outcome=_OUTCOMES[registration.outcome],
            deployment=deployment_message(catalog, registration.deployment),
            notes=registration.notes,
            offered=offered(catalog, registration.deployment),
        )

    @operation(READ, restriction=restrictions.list_deployments, leader_of=catalog_partition)
    async def ListDeployments(self, request: pb.ListDeploymentsRequest) -> pb.ListDeploymentsResponse:
        catalog = self._node.catalog
        oldest_first = sorted(catalog.deployments.values(), key=lambda item: (item.created_at_ms, item.id))
        response = pb.ListDeploymentsResponse(deployments=[deployment_message(catalog, item) for item in oldest_first])
        counts = await self._deployments.count(oldest_first) if request.count_invocations else [0] * len(oldest_first)
        fallbacks = await self._fallbacks()
        for item, row, pinned in zip(response.deployments, oldest_first, counts, strict=True):
            usage = Usage.of(catalog, row, pinned=pinned, is_fallback=row.id in fallbacks)
            item.takes_calls, item.is_fallback = usage.takes_calls, usage.is_fallback
            if request.count_invocations:
                item.pinned_invocations, item.drained = pinned, usage.is_unused
        await add_endpoint_states(self._node.endpoints, catalog, response.deployments)
        return response

    @operation(READ, restriction=restrictions.get_deployment, leader_of=catalog_partition)
    async def GetDeployment(self, request: pb.GetDeploymentRequest) -> pb.Deployment:
        catalog, row = self._node.catalog, self._deployments.deployment(request.id)
        found = deployment_message(catalog, row)
        await add_endpoint_states(self._node.endpoints, self._node.catalog, [found])
        found.is_fallback = found.id in await self._fallbacks()
        found.takes_calls = Usage.of(catalog, row, pinned=0, is_fallback=found.is_fallback).takes_calls
        return found

    @operation(OPERATE, restriction=restrictions.remove_deployment, leader_of=catalog_partition)
    async def RemoveDeployment(self, request: pb.RemoveDeploymentRequest) -> pb.RemoveDeploymentResponse:
        await self._deployments.remove(request.id, force=request.force)
        return pb.RemoveDeploymentResponse()

    @operation(READ, restriction=restrictions.list_workers, rest="GET /workers")
    async def ListWorkers(self, request: pb.ListWorkersRequest) -> pb.ListWorkersResponse:
        """List the versions of workers, and the workers that are connected."""
        return await list_workers(self._node, with_streaks=True)

    async def _serve_workers(self, _: None) -> pb.NodeWorkers:
        return local_workers(self._node)

    async def _serve_outcomes(self, workers: set[str]) -> list[HandlerOutcomes]:
        return local_outcomes(self._node, workers)

    @operation(
        OPERATE, namespace_rule=namespace_rules.by_name, leader_of=catalog_partition, rest="POST /workers/rollback"
    )
    async def RollBackWorkers(self, request: pb.RollBackWorkersRequest) -> pb.RollBackWorkersResponse:
        """Send all new invocations to a version of workers."""
        version = request.version.strip()
        planned = await self._deployments.roll_back(version, dry_run=request.dry_run)
        if planned is None:
            return pb.RollBackWorkersResponse(changed=True, notes=["it becomes the latest when its next worker starts"])
        response = pb.RollBackWorkersResponse(
            deployment=deployment_message(self._node.catalog, planned.deployment),
            changed=planned.outcome is not RegistrationOutcome.UNCHANGED,
            notes=planned.notes,
        )
        if not self._node.sessions.processes_at(planned.deployment.address):
            response.notes.append(
                "no worker of this version is connected; until one is, new invocations go to the newest version that "
                "has workers"
            )
        return response

    @operation(OPERATE, namespace_rule=namespace_rules.by_name, leader_of=catalog_partition, rest="POST /workers/ramp")
    async def RampWorkers(self, request: pb.RampWorkersRequest) -> pb.RampWorkersResponse:
        """Set a version's share of new invocations, in percent. 100 promotes it."""
        if not request.HasField("share") or request.share > FULL_SHARE:
            raise InvalidRequest(f"share must be a percentage from 0 to {FULL_SHARE}")
        admin = self._deployments
        planned = await admin.ramp(request.version.strip(), request.share, dry_run=request.dry_run)
        shown = deployment_message(self._node.catalog, planned.deployment)
        response = pb.RampWorkersResponse(deployment=shown, notes=planned.notes)
        if not self._node.sessions.processes_at(planned.deployment.address):
            response.notes.append("no worker of this version is connected; it gets its share when one is")
        return response


def _updated_http(http: HttpEndpoint | None, request: pb.MoveDeploymentRequest) -> HttpEndpoint | None:
    """Return the HTTP options with the request's changes applied. Raises InvalidRequest."""
    changes: dict[str, Any] = {
        name: getattr(request, name) for name in ("http_1", "assume_role") if request.HasField(name)
    }
    if request.HasField("headers"):
        changes["headers"] = tuple(sorted(request.headers.values.items()))
    if http is None and not is_http(request.address):
        if any(changes.values()):
            raise InvalidRequest("headers, the HTTP version and a role apply only to an endpoint over HTTP")
        return None
    return replace(http or HttpEndpoint(), **changes)


def _http(request: pb.RegisterDeploymentRequest) -> HttpEndpoint:
    given = request.http
    return HttpEndpoint(
        headers=tuple(sorted(given.headers.items())), http_1=given.http_1, assume_role=given.assume_role
    )
