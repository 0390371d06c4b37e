"""The admin operations on namespaces. `AdminServicer` inherits them."""

from __future__ import annotations

import asyncio
import secrets
from collections import Counter, deque
from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from holdfast_cluster.admin.access.namespace_rules import by_name
from holdfast_cluster.admin.access.restrictions import RestrictedCall, in_implementation
from holdfast_cluster.admin.commands import submit_command
from holdfast_cluster.admin.jobs.rpcs import JobRpcs
from holdfast_cluster.admin.jobs.store import NAMESPACE_ACTIVE_MAX
from holdfast_cluster.admin.namespaces.steps import (
    Count,
    NamespaceSteps,
    ReadUsage,
)
from holdfast_cluster.admin.node_core import NodeCore
from holdfast_cluster.admin.operations import Audit, catalog_partition, operation
from holdfast_cluster.core.routing.admin_error import AdminError, InvalidRequest, NotFound, Refused, Unavailable
from holdfast_cluster.core.security.caller import Caller
from holdfast_cluster.core.security.permissions import Permission
from holdfast_partition_processor.leader.maintenance.pace import Pace
from holdfast_partition_processor.machine.deployments import CATALOG_PARTITION
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome
from holdfast_partition_processor.model.operations.job import Job, JobState
from holdfast_partition_processor.model.operations.namespace import (
    NO_RECORD,
    Content,
    Namespace,
    PutNamespace,
    Quotas,
)
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.namespaces import (
    DEFAULT,
    BadNamespace,
    display_name,
    local_name,
    namespace_of,
    parse_namespace,
)

USAGE_SECONDS_MAX = 2.0
"""Longest wait for the usage of a partition, so that the list is also available during an outage."""
PREVIEW_SECONDS_MAX = 15.0
"""After this, a preview returns what it has counted, before its client gives up."""
EXPORTS_MAX = 1_000
"""Exports of one namespace. Every partition keeps a copy."""
CONFLICTS_MAX = 100
"""How often a change of a record is tried again because another one came first."""


async def _allowed_namespaces(call: RestrictedCall, request: pb.ListNamespacesRequest) -> pb.ListNamespacesResponse:
    response: pb.ListNamespacesResponse = await call.run(request)
    caller, known = call.caller, {parse_namespace(each.name): each for each in response.namespaces}
    named = {*(caller.namespaces or ()), *(() if caller.reach is None else caller.reach.namespaces)}
    allowed = pb.ListNamespacesResponse()
    for name in sorted(named | known.keys()):
        if (reader := caller.rights_in(name)) is None:
            continue
        if reader.services is None:
            allowed.namespaces.append(
                known.get(name, pb.Namespace(name=display_name(name), quotas=pb.NamespaceQuotas()))
            )
            allowed.missing_partitions[:] = response.missing_partitions
        else:  # The usage includes that of other services.
            allowed.namespaces.add(name=display_name(name))
    return allowed


class NamespaceRpcs(JobRpcs):
    _node: NodeCore

    @operation(
        Permission.READ,
        restriction=in_implementation,
        namespace_rule=_allowed_namespaces,
        leader_of=catalog_partition,
        rest="GET /namespaces",
    )
    async def ListNamespaces(self, request: pb.ListNamespacesRequest) -> pb.ListNamespacesResponse:
        """List the namespaces that the token allows, with their usage, quotas and exports."""
        catalog = self._node.catalog
        names = tuple(sorted({DEFAULT, *catalog.namespace_names}))
        usages = await asyncio.gather(*(self._usage(each, names) for each in range(self._node.router.partitions)))
        services = Counter(map(namespace_of, catalog.services))
        jobs = Counter(job.namespace for job in self._job_store.active() if not job.deleted_namespace)
        response = pb.ListNamespacesResponse(missing_partitions=[n for n, usage in enumerate(usages) if usage is None])
        for name in names:
            record, parts = catalog.namespace(name), [usage[name] for usage in usages if usage]
            response.namespaces.add(
                name=display_name(name),
                services=services[name],
                running=sum(running for running, _ in parts),
                backlog=sum(backlog for _, backlog in parts),
                jobs=jobs[name],
                quotas=_quotas_message(record.quotas),
                exports=_export_messages(record),
                deletion_job=record.deletion,
            )
        return response

    async def _usage(self, partition: int, names: tuple[str, ...]) -> dict[str, tuple[int, int]] | None:
        """Return None if the partition's leader does not answer."""
        try:
            return (await NamespaceSteps(self._node).step(partition, ReadUsage(names), USAGE_SECONDS_MAX)).usage
        except AdminError:
            return None

    @operation(Permission.ADMINISTER, leader_of=catalog_partition, rest="PATCH /namespaces/{name}/quotas")
    async def SetNamespaceQuotas(self, request: pb.SetNamespaceQuotasRequest) -> pb.NamespaceQuotas:
        """Change some of a namespace's quotas; 0 removes one."""
        name = _parsed(request.name)
        given = {field.name.removesuffix("_per_partition"): value for field, value in request.ListFields()}
        del given["name"]
        if not given:
            raise InvalidRequest("pass running_per_partition, backlog_per_partition or jobs")
        if request.jobs > NAMESPACE_ACTIVE_MAX:
            raise InvalidRequest(f"jobs must be at most {NAMESPACE_ACTIVE_MAX}")
        record = await self._change_record(name, lambda old: replace(old, quotas=replace(old.quotas, **given)))
        return _quotas_message(record.quotas)

    @operation(
        Permission.ADMINISTER,
        namespace_rule=by_name,
        leader_of=catalog_partition,
        rest="PUT /services/{service}/exports/{to}",
    )
    async def ExportService(self, request: pb.ServiceExport) -> pb.ServiceExport:
        """Let the handlers of another namespace call a service."""
        export, owner = (request.service, _parsed(request.to)), namespace_of(request.service)
        if request.service not in self._node.catalog.services:
            raise NotFound(f"service {local_name(request.service)[:80]!r} is not registered")
        if export[1] == owner:
            raise InvalidRequest(f"the service is in the namespace {request.to} already")

        def added(old: Namespace) -> Namespace:
            if len(exports := {*old.exports, export}) > EXPORTS_MAX:
                raise Refused(f"the namespace has {EXPORTS_MAX:,} exports, which is the limit")
            return replace(old, exports=tuple(sorted(exports)))

        await self._change_record(owner, added)
        return request

    @operation(
        Permission.ADMINISTER,
        namespace_rule=by_name,
        leader_of=catalog_partition,
        idempotent=False,
        rest="DELETE /services/{service}/exports/{to}",
    )
    async def UnexportService(self, request: pb.ServiceExport) -> pb.ServiceExport:
        """End an export. Calls that have started continue."""
        export = request.service, _parsed(request.to)

        def removed(old: Namespace) -> Namespace:
            if export not in old.exports:  # A mistyped name must not look like access that was withdrawn.
                raise NotFound(f"service {local_name(request.service)[:80]!r} is not exported to {request.to}")
            return replace(old, exports=tuple(each for each in old.exports if each != export))

        await self._change_record(namespace_of(request.service), removed)
        return request

    async def _change_record(self, name: str, change: Callable[[Namespace], Namespace]) -> Namespace:
        """Store ``change(record)``, wait until the reachable nodes have it, and return it. Raises AdminError."""
        for _ in range(CONFLICTS_MAX):
            processor = self._job_store.processor
            old = processor.storage.get(t.NAMESPACES, b"", t.namespace_key(name)) or NO_RECORD
            new = change(old)
            if (await submit_command(processor, partial(PutNamespace, name, new, old))).outcome is Outcome.DONE:
                await self._node.spread_catalog()
                return new
        raise Unavailable("the namespace was changed at the same time; try again")

    @operation(Permission.ADMINISTER, audit=Audit.NONE, rest="GET /namespaces/{name}/contents")
    async def PreviewNamespaceDeletion(self, request: pb.NamespaceRequest) -> pb.NamespaceContents:
        """Count what the deletion of a namespace would remove."""
        name, steps, pace = self._deletable(request.name), NamespaceSteps(self._node), Pace(self._node.has_calls)
        preview = pb.NamespaceContents(exports=_export_messages(self._node.catalog.namespace(name)))
        loop, partitions = asyncio.get_running_loop(), range(self._node.router.partitions)
        deadline = loop.time() + PREVIEW_SECONDS_MAX
        # The tables take turns, so that a large one does not hide the others from a partial count.
        pages = deque((partition, Count(name, content, b"")) for content in Content for partition in partitions)
        while pages and loop.time() < deadline:
            partition, page = pages.popleft()
            result = await steps.step_in_turn(pace, partition, page)
            if result.found:
                preview.counts[page.content.name.lower()] += result.found
                preview.unfinished_invocations += result.unfinished
            if result.next is not None:
                pages.append((partition, replace(page, start=result.next)))
        preview.is_partial = bool(pages)
        return preview

    @operation(Permission.ADMINISTER, rest="DELETE /namespaces/{name}")
    async def DeleteNamespace(self, request: pb.NamespaceRequest, caller: Caller) -> pb.Job:
        """Start a job that deletes all that a namespace has. It can't be cancelled."""
        name, action = self._deletable(request.name), pb.CreateJobRequest(action=pb.Job.DELETE_NAMESPACE)
        clocks_ms = await self._read_clocks()
        job = Job(
            id="job_" + secrets.token_hex(10),
            request=action.SerializeToString(),
            fingerprint=b"",
            creator=caller.name,
            services=None,
            created_ms=clocks_ms[CATALOG_PARTITION],
            cutoffs_ms=clocks_ms,
            state=JobState.RUNNING,
            deleted_namespace=name,
        )
        return await self._create_job(job, b"", caller)

    def _deletable(self, text: str) -> str:
        """Return the namespace. One that the catalog lacks counts too, since it may have events or sources."""
        if (name := _parsed(text)) == DEFAULT:
            raise InvalidRequest("the default namespace can't be deleted")
        return name


def _parsed(text: str) -> str:
    try:
        return parse_namespace(text)
    except BadNamespace as error:
        raise InvalidRequest(str(error)) from None


def _quotas_message(quotas: Quotas) -> pb.NamespaceQuotas:
    return pb.NamespaceQuotas(
        running_per_partition=quotas.running, backlog_per_partition=quotas.backlog, jobs=quotas.jobs
    )


def _export_messages(record: Namespace) -> list[pb.ServiceExport]:
    return [pb.ServiceExport(service=local_name(service), to=display_name(to)) for service, to in record.exports]
