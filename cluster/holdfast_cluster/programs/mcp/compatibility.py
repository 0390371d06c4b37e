"""Checks the parts of the `mcp` package that it calls provisional, so that a change fails before any call starts."""

from __future__ import annotations

from mcp import Method
from mcp.server import Server, apply_extensions
from mcp.server.context import ServerRequestContext
from mcp.server.extension import Extension
from mcp.server.session import ServerSession
from mcp.server.streamable_http_manager import StreamableHTTPSessionManager

from holdfast_proto.frameworks import require_attributes, require_call


def check_names() -> None:
    """Raise AttributeError or TypeError if the package has changed a name that the gateway's imports don't check."""
    handlers = dict.fromkeys(("on_list_tools", "on_call_tool", "on_subscriptions_listen", "get_tool_input_schema"))
    require_call(Server, "name", version="", **handlers)
    require_attributes(Server("name"), "middleware", "add_notification_handler", "create_initialization_options")
    require_call(apply_extensions, "server", "extensions")
    require_attributes(Extension, "methods")
    require_call(Method, "name", "params", "result", name_param="")
    require_call(Method.server_binding, Method, "handler", protocol_versions=())
    require_attributes(ServerRequestContext, "session", "method", "params", "request", "request_id", "protocol_version")
    require_attributes(ServerSession, "client_params", "client_capabilities", "report_progress")
    require_call(ServerSession.send_request, ServerSession, "request", "result", metadata=None)
    require_call(StreamableHTTPSessionManager, "server", security_settings=None, max_request_body_size=0)
