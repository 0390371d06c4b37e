"""Uses an agent's MCP servers only in steps."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any, cast
from weakref import WeakKeyDictionary

from agents import RunContextWrapper
from agents.mcp import MCPServer
from mcp.types import Tool

from holdfast.agents.openai_agents._run import AgentRun


class _Connection:
    """A connection that stays open while steps use it. One task opens and closes it, as the MCP client requires."""

    def __init__(self, server: MCPServer) -> None:
        self.users = 0
        self.opened: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.unused = asyncio.Event()
        self.task = asyncio.create_task(self._hold(server))

    async def _hold(self, server: Any) -> None:
        try:
            await server.connect()
        except Exception as error:  # noqa: BLE001 - the steps get it, and are retried
            self.opened.set_exception(ConnectionError(f"can't connect to the MCP server: {error}"))
            return
        try:
            self.opened.set_result(None)
            await self.unused.wait()
        finally:
            await server.cleanup()


_connections: WeakKeyDictionary[MCPServer, _Connection] = WeakKeyDictionary()


@asynccontextmanager
async def connected(server: MCPServer) -> AsyncGenerator[None]:
    """In a step: connect a server for the block, unless the application has connected it."""
    while (connection := _connections.get(server)) is not None and connection.unused.is_set():
        await asyncio.wait([connection.task])
        if _connections.get(server) is connection:
            del _connections[server]
    if connection is None:
        if getattr(server, "session", True) is not None:
            yield
            return
        connection = _connections[server] = _Connection(server)
        connection.task.add_done_callback(lambda _: _forget(server, connection))
    connection.users += 1
    try:
        await asyncio.shield(connection.opened)
        yield
    finally:
        connection.users -= 1
        if not connection.users:
            connection.unused.set()
            await asyncio.wait([connection.task])


def _forget(server: MCPServer, connection: _Connection) -> None:
    if _connections.get(server) is connection:
        del _connections[server]


class StepServer:
    """Stands in for an MCP server. Listing its tools is a step, and the SDK's tools call it from their own steps."""

    def __init__(self, server: MCPServer, run: AgentRun) -> None:
        self._server = server
        self._run = run
        self._listed: list[Any] | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._server, name)

    async def call_tool(self, *args: Any, **kwargs: Any) -> Any:
        async with connected(self._server):
            return await self._server.call_tool(*args, **kwargs)

    async def list_tools(self, run_context: RunContextWrapper[Any], agent: Any) -> list[Tool]:
        """The runner asks before each model call, so only a list that has changed is recorded."""
        server, known = self._server, self._listed

        async def execute(own: RunContextWrapper[Any]) -> Any:
            async with connected(server):
                tools = await server.list_tools(own, agent)
            listed = [tool.model_dump(mode="json", by_alias=True, exclude_unset=True) for tool in tools]
            return None if listed == known else listed

        is_fixed = getattr(server, "cache_tools_list", False) and not callable(getattr(server, "tool_filter", None))
        if known is None or not is_fixed:
            name = "list MCP tools"  # The name of a server may contain its URL, with credentials.
            changed = await self._run.call(name, run_context, execute, lambda call: self._run.steps.other(name, call))
            known = self._listed = known if changed is None else changed
        return [Tool.model_validate(each) for each in cast("list[Any]", known)]
