"""The admin operations of erasures. `AdminServicer` inherits them.

They refuse tokens that are limited to services, because a key's calls lead to other services.
"""

from __future__ import annotations

import secrets

from holdfast_cluster.admin.access.restrictions import in_implementation
from holdfast_cluster.admin.audit import key_sha256
from holdfast_cluster.admin.erasure.deletion import delete, find_extent
from holdfast_cluster.admin.erasure.documents import Erasure
from holdfast_cluster.admin.erasure.staying import NOT_SEARCHED, Place, places_of, remembered_of
from holdfast_cluster.admin.erasure.tracker import ErasureTracker
from holdfast_cluster.admin.node_core import NodeCore
from holdfast_cluster.admin.operations import operation
from holdfast_cluster.admin.state import check_keyed
from holdfast_cluster.core.routing.admin_error import InvalidRequest, NotFound
from holdfast_cluster.core.security.caller import Caller
from holdfast_cluster.core.security.permissions import Permission
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.identifiers import encode_invocation_id

PLACES_MAX = 100
IDS_MAX = 10_000
"""For all places of a response together, which must fit into one message."""


class ErasureRpcs:
    _node: NodeCore
    erasures: ErasureTracker

    @operation(Permission.ADMINISTER, namespace_rule=in_implementation, rest="POST /erasures")
    async def EraseKey(self, request: pb.EraseKeyRequest, caller: Caller) -> pb.EraseKeyResponse:
        """Delete a key's state, invocations and their calls, and start removing their remains from all files."""
        if not request.service or not request.key:
            raise InvalidRequest("an erasure needs a service and a key")
        extent = await find_extent(self._node.router, request.service, request.key)
        if not (extent.levels or extent.has_state or request.removed_service):  # The name may be mistyped.
            if request.service not in self._node.catalog.services:
                raise NotFound(
                    f"service {request.service[:80]!r} is not registered, and the key has no rows; if the service was "
                    "removed or its namespace deleted, pass --removed-service (removed_service in the API) to erase "
                    "what remains in the files",
                    from_catalog=True,
                )
            check_keyed(self._node.catalog, request.service)
        extent.check_idle()
        own, places = sum(map(extent.is_own, extent.invocations)), places_of(extent)
        response = pb.EraseKeyResponse(
            has_state=extent.has_state,
            invocations=own,
            calls=len(extent.invocations) - own,
            not_erased=[each.text for each in places[:PLACES_MAX]],
            places=_messages_of(places[:PLACES_MAX]),
            not_erased_count=len(places),
            not_searched=NOT_SEARCHED,
        )
        if not request.dry_run:
            await delete(self._node.router, extent)
            response.id = f"era_{secrets.token_hex(12)}"
            remembered = remembered_of(extent)
            erasure = Erasure(
                id=response.id,
                service=request.service,
                key_sha256=key_sha256(request.key),
                caller=caller.name,
                not_erased_count=len(places),
                deleted=await self.erasures.mark(),
                left_ids=remembered.left_ids,
                left_callers=remembered.left_callers,
                has_left_others=remembered.has_left_others,
            )
            await self.erasures.add(erasure)
        return response

    @operation(Permission.READ, namespace_rule=in_implementation, rest="GET /erasures")
    async def ListErasures(self, request: pb.ListErasuresRequest, caller: Caller) -> pb.ListErasuresResponse:
        """List the erasures, each with what it still waits for."""
        response = await self.erasures.read(caller.namespace)
        if not request.HasField("id"):
            return response
        if not (found := [each for each in response.erasures if each.id == request.id]):
            raise NotFound(f"there is no erasure {request.id[:80]!r}")
        return pb.ListErasuresResponse(erasures=found)


def _messages_of(places: list[Place]) -> list[pb.NotErasedPlace]:
    messages: list[pb.NotErasedPlace] = []
    room = IDS_MAX
    for place in places:
        invocations = place.invocations[:room]
        calls = place.calls[: room - len(invocations)]
        room -= len(invocations) + len(calls)
        message = pb.NotErasedPlace(
            description=place.description,
            invocation_ids=[encode_invocation_id(id) for id in invocations],
            invocation_count=len(place.invocations),
            call_ids=[encode_invocation_id(id) for id in calls],
            call_count=len(place.calls),
        )
        messages.append(message)
    return messages
