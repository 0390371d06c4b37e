"""The admin operation that lists the audit log, the newest records first. `AdminServicer` inherits it."""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Callable
from copy import copy

from holdfast_cluster.admin.access.restrictions import RestrictedCall, in_implementation
from holdfast_cluster.admin.invocations.listing import (
    PAGE_MAX,
    ROWS_PER_ITERATION,
    ROWS_PER_PAGE_MAX,
    page_size,
)
from holdfast_cluster.admin.node_core import NodeCore
from holdfast_cluster.admin.operations import catalog_partition, operation
from holdfast_cluster.core.routing.admin_error import InvalidRequest
from holdfast_cluster.core.security.audit_access import is_labelled, may_read_record, single_service
from holdfast_cluster.core.security.permissions import Permission
from holdfast_partition_processor.machine.deployments import CATALOG_PARTITION
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.operations.audit import LAST_RECORD, AuditRecord
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.namespaces import local_name, local_text, namespace_of
from holdfast_proto.notation.invocation_filter import InvalidFilter, InvocationFilter, check_not_empty

_EQUAL_FIELDS = ("caller", "operation", "service")


async def _own_records(call: RestrictedCall, request: pb.ListAuditRecordsRequest) -> pb.ListAuditRecordsResponse:
    """Return the records that the caller may see: those of all its namespaces, unless it has named one.

    This reads on until the page is full, because a short page would show that the filter matches other records.
    """
    caller, size, scan = call.caller, page_size(request.page_size), copy(request)
    scan.page_size = PAGE_MAX
    service = local_name(request.service)
    if service and not caller.is_namespace_named:  # It means the service of that name in each namespace.
        scan.ClearField("service")
    own: list[pb.AuditRecord] = []
    while True:
        page = await call.run(scan)
        for record in page.records:
            namespace, stored = namespace_of(record.service), single_service(record.service)
            is_visible = may_read_record(caller.moved_to(namespace), record.caller, record.service)
            if is_visible and service in ("", local_name(stored)):
                record.namespace, record.service = namespace, local_name(stored)
                record.target, record.detail = (local_text(namespace, each) for each in (record.target, record.detail))
                own.append(record)
        if len(own) >= size:
            return pb.ListAuditRecordsResponse(records=own[:size], next_page_token=str(own[size - 1].number - 1))
        if not page.next_page_token:
            return pb.ListAuditRecordsResponse(records=own)
        scan.page_token = page.next_page_token


class AuditRpcs:
    _node: NodeCore

    @operation(
        Permission.READ,
        restriction=in_implementation,
        namespace_rule=_own_records,
        leader_of=catalog_partition,
        rest="GET /audit",
    )
    async def ListAuditRecords(self, request: pb.ListAuditRecordsRequest) -> pb.ListAuditRecordsResponse:
        """List the changes that operators have requested, the newest first."""
        processor = self._node.processors[CATALOG_PARTITION]
        storage, size = processor.storage, page_size(request.page_size)
        is_wanted = _filter_of(request, processor.clock_ms())
        first = next((_number(key) for key, _ in storage.scan(t.AUDIT, b"", b"", 1)), None)
        if first is None:
            return pb.ListAuditRecordsResponse()
        number = min(_start_of(request.page_token), storage.get(t.META, b"", LAST_RECORD) or 0)
        found: list[pb.AuditRecord] = []
        for examined in range(1, ROWS_PER_PAGE_MAX + 1):
            if number < first or len(found) == size:
                break
            record = storage.get(t.AUDIT, b"", number.to_bytes(8, "big"))
            if record is not None and is_wanted(record):
                found.append(_record_message(number, record))
            number = _before_gap(storage, number) if record is None else number - 1
            if examined % ROWS_PER_ITERATION == 0:
                await asyncio.sleep(0)
        return pb.ListAuditRecordsResponse(records=found, next_page_token=str(number) if number >= first else "")


def _before_gap(storage: t.TableReader, missing: int) -> int:
    """Return the highest stored number below a missing one, or -1. Pruning leaves gaps of any length."""

    def is_in_gap(start: int) -> bool:
        return all(_number(key) > missing for key, _ in storage.scan(t.AUDIT, b"", start.to_bytes(8, "big"), 1))

    width = 1
    while width < missing and is_in_gap(missing - width):
        width *= 2
    return bisect_left(range(missing), True, lo=max(0, missing - width), key=is_in_gap) - 1


def _number(key: bytes) -> int:
    return int.from_bytes(key, "big")


def _start_of(token: str) -> int:
    """Return the number of the newest record that a page may have. Raises InvalidRequest."""
    if token and not (token.isascii() and token.isdigit() and len(token) < 20):
        raise InvalidRequest(f"page_token {token[:40]!r} was not returned by ListAuditRecords")
    return int(token) if token else 2**64


def _filter_of(request: pb.ListAuditRecordsRequest, now_ms: int) -> Callable[[AuditRecord], bool]:
    """Raises InvalidRequest."""
    given = {field.name: value for field, value in request.ListFields()}
    try:
        for name in (*_EQUAL_FIELDS, "search"):
            check_not_empty(name, given.get(name))
        period = InvocationFilter.parse([(name, given[name]) for name in ("since", "until") if name in given], now_ms)
    except InvalidFilter as error:
        raise InvalidRequest(str(error)) from None
    equal = [(name, given[name]) for name in ("operation", "service", "outcome") if name in given]
    search, times = request.search.lower(), period.conditions()
    return lambda record: (
        all(getattr(record, name) == value for name, value in equal)
        and (request.caller in ("", record.caller) or is_labelled(record.caller, request.caller))
        and all(condition.holds(lambda _: record.at_ms) for condition in times)
        and (not search or search in f"{record.caller} {record.operation} {record.target} {record.detail}".lower())
    )


def _record_message(number: int, record: AuditRecord) -> pb.AuditRecord:
    return pb.AuditRecord(
        number=number,
        at_ms=record.at_ms,
        caller=record.caller,
        node=record.node,
        operation=record.operation,
        target=record.target,
        service=record.service,
        outcome=pb.AuditRecord.Outcome.Value(record.outcome.name),
        detail=record.detail,
    )
