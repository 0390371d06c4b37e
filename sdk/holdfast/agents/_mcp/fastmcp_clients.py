"""Copies the clients of FastMCP, on which Pydantic AI and LangChain build. That package is optional."""

from __future__ import annotations

import copy
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from importlib import import_module
from typing import Any


@asynccontextmanager
async def own_client(client: Any) -> AsyncGenerator[Any]:
    """Provide an unconnected copy. ``Client.new`` alone would share a stdio transport, and with it the process."""
    twin = client.new()
    twin.transport = _own_transport(client.transport)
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
