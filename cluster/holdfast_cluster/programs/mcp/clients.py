"""What an MCP client can do, and the limits that the gateway observes for it.

The protocol has no way to declare a limit on the duration of a request or the size of a result, so the limits follow
from the name that the client reports. The operator's options override them.
"""

from __future__ import annotations

import msgspec
from mcp_types.version import MODERN_PROTOCOL_VERSIONS

from holdfast_cluster.programs.mcp.requests import Context

TASKS_EXTENSION = "io.modelcontextprotocol/tasks"


class Limits(msgspec.Struct, frozen=True):
    wait_seconds: float | None = None
    """The time after which a request for a tool is answered with a handle. None waits for the result."""
    result_bytes: int | None = None
    """The size of the largest result that is sent whole."""


DEFAULT_LIMITS = Limits(wait_seconds=45, result_bytes=10_000_000)
"""The TypeScript SDK cancels a request after 60 seconds, and closes stdio when a message exceeds 10 MiB."""
KNOWN_LIMITS = {
    "mcp": Limits(),  # The Python SDK, whose callers are programs that expect the result itself.
    "claude-ai": msgspec.structs.replace(DEFAULT_LIMITS, result_bytes=1_000_000),  # Claude Desktop
}


class Client:
    """The client of one request."""

    def __init__(self, context: Context, overrides: Limits) -> None:
        self.context = context
        hello = context.session.client_params
        known = KNOWN_LIMITS.get("" if hello is None else hello.client_info.name, DEFAULT_LIMITS)
        self.wait_seconds = overrides.wait_seconds or known.wait_seconds
        self.result_bytes = overrides.result_bytes or known.result_bytes

    @property
    def has_session(self) -> bool:
        """Whether its revision is older than 2026-07-28, so that the gateway can send it requests."""
        return self.context.protocol_version not in MODERN_PROTOCOL_VERSIONS

    @property
    def takes_handles(self) -> bool:
        return self.wait_seconds is not None

    @property
    def needs_portable_schemas(self) -> bool:
        """Only the Python SDK is known to read a schema as the handler's own library does."""
        return self.takes_handles

    @property
    def supports_forms(self) -> bool:
        declared = self.context.session.client_capabilities
        elicitation = declared.elicitation if declared is not None else None
        # A capability without modes, as in revision 2025-06-18, means forms.
        return elicitation is not None and (elicitation.form is not None or elicitation.url is None)

    @property
    def supports_tasks_extension(self) -> bool:
        declared = self.context.session.client_capabilities
        extensions = declared.extensions if declared is not None else None
        return not self.has_session and TASKS_EXTENSION in (extensions or {})


def session_of(context: Context) -> str:
    """Return the id of a message's session. It is empty over stdio, which has only one."""
    return "" if context.request is None else str(context.request.headers.get("mcp-session-id", ""))
