"""What all MCP requests share: the identification of their caller, and the translation of errors."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from mcp import MCPError
from mcp.server.context import ServerRequestContext
from mcp_types import INTERNAL_ERROR, INVALID_PARAMS

from holdfast.codec import CodecFailed
from holdfast.ingress_errors import IngressError
from holdfast_cluster.core.security.caller import Caller
from holdfast_cluster.programs.mcp.schemas import InvalidInput
from holdfast_cluster.programs.mcp.tasks import UnknownTask

Context = ServerRequestContext[Any, Any]
Identify = Callable[[Context], Caller]
"""Returns the caller of a request that the transport has admitted."""
RESPONSE_CLOSED = "holdfast.response_closed"
"""The key, in a request's ASGI scope, of a future that is done when nothing more can be sent in response."""


def describe(error: IngressError | CodecFailed) -> str:
    """Return the message for a client whose request the gateway could not carry out."""
    if isinstance(error, IngressError) and error.code in (401, 403):
        return f"the cluster refuses the gateway, which needs an operator's token (--token-file): {error.message}"
    return error.message if isinstance(error, IngressError) else str(error)


@contextmanager
def protocol_errors() -> Iterator[None]:
    """Convert the expected errors of a request to JSON-RPC errors."""
    try:
        yield
    except (UnknownTask, InvalidInput) as error:
        raise MCPError(INVALID_PARAMS, str(error)) from None
    except (IngressError, CodecFailed) as error:
        raise MCPError(INTERNAL_ERROR, describe(error)) from None
