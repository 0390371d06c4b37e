"""``/deployments``: what is deployed where."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec

from holdfast_cluster.admin.deployments.view import offered
from holdfast_cluster.admin.documents import document_of
from holdfast_cluster.rest.routes import Permission, Reply, RestRequest, Routes, pb
from holdfast_cluster.rest.services import service_document
from holdfast_cluster.routing.admin_error import AdminError, InvalidRequest, NotFound, Refused, WrongShape
from holdfast_cluster.sql.rows import time_text
from holdfast_partition_processor.endpoints.discovery import DiscoveryError
from holdfast_partition_processor.endpoints.http_discovery import check_headers
from holdfast_partition_processor.endpoints.http_uri import as_uri

ROUTES = Routes()
_READ, _OPERATE = Permission.READ, Permission.OPERATE


_SOCKET_URI = "unix://localhost/"
"""What begins with ``unix:/`` elsewhere: Restate's clients want a host in every URI."""


class RegisterDeployment(msgspec.Struct):
    """Restate's fields. What is null is as if it were not there."""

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
            raise WrongShape("a deployment has either a uri or an arn")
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
    overwrite: bool | None = None


class RemoveDeployments(msgspec.Struct):
    deployment_ids: list[str]
    force: bool = False


REMOVED_MAX = 1_000


@ROUTES.add("GET", "/deployments", _READ)
async def list_deployments(call: RestRequest) -> Reply:
    """``count=true`` counts the invocations that each has to finish."""
    request = pb.ListDeploymentsRequest(count_invocations=call.flag("count"))
    answer: pb.ListDeploymentsResponse = await call.do("ListDeployments", request)
    return Reply({"deployments": [deployment_document(item) for item in answer.deployments]})


@ROUTES.add("POST", "/deployments", _OPERATE)
async def register(call: RestRequest) -> Reply:
    wish = call.read(RegisterDeployment)
    request = pb.RegisterDeploymentRequest(
        address=wish.address(),
        force=wish.force if wish.force is not None else call.version == 2,
        breaking=bool(wish.breaking),
        dry_run=bool(wish.dry_run),
        metadata=wish.metadata or {},
        http=wish.http(),
    )
    answer: pb.RegisterDeploymentResponse = await call.do("RegisterDeployment", request)
    created = answer.outcome == pb.RegisterDeploymentResponse.CREATED
    if call.version == 2 and not created:  # it knew no 200
        if not request.force:
            raise Refused(f"{request.address} is registered already, as {answer.deployment.id}; use force")
        created = True
    where = {"location": f"deployments/{answer.deployment.id}"}
    return Reply(_registered(call, answer), 201 if created else 200, where)


@ROUTES.add("GET", "/deployments/{deployment}", _READ)
async def get_deployment(call: RestRequest) -> Reply:
    check_id(call.path["deployment"])
    found: pb.Deployment = await call.do("GetDeployment", pb.GetDeploymentRequest(id=call.path["deployment"]))
    catalog = call.queries.catalog
    here = catalog.deployments.get(found.id)
    services = _services_of(call, found, [] if here is None else offered(catalog, here))
    return Reply(deployment_document(found) | {"services": services})


@ROUTES.add("PATCH", "/deployments/{deployment}", _OPERATE)
async def move(call: RestRequest) -> Reply:
    wish = call.read(MoveDeployment)
    found: pb.Deployment = await call.do("GetDeployment", pb.GetDeploymentRequest(id=call.path["deployment"]))
    request = pb.MoveDeploymentRequest(
        id=found.id,
        address=wish.address() if wish.uri or wish.arn else found.address,
        force=bool(wish.force or wish.overwrite),
        dry_run=bool(wish.dry_run),
        headers=None if wish.additional_headers is None else pb.Headers(values=wish.headers()),
        http_1=wish.use_http_11,
        assume_role=wish.assume_role_arn,
    )
    answer: pb.RegisterDeploymentResponse = await call.do("MoveDeployment", request)
    services = _services_of(call, answer.deployment, answer.offered)
    return Reply(deployment_document(answer.deployment) | {"services": services})


@ROUTES.add("DELETE", "/deployments/{deployment}", _OPERATE)
async def remove(call: RestRequest) -> Reply:
    """Without force only what nothing needs any more. Restate removes nothing then, which is its 501."""
    check_id(call.path["deployment"])
    request = pb.RemoveDeploymentRequest(id=call.path["deployment"], force=call.flag("force"))
    try:
        await call.do("RemoveDeployment", request)
    except AdminError as error:
        if error.status is Refused.status:
            error.http_status = 501
        raise
    return Reply(status=202)


@ROUTES.add("POST", "/deployments/bulk-delete", _OPERATE)
async def remove_many(call: RestRequest) -> Reply:
    """Each that can be. Without force that are those that nothing needs any more."""
    wish = call.read(RemoveDeployments)
    if len(wish.deployment_ids) > REMOVED_MAX:
        raise InvalidRequest(f"deployment_ids has {len(wish.deployment_ids):,} entries, the limit is {REMOVED_MAX:,}")
    for each in wish.deployment_ids:
        check_id(each)
    succeeded, failed = [], []
    for each in dict.fromkeys(wish.deployment_ids):
        try:
            await call.do("RemoveDeployment", pb.RemoveDeploymentRequest(id=each, force=wish.force))
            succeeded.append(each)
        except (NotFound, Refused) as error:
            reason = "not_found" if isinstance(error, NotFound) else "in_use"
            failed.append({"deployment_id": each, "reason": reason, "error": error.message})
    return Reply({"succeeded": succeeded, "failed": failed})


def check_id(text: str) -> None:
    """Raises InvalidRequest."""
    if not text.startswith("dp_"):
        raise InvalidRequest(f"{text[:80]!r} is not the id of a deployment (dp_...)")


def deployment_document(item: pb.Deployment) -> dict[str, Any]:
    bidirectional = not item.HasField("http") or item.http.bidirectional
    if item.address.startswith("arn:"):
        where: dict[str, Any] = {
            "type": "lambda",
            "arn": item.address,
            "assume_role_arn": item.http.assume_role or None,
        }
    else:
        where = {
            "type": "http",
            "uri": as_uri(item.address).replace("unix:/", _SOCKET_URI, 1),
            "protocol_type": "BidiStream" if bidirectional else "RequestResponse",
            "http_version": "HTTP/1.1" if item.http.http_1 else "HTTP/2.0",
        }
    document = {
        "id": item.id,
        **where,
        "address": item.address,
        "additional_headers": dict(sorted(item.http.headers.items())),
        "created_at": time_text(item.created_at_ms),
        "min_protocol_version": item.min_protocol_version,
        "max_protocol_version": item.max_protocol_version,
        "sdk_version": item.sdk,
        "metadata": dict(sorted(item.metadata.items())),
        "services": [{"name": each.name, "revision": each.revision, "latest": each.latest} for each in item.services],
        "info": [],
        "endpoint": document_of(item.endpoint),
    }
    if item.HasField("pinned_invocations"):
        document |= {"pinned_invocations": item.pinned_invocations, "drained": item.drained}
    return document


def _registered(call: RestRequest, answer: pb.RegisterDeploymentResponse) -> dict[str, Any]:
    deployment = answer.deployment
    return {
        "id": deployment.id,
        "services": _services_of(call, deployment, answer.offered),
        "min_protocol_version": deployment.min_protocol_version,
        "max_protocol_version": deployment.max_protocol_version,
        "sdk_version": deployment.sdk,
        "info": [{"message": note} for note in answer.notes],
    }


def _services_of(call: RestRequest, deployment: pb.Deployment, offered: Iterable[pb.Service]) -> list[dict[str, Any]]:
    """In full; by name and revision what is not among ``offered``, as an older node does not tell it."""
    known = {item.manifest.name: item for item in offered}
    return [
        service_document(call, known[each.name])
        if each.name in known
        else {
            "name": each.name,
            "revision": each.revision,
            "ty": "Service",
            "handlers": [],
            "deployment_id": deployment.id,
            "public": True,
        }
        for each in deployment.services
    ]
