"""Uses an agent's MCP servers only in steps, and through the run's own sessions."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import AsyncGenerator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from types import MethodType
from typing import Any, cast

from agents import RunContextWrapper
from agents.mcp import MCPServer, MCPServerStreamableHttp
from mcp.types import Tool

import holdfast.agents.openai_agents._internals as private
from holdfast.agents._mcp.connection import Server
from holdfast.agents._mcp.patches import READING_METHODS, patch_block, patch_requests
from holdfast.agents._shared_data.own_code import watch_code
from holdfast.agents.openai_agents._run import AgentRun


def patch_servers() -> None:
    """Call this once."""
    patch_block(private.ServerWithSession)
    patch_requests(private.ServerWithSession, READING_METHODS, _describe)
    for kind in (private.ServerWithSession, MCPServerStreamableHttp):
        patch_block(kind, ("connect", "cleanup"))
        patch_requests(kind, ["call_tool"], _describe)


def _describe(server: MCPServer) -> Server:
    """A user's class without the attribute ``session`` counts as connected."""
    return Server(
        name=private.name_without_credentials(server),
        connect=partial(_connected, server),
        sessions_of=_sessions,
        shared=None if getattr(server, "session", True) is None else server,
    )


def _sessions(server: Any) -> list[Any]:
    if server.session is None and isinstance(server, private.ServerWithSession):
        raise ConnectionError("the MCP server is not connected")
    return [server.session] if hasattr(server.session, "send_ping") else []


@asynccontextmanager
async def _connected(server: MCPServer) -> AsyncGenerator[Any]:
    twin = _copy(server, {})
    try:
        await twin.connect()
    except Exception as error:  # noqa: BLE001 - the SDK's own errors would be terminal
        raise ConnectionError(f"can't connect to the MCP server: {error}") from None
    try:
        yield twin
    finally:
        await twin.cleanup()


def _copy(server: MCPServer, twins: dict[int, Any]) -> Any:
    """Copy a server and those that it wraps. A subclass may have any constructor, so this goes by the attributes."""
    if id(server) in twins:
        return twins[id(server)]
    twin = twins[id(server)] = copy.copy(server)
    for name, value in vars(server).items():
        if value.__class__ in (asyncio.Lock, AsyncExitStack):
            vars(twin)[name] = value.__class__()
        elif isinstance(value, MethodType) and value.__self__ is server:
            vars(twin)[name] = MethodType(value.__func__, twin)
        elif isinstance(value, MCPServer) and getattr(value, "session", True) is None:
            vars(twin)[name] = _copy(value, twins)
    return twin


def note_tool(servers: Sequence[StepServer], name: str) -> None:
    """Tell the servers which of them a tool belongs to. If the SDK has renamed it, any of them may own it."""
    for server in [each for each in servers if each.has_tool(name)] or servers:
        server.claim.tools.add(name)


class StepServer:
    """Stands in for an MCP server. Listing its tools is a step, and the SDK's tools call it from their own steps."""

    def __init__(self, server: MCPServer, run: AgentRun) -> None:
        self._server = server
        self._run = run
        self.claim = run.scope.claim(server)
        self._listed: list[Any] | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._server, name)

    def has_tool(self, name: str) -> bool:
        return any(tool["name"] == name for tool in self._listed or ())

    async def call_tool(self, *args: Any, **kwargs: Any) -> Any:
        if not self.claim.is_usable:  # The tool is handler code.
            return await self._server.call_tool(*args, **kwargs)
        async with self.claim.use(_describe(self._server), is_call=True) as client:
            return await client.call_tool(*args, **kwargs)

    async def list_tools(self, run_context: RunContextWrapper[Any], agent: Any) -> list[Tool]:
        """The runner asks before each model call, so only a list that has changed is recorded."""
        server, known = self._server, self._listed

        async def execute(own: RunContextWrapper[Any]) -> Any:
            watch_code(getattr(server, "tool_filter", None))
            async with self.claim.use(_describe(server), is_call=False) as client:
                tools = await client.list_tools(own, agent)
            listed = [tool.model_dump(mode="json", by_alias=True, exclude_unset=True) for tool in tools]
            return None if listed == known else listed

        is_fixed = getattr(server, "cache_tools_list", False) and not callable(getattr(server, "tool_filter", None))
        if known is None or not is_fixed:
            name = "list MCP tools"  # The name of a server may contain its URL, with credentials.
            changed = await self._run.call(name, run_context, execute, lambda call: self._run.steps.other(name, call))
            known = self._listed = known if changed is None else changed
        return [Tool.model_validate(each) for each in cast("list[Any]", known)]
