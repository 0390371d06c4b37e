"""Audits the gRPC methods outside the Admin service, such as Ingress/Cancel and Log/Trim.

Every method is audited unless its `GrpcService` names it as unaudited, so a new one can't be forgotten.
"""

from __future__ import annotations

from typing import Any

import grpc
import grpc.aio

from holdfast_cluster.admin.audit import AuditLog
from holdfast_cluster.core.security.caller import ANONYMOUS, CLI_AGENT
from holdfast_cluster.core.security.guards import grpc_caller

INGRESS_TRAFFIC = frozenset(
    {
        *("Invoke", "InvokeStream", "Send", "Ingest", "ResolveAwakeable", "RejectAwakeable", "Signal"),
        *("Attach", "GetOutput", "Stream", "SignStreamUrl", "Publish"),
    }
)
LOG_TRAFFIC = frozenset({"Append", "AppendStream", "Read", "Tail", "FindTail"})
"""The methods that only read, or that apps call in their ordinary work."""
OPERATORS_TRAFFIC = frozenset(
    f"Ingress/{name}" for name in ("Invoke", "Send", "ResolveAwakeable", "RejectAwakeable", "Signal", "Publish")
)
"""The traffic that is audited nevertheless when the command line sends it with a token."""


def audited(path: str, handler: Any, audit: AuditLog, *, is_exempt: bool) -> Any:
    """Return the handler of ``package.Service/Method``, or a copy that records its requests as ``Service/Method``."""
    method = path.rpartition(".")[2]
    if is_exempt and method not in OPERATORS_TRAFFIC:
        return handler
    assert handler.unary_unary is not None, f"{path} streams, so it must audit itself and be declared as unaudited"

    async def serve(request: Any, context: Any) -> Any:
        caller = grpc_caller()
        if is_exempt and (caller.name == ANONYMOUS or not _is_from_cli(context)):
            return await handler.unary_unary(request, context)
        is_of_cluster = not method.startswith("Ingress/")  # Public logs belong to the whole cluster.
        begun = await audit.begin(caller, method, request, is_of_cluster=is_of_cluster)
        try:
            response = await handler.unary_unary(request, context)
        except grpc.aio.AbortError:  # The refusal of a call may quote its input.
            audit.failed(begun, context.code(), context.code().name if is_exempt else context.details() or "")
            raise
        except BaseException:
            audit.interrupted(begun)
            raise
        audit.done(begun, response)
        await audit.flush()
        return response

    return grpc.unary_unary_rpc_method_handler(serve, handler.request_deserializer, handler.response_serializer)


def _is_from_cli(context: Any) -> bool:
    return any(name == "user-agent" and value.startswith(CLI_AGENT) for name, value in context.invocation_metadata())
