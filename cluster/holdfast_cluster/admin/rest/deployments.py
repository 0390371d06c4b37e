"""The routes under ``/deployments``.

A deployment is one version of an app at an address, with the services that were discovered there. An invocation is
pinned to the deployment on which it runs. The JSON is that of Restate's admin API.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Literal, NotRequired, TypedDict

import msgspec

from holdfast_cluster.admin.access.names import to_local
from holdfast_cluster.admin.deployments.view import offered
from holdfast_cluster.admin.rest.routes import Query, Reply, RestRequest, Routes
from holdfast_cluster.admin.rest.services import Note, ServiceDocument, service_document
from holdfast_cluster.admin.servicer import AdminServicer as Admin
from holdfast_cluster.admin.sql.scan.values import time_text
from holdfast_cluster.core.routing.admin_error import AdminError, InvalidRequest, NotFound, Refused, WrongShape
from holdfast_partition_processor.endpoints.discovery import DiscoveryError
from holdfast_partition_processor.endpoints.http.discovery import check_headers
from holdfast_partition_processor.endpoints.http.uri import as_uri
from holdfast_proto import admin_pb2 as pb

ROUTES = Routes()


_SOCKET_URI = "unix://localhost/"
"""Stands for the prefix ``unix:/``, because Restate's clients require a host in every URI."""


class RegisterDeployment(msgspec.Struct):
    """A deployment to register. A null field counts as absent."""

    uri: str | None = None
    arn: str | None = None
    assume_role_arn: str | None = None
    additional_headers: dict[str, str] | None = None
    use_http_11: bool | None = None
    metadata: dict[str, str] | None = None
    force: bool | None = None
    breaking: bool | None = None
    dry_run: bool | None = None

    def address(self) -> str:
        """Raises InvalidRequest."""
        if bool(self.uri) == bool(self.arn):
            raise WrongShape("pass either a uri or an arn")
        return (self.uri or self.arn or "").replace(_SOCKET_URI, "unix:/", 1)

    def http(self) -> pb.HttpEndpoint | None:
        """Raises InvalidRequest."""
        if not (self.additional_headers or self.use_http_11 or self.assume_role_arn):
            return None
        http_1, role = bool(self.use_http_11), self.assume_role_arn or ""
        return pb.HttpEndpoint(headers=self.headers(), http_1=http_1, assume_role=role)

    def headers(self) -> dict[str, str]:
        """Raises InvalidRequest."""
        headers = self.additional_headers or {}
        try:
            check_headers(headers.items())
        except DiscoveryError as error:
            raise WrongShape(str(error)) from None
        return headers


class MoveDeployment(RegisterDeployment):
    """Changes to a deployment. A null field is left unchanged."""

    overwrite: bool | None = None


class RemoveDeployments(msgspec.Struct):
    deployment_ids: list[str]
    force: bool = False


class ServiceRevision(TypedDict):
    name: str
    revision: int
    latest: bool


class _DeploymentFields(TypedDict):
    id: str
    type: Literal["http", "lambda"]
    uri: NotRequired[str]
    protocol_type: NotRequired[Literal["BidiStream", "RequestResponse"]]
    http_version: NotRequired[Literal["HTTP/1.1", "HTTP/2.0"]]
    arn: NotRequired[str]
    assume_role_arn: NotRequired[str | None]
    address: str
    additional_headers: dict[str, str]
    created_at: str | None
    min_protocol_version: int
    max_protocol_version: int
    sdk_version: str
    metadata: dict[str, str]
    info: list[Note]
    endpoint: pb.EndpointState
    pinned_invocations: NotRequired[int]
    drained: NotRequired[bool]
    takes_calls: NotRequired[bool]
    is_fallback: NotRequired[bool]


class DeploymentSummary(_DeploymentFields):
    services: list[ServiceRevision]


class DeploymentDetail(_DeploymentFields):
    services: list[ServiceDocument]


class DeploymentList(TypedDict):
    deployments: list[DeploymentSummary]


class Registration(TypedDict):
    """The outcome is created, unchanged or overwritten."""

    id: str
    outcome: str
    services: list[ServiceDocument]
    min_protocol_version: int
    max_protocol_version: int
    sdk_version: str
    info: list[Note]


class FailedRemoval(TypedDict):
    deployment_id: str
    reason: Literal["not_found", "in_use"]
    error: str


class RemovalResults(TypedDict):
    succeeded: list[str]
    failed: list[FailedRemoval]


REMOVED_MAX = 1_000


@ROUTES.add("GET", "/deployments", Admin.ListDeployments)
async def list_deployments(
    request: RestRequest, count: Annotated[bool, Query("Count each deployment's unfinished invocations.")] = False
) -> Reply[DeploymentList]:
    """List the deployments, the oldest first."""
    response = await request.execute(Admin.ListDeployments, pb.ListDeploymentsRequest(count_invocations=count))
    return Reply(DeploymentList(deployments=[_summary(each) for each in response.deployments]))


@ROUTES.add("POST", "/deployments", Admin.RegisterDeployment, statuses=(200, 201))
async def register_deployment(request: RestRequest, body: RegisterDeployment) -> Reply[Registration]:
    """Register a deployment. The status is 200 if it was registered already."""
    message = pb.RegisterDeploymentRequest(
        address=body.address(),
        force=body.force if body.force is not None else request.version == 2,
        breaking=bool(body.breaking),
        dry_run=bool(body.dry_run),
        metadata=body.metadata or {},
        http=body.http(),
    )
    response = await request.execute(Admin.RegisterDeployment, message)
    deployment, created = response.deployment, response.outcome == pb.RegisterDeploymentResponse.CREATED
    if request.version == 2 and not created:  # Version 2 of the API has no status 200 here.
        if not message.force:
            raise Refused(f"{message.address} is registered already, as {deployment.id}; use force")
        created = True
    registration = Registration(
        id=deployment.id,
        outcome=pb.RegisterDeploymentResponse.Outcome.Name(response.outcome).lower(),
        services=_services_of(request, deployment, response.offered),
        min_protocol_version=deployment.min_protocol_version,
        max_protocol_version=deployment.max_protocol_version,
        sdk_version=deployment.sdk,
        info=[{"message": note} for note in response.notes],
    )
    return Reply(registration, 201 if created else 200, {"location": f"deployments/{deployment.id}"})


@ROUTES.add("GET", "/deployments/{deployment}", Admin.GetDeployment)
async def get_deployment(request: RestRequest, deployment: str) -> Reply[DeploymentDetail]:
    """Return a deployment with its services."""
    check_id(deployment)
    found = await request.execute(Admin.GetDeployment, pb.GetDeploymentRequest(id=deployment))
    catalog = request.queries.catalog
    local = catalog.deployments.get(found.id)
    services = [] if local is None else [to_local(each, request.caller.namespace) for each in offered(catalog, local)]
    return Reply(_detail(request, found, services))


@ROUTES.add("PATCH", "/deployments/{deployment}", Admin.GetDeployment, Admin.MoveDeployment)
async def move_deployment(request: RestRequest, deployment: str, body: MoveDeployment) -> Reply[DeploymentDetail]:
    """Change a deployment's address, or how it is reached."""
    found = await request.execute(Admin.GetDeployment, pb.GetDeploymentRequest(id=deployment))
    message = pb.MoveDeploymentRequest(
        id=found.id,
        address=body.address() if body.uri or body.arn else found.address,
        force=bool(body.force or body.overwrite),
        dry_run=bool(body.dry_run),
        headers=None if body.additional_headers is None else pb.Headers(values=body.headers()),
        http_1=body.use_http_11,
        assume_role=body.assume_role_arn,
    )
    response = await request.execute(Admin.MoveDeployment, message)
    detail = _detail(request, response.deployment, response.offered)
    detail["info"] = [{"message": note} for note in response.notes]
    return Reply(detail)


@ROUTES.add("DELETE", "/deployments/{deployment}", Admin.RemoveDeployment, statuses=(202,))
async def remove_deployment(
    request: RestRequest, deployment: str, force: Annotated[bool, Query("Remove it even if it is in use.")] = False
) -> Reply[None]:
    """Remove a deployment. One that is in use is refused with 501, the status that Restate uses without force."""
    check_id(deployment)
    try:
        await request.execute(Admin.RemoveDeployment, pb.RemoveDeploymentRequest(id=deployment, force=force))
    except AdminError as error:
        if error.status is Refused.status:
            error.http_status = 501
        raise
    return Reply(status=202)


@ROUTES.add("POST", "/deployments/bulk-delete", Admin.RemoveDeployment)
async def remove_deployments(request: RestRequest, body: RemoveDeployments) -> Reply[RemovalResults]:
    """Remove several deployments. Without force, those that are in use are reported as failed."""
    if len(body.deployment_ids) > REMOVED_MAX:
        raise InvalidRequest(f"deployment_ids has {len(body.deployment_ids):,} entries, the limit is {REMOVED_MAX:,}")
    for each in body.deployment_ids:
        check_id(each)
    results = RemovalResults(succeeded=[], failed=[])
    for each in dict.fromkeys(body.deployment_ids):
        try:
            await request.execute(Admin.RemoveDeployment, pb.RemoveDeploymentRequest(id=each, force=body.force))
            results["succeeded"].append(each)
        except NotFound as error:
            results["failed"].append({"deployment_id": each, "reason": "not_found", "error": error.message})
        except Refused as error:
            results["failed"].append({"deployment_id": each, "reason": "in_use", "error": error.message})
    return Reply(results)


def check_id(text: str) -> None:
    """Raise InvalidRequest unless ``text`` looks like a deployment id."""
    if not text.startswith("dp_"):
        raise InvalidRequest(f"{text[:80]!r} is not the id of a deployment (dp_...)")


def _summary(deployment: pb.Deployment) -> DeploymentSummary:
    services = [
        ServiceRevision(name=each.name, revision=each.revision, latest=each.latest) for each in deployment.services
    ]
    return {**_fields(deployment), "services": services}


def _detail(request: RestRequest, deployment: pb.Deployment, services: Iterable[pb.Service]) -> DeploymentDetail:
    return {**_fields(deployment), "services": _services_of(request, deployment, services)}


def _fields(deployment: pb.Deployment) -> _DeploymentFields:
    is_lambda = deployment.address.startswith("arn:")
    fields = _DeploymentFields(
        id=deployment.id,
        type="lambda" if is_lambda else "http",
        address=deployment.address,
        additional_headers=dict(sorted(deployment.http.headers.items())),
        created_at=time_text(deployment.created_at_ms),
        min_protocol_version=deployment.min_protocol_version,
        max_protocol_version=deployment.max_protocol_version,
        sdk_version=deployment.sdk,
        metadata=dict(sorted(deployment.metadata.items())),
        info=[],
        endpoint=deployment.endpoint,
    )
    if is_lambda:
        fields["arn"] = deployment.address
        fields["assume_role_arn"] = deployment.http.assume_role or None
    else:
        bidirectional = not deployment.HasField("http") or deployment.http.bidirectional
        fields["uri"] = as_uri(deployment.address).replace("unix:/", _SOCKET_URI, 1)
        fields["protocol_type"] = "BidiStream" if bidirectional else "RequestResponse"
        fields["http_version"] = "HTTP/1.1" if deployment.http.http_1 else "HTTP/2.0"
    if deployment.HasField("pinned_invocations"):
        fields["pinned_invocations"] = deployment.pinned_invocations
        fields["drained"] = deployment.drained
    if deployment.HasField("takes_calls"):
        fields["takes_calls"] = deployment.takes_calls
    if deployment.is_fallback:
        fields["is_fallback"] = True
    return fields


def _services_of(
    request: RestRequest, deployment: pb.Deployment, services: Iterable[pb.Service]
) -> list[ServiceDocument]:
    """Describe a deployment's services. While this node's catalog lags, only their names and revisions are known."""
    known = {each.manifest.name: each for each in services}
    return [
        service_document(request, known[each.name])
        if each.name in known
        else ServiceDocument(
            name=each.name, revision=each.revision, ty="Service", handlers=[], deployment_id=deployment.id, public=True
        )
        for each in deployment.services
    ]
