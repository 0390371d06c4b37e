"""The MCP server, independent of its transport: connects the protocol's methods to the tools and their calls."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import mcp_types as mcp
from mcp.server import InitializationOptions, NotificationOptions, Server, apply_extensions
from mcp.server.subscriptions import ListenHandler

from holdfast_cluster.programs.mcp import handles, session_tasks
from holdfast_cluster.programs.mcp.calls import Calls
from holdfast_cluster.programs.mcp.catalog import Catalog, page_of
from holdfast_cluster.programs.mcp.clients import Limits
from holdfast_cluster.programs.mcp.node_client import NodeClient
from holdfast_cluster.programs.mcp.requests import Context, Identify, protocol_errors
from holdfast_cluster.programs.mcp.tasks import Tasks
from holdfast_cluster.programs.mcp.tasks_extension import TasksExtension
from holdfast_proto.version import VERSION


class _Server(Server[Any]):
    def create_initialization_options(self, *args: Any, **kwargs: Any) -> InitializationOptions:
        """Announce tasks, and notifications of changed tools. The HTTP transport calls this without arguments."""
        options = super().create_initialization_options(NotificationOptions(tools_changed=True))
        options.capabilities.tasks = session_tasks.CAPABILITY
        return options


class Gateway:
    def __init__(self, node: NodeClient, identify: Identify, limits: Limits) -> None:
        self._stopping = asyncio.Event()
        self._node = node
        self._identify = identify
        self._catalog = Catalog(node)
        self._calls = Calls(self._catalog, Tasks(node), limits, self._stopping)
        self._subscriptions = ListenHandler(self._catalog.changes)
        self.server = _Server(
            "holdfast",
            version=VERSION,
            on_list_tools=self._list_tools,
            on_call_tool=self._call_tool,
            on_subscriptions_listen=self._subscriptions,
            get_tool_input_schema=lambda name: None,  # No argument is mirrored in a header.
        )
        self.server.add_notification_handler("notifications/initialized", mcp.NotificationParams, self._notify_session)
        self.server.add_notification_handler(
            "notifications/cancelled", mcp.CancelledNotificationParams, self._calls.cancellations.note_reason
        )
        self.server.middleware.append(session_tasks.SessionTasks(self._calls, identify))
        apply_extensions(self.server, [TasksExtension(self._calls.tasks, identify)])

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Watch the tools while the block runs, and close the connection to the node afterwards."""
        try:
            async with asyncio.TaskGroup() as group:
                watching = group.create_task(self._catalog.watch())
                yield
                watching.cancel()
            await self._calls.cancellations.close()
        finally:
            await self._node.close()

    def stop(self) -> None:
        """End the requests that wait, and leave their invocations running. Call it before the transport closes."""
        self._stopping.set()
        self._subscriptions.close()

    async def _notify_session(self, context: Context, params: mcp.NotificationParams) -> None:
        """Notify a session of changed tools until it ends. Newer clients have no session, and subscribe instead."""
        changed = asyncio.Event()
        unsubscribe = self._catalog.changes.subscribe(lambda event: changed.set())
        try:
            while await changed.wait():
                changed.clear()
                await context.session.send_tool_list_changed()
        finally:
            unsubscribe()

    async def _list_tools(self, context: Context, params: mcp.PaginatedRequestParams | None) -> mcp.ListToolsResult:
        client = self._calls.client(context)
        with protocol_errors():
            tools = await self._catalog.tools(self._identify(context))
            described = [tool.describe(client.needs_portable_schemas) for tool in tools] + handles.tools_for(client)
            return page_of(described, None if params is None else params.cursor)

    async def _call_tool(self, context: Context, params: mcp.CallToolRequestParams) -> Any:
        return await self._calls.call(self._calls.client(context), self._identify(context), params)
