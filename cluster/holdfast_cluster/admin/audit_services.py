"""Finds the service that a request concerns, for its audit record, also if the request has only an id."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from google.protobuf.message import Message

from holdfast_cluster.admin.node_methods import NodeMethod, as_msgpack
from holdfast_cluster.core.routing.admin_error import AdminError
from holdfast_cluster.core.routing.router import Router
from holdfast_cluster.core.security.caller import Caller
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.ids import schedule_id
from holdfast_partition_processor.tables.errors import StoreError
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.identifiers import MalformedIdentifier, decode_awakeable_id, decode_invocation_id
from holdfast_proto.names.namespaces import qualify

logger = logging.getLogger(__name__)

FIND_SERVICES = NodeMethod("FindServices", as_msgpack(list[bytes]), as_msgpack(dict[bytes, str]))
SECONDS_MAX = 3.0
"""Enough for an election. After that the request goes ahead, and its record names no service."""
IDS_MAX = 1_000
"""The ids of a larger job are not looked up."""

_NAMES = ("service", "service_name", "workflow_name")
_PARTS = ("filter", "schedule", "request", "target", "invocation", "workflow", "idempotent_request", "deployment")


def named_service(message: Any) -> str:
    """Return the local name of the one service that a message names, or an empty string."""
    if not isinstance(message, Message):
        return ""
    if isinstance(message, pb.Deployment):
        return message.services[0].name if len(message.services) == 1 else ""
    for field, value in message.ListFields():
        if field.name in _NAMES and isinstance(value, str):
            return value
        if field.name in _PARTS and (service := named_service(value)):
            return service
    return ""


class ServiceFinder:
    """Returns stored names. It looks up only the caller's services, since the caller can read its own records."""

    def __init__(
        self, router: Router, processors: Mapping[int, PartitionProcessor], catalog: Callable[[], Catalog]
    ) -> None:
        self._router = router
        self._processors = processors
        self._catalog = catalog

    async def of_request(self, caller: Caller, request: Any) -> str:
        """Return the single service of a request that has local names, or an empty string."""
        if named := named_service(request):
            return qualify(caller.namespace, named)
        catalog = self._catalog()
        if isinstance(request, pb.SetLimitRequest):
            found = {
                qualify(caller.namespace, request.rule.pattern.strip().partition("/")[0])
            } & catalog.services.keys()
        elif isinstance(request, pb.ScheduleRequest | pb.RunScheduleRequest):
            found = set((await self._look_up([schedule_id(qualify(caller.namespace, request.name))])).values())
        elif (deployment := catalog.deployments.get(getattr(request, "id", ""))) is not None:
            found = {each.name for each in deployment.services}
        else:
            found = set((await self.of_invocations(caller, _ids_in(request))).values())
        return found.pop() if len(found) == 1 and all(map(caller.covers, found)) else ""

    async def of_invocations(self, caller: Caller, ids: Sequence[str]) -> dict[str, str]:
        """Return the services by the ids of invocations or awakeables, as far as they are known."""
        decoded = {text: raw for text in ids if (raw := _decoded(text))}
        found = await self._look_up(list(decoded.values()))
        return {text: found[raw] for text, raw in decoded.items() if raw in found and caller.covers(found[raw])}

    async def serve(self, ids: list[bytes]) -> dict[bytes, str]:
        """Handle FIND_SERVICES."""
        return self._read(ids)

    async def _look_up(self, ids: list[bytes]) -> dict[bytes, str]:
        """Read the local replicas, and ask the leaders for the rest."""
        router, found, missing = self._router, self._read(ids), defaultdict(list)
        for id in () if router.alone else set(ids) - found.keys():
            missing[router.partition_of(id)].append(id)

        async def ask(partition: int) -> None:
            try:
                response = await FIND_SERVICES.at_leader(router, partition, missing[partition], seconds_max=SECONDS_MAX)
            except AdminError as error:
                logger.debug("an audit record will lack its service: %s", error.message)
            else:
                found.update(response)

        await asyncio.gather(*map(ask, missing))
        return found

    def _read(self, ids: list[bytes]) -> dict[bytes, str]:
        found = {}
        for id in ids:
            processor = self._processors.get(self._router.partition_of(id))
            if processor is None:
                continue
            with suppress(StoreError):  # A damaged replica must not fail a request that its leader can serve.
                if (row := processor.storage.get(t.INVOCATIONS, b"", t.sortable_id(id))) is not None:
                    found[id] = row.target.service
                elif (schedule := processor.storage.get(t.SCHEDULES, b"", id)) is not None:
                    found[id] = schedule.spec.target.service
        return found


def _ids_in(request: Any) -> list[str]:
    if 0 < len(ids := getattr(request, "ids", ())) <= IDS_MAX:
        return list(ids)
    part = getattr(request, "invocation", request)
    given = (getattr(part, name, None) for name in ("id", "invocation_id", "awakeable_id"))
    return [each for each in given if isinstance(each, str)]


def _decoded(text: str) -> bytes | None:
    """Return the invocation that an id names. A malformed one is left for the operation to refuse."""
    with suppress(MalformedIdentifier):
        return decode_invocation_id(text)
    with suppress(MalformedIdentifier):
        return decode_awakeable_id(text)[0]
    return None
