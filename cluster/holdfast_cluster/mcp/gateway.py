"""The MCP server, independent of its transport: lists tools, and runs a call as a task or as a blocking call."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import mcp_types as mcp
from mcp import MCPError
from mcp.server import InitializationOptions, NotificationOptions, Server, apply_extensions
from mcp.server.subscriptions import ListenHandler

from holdfast.codec import CodecFailed
from holdfast.ingress_errors import IngressError, Unavailable
from holdfast_cluster.mcp.blocking_call import BlockingCall, Outcome, parse_request_state
from holdfast_cluster.mcp.catalog import Catalog
from holdfast_cluster.mcp.node_client import NodeClient
from holdfast_cluster.mcp.requests import Context, Identify, describe, protocol_errors
from holdfast_cluster.mcp.schemas import InvalidInput
from holdfast_cluster.mcp.tasks import Task, Tasks, UnknownTask
from holdfast_cluster.mcp.tasks_extension import TasksExtension, created, supports_tasks
from holdfast_cluster.mcp.tools import tool_error
from holdfast_proto.version import VERSION

logger = logging.getLogger(__name__)

CLOSE_SECONDS_MAX = 2.0
"""How long a gateway that stops waits for the cancellations that it is still sending."""


class _Server(Server[Any]):
    def create_initialization_options(self, *args: Any, **kwargs: Any) -> InitializationOptions:
        """Announce notifications of changed tools. The HTTP transport calls this without arguments."""
        return super().create_initialization_options(NotificationOptions(tools_changed=True))


class Gateway:
    def __init__(self, node: NodeClient, identify: Identify) -> None:
        self._stopping = asyncio.Event()
        self._node = node
        self._identify = identify
        self._catalog = Catalog(node)
        self._tasks = Tasks(node)
        self._cancellations: set[asyncio.Task[None]] = set()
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
        apply_extensions(self.server, [TasksExtension(self._tasks, identify)])

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Watch the tools while the block runs, and close the connection to the node afterwards."""
        try:
            async with asyncio.TaskGroup() as group:
                watching = group.create_task(self._catalog.watch())
                yield
                watching.cancel()
            if self._cancellations:
                await asyncio.wait(self._cancellations, timeout=CLOSE_SECONDS_MAX)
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
        with protocol_errors():
            tools = await self._catalog.tools(self._identify(context))
        return mcp.ListToolsResult(tools=[tool.description for tool in tools])

    async def _call_tool(self, context: Context, params: mcp.CallToolRequestParams) -> Any:
        caller = self._identify(context)
        if params.request_state is not None:
            with protocol_errors():
                task_id, offset = parse_request_state(params.request_state)
                task, _ = await self._tasks.find(caller, task_id)
            return await self._wait(context, task, offset, params.input_responses)
        with protocol_errors():
            tool = await self._catalog.tool(caller, params.name)
        if tool is None:
            raise MCPError(mcp.INVALID_PARAMS, f"there is no tool {params.name[:200]!r}")
        try:
            starting = asyncio.create_task(self._tasks.start(caller, tool, tool.request(params.arguments or {})))
            try:
                task = await asyncio.shield(starting)
            except asyncio.CancelledError:
                self._abandon(starting)
                raise
        except InvalidInput as error:
            return tool_error(f"invalid arguments: {error}")
        except Unavailable as error:
            doubt = "" if error.code == 429 else "; the call may have started, so check before you repeat it"
            return tool_error(error.message + doubt)
        except (IngressError, CodecFailed) as error:
            return tool_error(describe(error))
        return created(task) if supports_tasks(context) else await self._wait(context, task, 0, None)

    async def _wait(self, context: Context, task: Task, offset: int, responses: mcp.InputResponses | None) -> Outcome:
        call = BlockingCall(self._tasks, task, context, offset)
        try:
            if responses:
                await call.deliver(responses)
            return await call.outcome(self._stopping)
        except (IngressError, CodecFailed, UnknownTask) as error:
            reason = "it no longer exists" if isinstance(error, UnknownTask) else describe(error)
            return tool_error(f"the call has started as {task.invocation_id}, but its outcome is unknown: {reason}")
        except asyncio.CancelledError:
            self._abandon(task)
            raise

    def _abandon(self, task: Task | asyncio.Task[Task]) -> None:
        """Cancel the invocation of a request that its client has cancelled. It may still be starting."""

        async def cancel() -> None:
            try:
                await self._tasks.cancel(task if isinstance(task, Task) else await task)
            except (IngressError, CodecFailed) as error:
                logger.warning("a call that its client has cancelled may continue: %s", describe(error))

        if not self._stopping.is_set():
            cancellation = asyncio.create_task(cancel())
            self._cancellations.add(cancellation)
            cancellation.add_done_callback(self._cancellations.discard)
