"""Copies the clients of FastMCP, on which Pydantic AI and LangChain build. That package is optional."""

from __future__ import annotations

import copy
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from functools import wraps
from importlib import import_module
from typing import Any

from holdfast.adapters import current_context, is_in_step
from holdfast.agents._mcp.patches import when_imported

_OF_INVOCATION = "holdfast_belongs_to_invocation"


def _mark_transports_of_invocations(module: Any) -> None:
    construct = module.StdioTransport.__init__

    @wraps(construct)
    def construct_and_mark(self: object, *args: Any, **kwargs: Any) -> None:
        construct(self, *args, **kwargs)
        vars(self)[_OF_INVOCATION] = is_in_step() or current_context() is not None

    module.StdioTransport.__init__ = construct_and_mark


when_imported("fastmcp.client.transports.stdio", _mark_transports_of_invocations)


def _is_kept_by_application(transport: Any) -> bool:
    """With ``keep_alive``, a stdio transport has one process for as long as it exists, and programs rely on that."""
    single = getattr(transport, "transport", transport)  # A configuration with one server wraps its transport.
    return bool(getattr(single, "keep_alive", False)) and not getattr(single, _OF_INVOCATION, False)


@asynccontextmanager
async def own_client(client: Any) -> AsyncGenerator[Any]:
    """Provide an unconnected copy. ``Client.new`` alone would share any stdio transport, and with it the process."""
    twin = client.new()
    twin.transport = client.transport if _is_kept_by_application(client.transport) else _own_transport(client.transport)
    try:
        yield twin
    finally:
        if twin.transport is not client.transport:
            await twin.transport.close()


def settings_of(client: Any) -> object:
    """Return what tells two clients with the same address apart, such as their credentials."""
    transport = client.transport
    auth = getattr(transport, "auth", None)
    names = ("headers", "env", "cwd", "server")
    return getattr(auth, "token", auth), *(getattr(transport, name, None) for name in names)


def _own_transport(transport: Any) -> Any:
    """The other transports open a new session for each client."""
    kinds: Any = import_module("fastmcp.client.transports")
    original: Any = transport
    if isinstance(transport, kinds.StdioTransport):
        kind, names = kinds.StdioTransport, ["command", "args", "env", "cwd", "keep_alive", "log_file"]
    elif isinstance(transport, kinds.MCPConfigTransport):
        kind, names = kinds.MCPConfigTransport, ["config", "name_as_prefix"]
    else:
        return transport
    twin = copy.copy(original)
    kind.__init__(twin, **{name: getattr(original, name) for name in names})  # A subclass has other parameters.
    return twin
