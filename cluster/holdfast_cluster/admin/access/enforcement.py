"""Runs an admin operation for a caller whose token is restricted.

This happens on the node that received the request, because a leader may run a release that does not know restrictions.
"""

from __future__ import annotations

from holdfast_cluster.admin.access.redaction import can_redact, redact
from holdfast_cluster.admin.access.restrictions import RestrictedCall
from holdfast_cluster.admin.operations import Operation, RequestT, ResponseT
from holdfast_cluster.routing.admin_error import Forbidden


async def run_restricted(
    operation: Operation[RequestT, ResponseT], request: RequestT, call: RestrictedCall
) -> ResponseT:
    """Raises Forbidden if the operation has not declared how it treats this caller, and any other AdminError."""
    caller = call.caller
    if not caller.payloads and not can_redact(operation.response_type):
        raise Forbidden(caller.needs_payloads(f"the response to {operation.name}"))
    response: ResponseT
    if caller.services is None:
        response = await call.run(request)
    elif operation.restriction is None:
        raise Forbidden(caller.needs_all_services(operation.name))
    else:
        response = await operation.restriction(call, request)
    if not caller.payloads:
        redact(response)
    return response
