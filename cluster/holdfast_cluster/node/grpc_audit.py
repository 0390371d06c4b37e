"""Audits the gRPC methods outside the Admin service, such as Ingress/Cancel and Log/Trim.

Every method is audited unless its `GrpcService` names it as unaudited, so a new one can't be forgotten.
"""

from __future__ import annotations

from typing import Any

import grpc
import grpc.aio

from holdfast_cluster.admin.audit import AuditLog
from holdfast_cluster.security.guards import grpc_caller

INGRESS_TRAFFIC = frozenset(
    {
        *("Invoke", "InvokeStream", "Send", "Ingest", "ResolveAwakeable", "RejectAwakeable", "Signal"),
        *("Attach", "GetOutput", "Stream", "SignStreamUrl", "Publish"),
    }
)
LOG_TRAFFIC = frozenset({"Append", "AppendStream", "Read", "Tail", "FindTail"})
"""The methods that only read, or that apps call in their ordinary work."""


def audited(path: str, handler: Any, audit: AuditLog) -> Any:
    """Return a copy of the handler of ``package.Service/Method`` that records each request as ``Service/Method``."""
    assert handler.unary_unary is not None, f"{path} streams, so it must audit itself and be declared as unaudited"
    method = path.rpartition(".")[2]

    async def serve(request: Any, context: Any) -> Any:
        caller = grpc_caller().name
        try:
            response = await handler.unary_unary(request, context)
        except grpc.aio.AbortError:
            audit.failed(caller, method, request, context.code(), context.details() or "")
            raise
        except BaseException:
            audit.interrupted(caller, method, request)
            raise
        audit.done(caller, method, request)
        await audit.flush()
        return response

    return grpc.unary_unary_rpc_method_handler(serve, handler.request_deserializer, handler.response_serializer)
