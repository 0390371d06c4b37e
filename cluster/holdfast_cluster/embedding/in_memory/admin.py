"""The admin operations that clients use, on the node of a test engine.

They run the production code without what a cluster adds around it: tokens, the audit log, forwarding and threads.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from holdfast_cluster.admin.deployments.view import deployment_message, service_message
from holdfast_cluster.admin.invocations import resetting, resuming, steering
from holdfast_cluster.admin.invocations.listing import list_invocations
from holdfast_cluster.admin.invocations.view import invocation_detail
from holdfast_cluster.core.routing.admin_error import InvalidRequest
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.invoker.attempt.attempt import Attempt
from holdfast_partition_processor.invoker.invoker import Invoker
from holdfast_partition_processor.leader.maintenance.move_checks import MoveChecks
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.model.ids import partition_of_id
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.identifiers import MalformedIdentifier, decode_invocation_id
from holdfast_proto.version import VERSION

QUERY_SECONDS_MAX = 60.0


class InMemoryAdmin:
    """Has a method for each rpc that clients send with `Connection.administer`."""

    def __init__(
        self,
        partitions: Mapping[int, PartitionProcessor],
        invokers: Mapping[int, Invoker],
        catalog: Callable[[], Catalog],
        checks: Mapping[int, MoveChecks],
    ) -> None:
        self._checks = checks
        self._partitions = partitions
        self._invokers = invokers
        self._catalog = catalog

    async def run(self, method: str, request: object) -> Any:
        """Run an rpc. Raises AdminError."""
        return await getattr(self, method)(request)

    async def ListServices(self, request: pb.ListServicesRequest) -> pb.ListServicesResponse:
        catalog = self._catalog()
        return pb.ListServicesResponse(services=[service_message(catalog, each) for each in catalog.services.values()])

    async def ListDeployments(self, request: pb.ListDeploymentsRequest) -> pb.ListDeploymentsResponse:
        catalog = self._catalog()
        deployments = [deployment_message(catalog, each) for each in catalog.deployments.values()]
        return pb.ListDeploymentsResponse(deployments=deployments)

    async def ListInvocations(self, request: pb.ListInvocationsRequest) -> pb.ListInvocationsResponse:
        return await list_invocations(self._partitions, len(self._partitions), request, self._invokers)

    async def GetInvocation(self, request: pb.GetInvocationRequest) -> pb.InvocationDetail:
        partition, row = self._locate(request.id)
        return invocation_detail(partition.storage, partition.partition, row, request, attempt=self._attempt(row.id))

    async def KillInvocation(self, request: pb.InvocationRequest) -> pb.InvocationResponse:
        return await self._steer("KillInvocation", request)

    async def PauseInvocation(self, request: pb.InvocationRequest) -> pb.InvocationResponse:
        return await self._steer("PauseInvocation", request)

    async def ResumeInvocation(self, request: pb.ResumeInvocationRequest) -> pb.InvocationResponse:
        partition, row = self._locate(request.id)
        return await resuming.resume(partition, self._catalog(), row, request, self._checks.get(partition.partition))

    async def ResetInvocation(self, request: pb.ResetInvocationRequest) -> pb.ResetInvocationResponse:
        partition, row = self._locate(request.id)
        return await resetting.reset(partition, self._catalog(), row, request, self._find_gone)

    async def ResetFailedSteps(self, request: pb.ResetInvocationRequest) -> pb.ResetInvocationResponse:
        partition, row = self._locate(request.id)
        return await resetting.reset(partition, self._catalog(), row, request, self._find_gone, only_failed=True)

    async def Query(self, request: pb.QueryRequest) -> pb.QueryResponse:
        """Run a statement on the tables of the partitions. SQLite is imported on first use, as few tests need it."""
        from holdfast_cluster.admin.sql import engine
        from holdfast_cluster.admin.sql.callers import with_callers
        from holdfast_cluster.admin.sql.columns import QueryError, Row
        from holdfast_cluster.admin.sql.result_formats import as_lists
        from holdfast_cluster.admin.sql.scan.pages import Filter, Scan, read_page
        from holdfast_cluster.admin.sql.scan.rows import ROWS
        from holdfast_cluster.admin.sql.scan.table import PartitionView

        parts = [
            PartitionView(number, await each.view(), self._attempt, self._catalog(), VERSION)
            for number, each in self._partitions.items()
        ]

        def fetch(table: str, columns: tuple[str, ...], filters: tuple[Filter, ...]) -> Iterator[Sequence[Row]]:
            if table not in ROWS:
                raise QueryError(f"the table {table} describes a cluster, so a test engine does not have it")
            for part in parts:
                page = read_page(part, Scan(table, columns, filters))
                yield page.rows
                while page.next is not None:
                    page = read_page(part, Scan(table, columns, filters, page.next))
                    yield page.rows

        try:
            result = engine.run(request.statement, partial(with_callers, fetch), QUERY_SECONDS_MAX)
        except QueryError as error:
            raise InvalidRequest(str(error)) from None
        finally:
            for part in parts:
                part.view.close()
        return pb.QueryResponse(columns=[column.name for column in result.columns], rows=as_lists(result))

    async def _steer(self, method: str, request: pb.InvocationRequest) -> pb.InvocationResponse:
        partition, row = self._locate(request.id)
        return await steering.steer(partition, request.id, partial(steering.COMMANDS[method], row.id))

    async def _find_gone(self, ids: list[bytes]) -> set[bytes]:
        count = len(self._partitions)
        return {each for each in ids if self._partitions[partition_of_id(each, count)].invocation(each) is None}

    def _locate(self, text: str) -> tuple[PartitionProcessor, Invocation]:
        try:
            invocation_id = decode_invocation_id(text)
        except MalformedIdentifier as error:
            raise InvalidRequest(f"id: {error}") from None
        partition = self._partitions[partition_of_id(invocation_id, len(self._partitions))]
        row = partition.invocation(invocation_id)
        if row is None:
            raise steering.unknown_invocation(text)
        return partition, row

    def _attempt(self, invocation_id: bytes) -> Attempt | None:
        invoker = self._invokers.get(partition_of_id(invocation_id, len(self._partitions)))
        return None if invoker is None else invoker.attempt(invocation_id)
