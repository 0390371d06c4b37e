"""Looks up tools in the cluster, and notices when they change. Each request reads the latest deployments."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable

import mcp_types as mcp
from mcp.server.subscriptions import InMemorySubscriptionBus, ToolsListChanged

from holdfast._client.ingress import BAD_REQUEST, NOT_FOUND
from holdfast.ingress_errors import IngressError
from holdfast_cluster.core.security.caller import ANYONE, Caller
from holdfast_cluster.programs.mcp.node_client import NodeClient
from holdfast_cluster.programs.mcp.requests import describe
from holdfast_cluster.programs.mcp.schemas import InvalidInput
from holdfast_cluster.programs.mcp.tools import SEPARATOR, Tool, service_of, tools_of
from holdfast_proto import admin_pb2 as admin

logger = logging.getLogger(__name__)

WATCH_INTERVAL_SECONDS = 2.0
FORBIDDEN = 403
REQUESTED_NAME_CHARACTERS_MAX = 1_000
"""No service and handler have longer names together."""
PAGE_BYTES = 900_000
"""The size of a page of tools. It is as large as clients allow, because some of them read only the first page."""
_CURSOR_PREFIX = "after:"


class Catalog:
    def __init__(self, node: NodeClient) -> None:
        self.changes = InMemorySubscriptionBus()
        self._node = node
        self._warned: set[tuple[str, str]] = set()

    async def tools(self, caller: Caller) -> list[Tool]:
        """Return the tools that the caller may use, ordered by name. Raises IngressError."""
        services = [each for each in await self._node.services() if caller.covers(each.manifest.name)]
        return sorted(self._offered(services), key=lambda tool: tool.name)

    async def tool(self, caller: Caller, name: str) -> Tool | None:
        """Return the tool with this name or full name, or None if `tools` would not list it. Raises IngressError."""
        service_name = service_of(name)
        if service_name is None:
            return await self._listed(caller, name)
        if not service_name or len(name) > REQUESTED_NAME_CHARACTERS_MAX or not caller.covers(service_name):
            return None
        try:
            service = await self._node.service(service_name)
        except IngressError as error:
            if error.code == FORBIDDEN:  # The gateway's own token either excludes this service, or can list none.
                return await self._listed(caller, name)
            if error.code in (BAD_REQUEST, NOT_FOUND):
                return None
            raise
        return next((tool for tool in self._offered([service]) if tool.full_name == name), None)

    async def tool_of(self, caller: Caller, invocation: admin.Invocation) -> Tool | None:
        return await self.tool(caller, f"{invocation.service}{SEPARATOR}{invocation.handler}")

    async def _listed(self, caller: Caller, name: str) -> Tool | None:
        return next((tool for tool in await self.tools(caller) if name in (tool.name, tool.full_name)), None)

    def _offered(self, services: Iterable[admin.Service]) -> Iterable[Tool]:
        for tool in (tool for service in services for tool in tools_of(service)):
            if tool.problem is None:
                yield tool
            elif (tool.name, tool.problem) not in self._warned:
                self._warned.add((tool.name, tool.problem))
                logger.warning("%s is not offered: %s", tool.name, tool.problem)

    async def watch(self) -> None:
        """Publish an event in `changes` whenever the tools change, until cancelled."""
        known, problem = None, ""
        while True:
            try:
                current = [tool.description for tool in await self.tools(ANYONE)]
            except IngressError as error:
                if describe(error) != problem:
                    problem = describe(error)
                    logger.warning("the tools can't be listed: %s", problem)
            else:
                if current != known:
                    names = ", ".join(tool.name for tool in current) or "none; a handler opts in with mcp=True"
                    logger.info("tools: %s", names)
                    await self.changes.publish(ToolsListChanged())
                known, problem = current, ""
            await asyncio.sleep(WATCH_INTERVAL_SECONDS)


def page_of(tools: list[mcp.Tool], cursor: str | None) -> mcp.ListToolsResult:
    """Return the tools that follow a cursor. It is a name, so it outlives a change of the list. Raises InvalidInput."""
    if cursor and not cursor.startswith(_CURSOR_PREFIX):
        raise InvalidInput("the cursor is not one that this server has returned")
    after = (cursor or "").removeprefix(_CURSOR_PREFIX)
    page: list[mcp.Tool] = []
    size = 0
    for tool in sorted((tool for tool in tools if tool.name > after), key=lambda tool: tool.name):
        size += len(tool.model_dump_json(exclude_none=True).encode())
        if page and size > PAGE_BYTES:
            return mcp.ListToolsResult(tools=page, next_cursor=_CURSOR_PREFIX + page[-1].name)
        page.append(tool)
    return mcp.ListToolsResult(tools=page)
