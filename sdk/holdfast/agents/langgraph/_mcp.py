"""Makes LangChain's ``MCPAdapter`` work in a handler.

In LangChain a session belongs to an ``async with adapter:``, and not to a run. So an adapter that no handler has
entered or asked for its tools is left alone.
"""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial, wraps
from typing import Any

from langchain_core.tools import StructuredTool
from pydantic_core import to_json

import holdfast.agents.langgraph._internals as private
from holdfast import Context, UsageError
from holdfast.adapters import current_context
from holdfast.agents._mcp.connection import Server
from holdfast.agents._mcp.fastmcp_clients import own_client
from holdfast.agents._mcp.patches import patch_block, when_imported
from holdfast.agents._mcp.scopes import Claim, claim_of, enter_block
from holdfast.agents._steps import AgentSteps

_RECORDED = ("name", "description", "args_schema", "metadata", "response_format")


@dataclass(slots=True)
class _Client:
    """A connected adapter, and the tools that it has listed."""

    adapter: Any
    tools: dict[str, Any]


def patch_adapter() -> None:
    """Call this once."""
    when_imported("langchain.mcp.adapter", lambda module: _patch(module.MCPAdapter))


def _patch(kind: Any) -> None:
    patch_block(kind)
    enter, list_plainly = kind.__aenter__, kind.list_tools

    @wraps(enter)
    async def patched_enter(self: Any) -> Any:
        entered = await enter(self)
        if (claim := claim_of(self)) is not None:
            claim.tools |= _tool_names(self)
        return entered

    @wraps(list_plainly)
    async def list_tools(self: Any, **options: Any) -> list[Any]:
        if (ctx := current_context()) is not None:
            return await _list_in_step(ctx, self, list_plainly, options)
        tools: list[Any] = await list_plainly(self, **options)
        for tool in tools:
            tool.coroutine = _caller(self, tool.name, list_plainly, plain=tool.coroutine)
        return tools

    kind.__aenter__, kind.list_tools = patched_enter, list_tools


async def _list_in_step(ctx: Context, adapter: Any, list_plainly: Any, options: dict[str, Any]) -> list[Any]:
    lasting = enter_block(ctx, object(), ()).add_claim()  # The tools still work after the adapter's block.
    claim = claim_of(adapter) or lasting

    async def execute() -> bytes:
        async with claim.use(_server(adapter), is_call=False) as client:
            client.tools = {tool.name: tool for tool in await list_plainly(client.adapter, **options)}
            return to_json([{name: getattr(tool, name) for name in _RECORDED} for tool in client.tools.values()])

    tools = [
        StructuredTool(
            **fields,
            coroutine=_caller(adapter, fields["name"], list_plainly, lasting=lasting),
            handle_tool_error=private.mcp_error_handler(),
        )
        for fields in json.loads(await AgentSteps(ctx, {}).other("list MCP tools", execute))
    ]
    claim.tools |= _tool_names(adapter)
    lasting.tools |= _tool_names(adapter)
    return tools


def _caller(adapter: Any, name: str, list_plainly: Any, *, plain: Any = None, lasting: Claim | None = None) -> Any:
    """Return a tool's function. Outside of a handler's block it uses the claim ``lasting``, or else calls ``plain``."""
    _tool_names(adapter).add(name)

    async def call_tool(**arguments: Any) -> Any:
        claim = claim_of(adapter) or lasting
        if claim is None or not claim.is_usable:
            if plain is None:
                raise UsageError(f"a handler has listed the MCP tool {name}, so only its async steps can call it")
            return await plain(**arguments)
        async with claim.use(_server(adapter), is_call=True) as client:
            if name not in client.tools:
                client.tools = {tool.name: tool for tool in await list_plainly(client.adapter)}
            if name not in client.tools:
                raise LookupError(f"the MCP server no longer has the tool {name}")
            return await client.tools[name].coroutine(**arguments)

    return call_tool


def _tool_names(adapter: object) -> set[str]:
    names: set[str] = vars(adapter).setdefault("holdfast_tool_names", set())
    return names


def _members(adapter: Any) -> dict[str, Any]:
    """Return the clients of a group by their names, or the only client."""
    return dict(getattr(adapter.client, "clients", {"": adapter.client}))


def _server(adapter: Any) -> Server:
    shared = _Client(adapter, {}) if all(each.is_connected() for each in _members(adapter).values()) else None
    return Server(name="of an MCPAdapter", connect=partial(_connected, adapter), sessions_of=_sessions, shared=shared)


@asynccontextmanager
async def _connected(adapter: Any) -> AsyncGenerator[_Client]:
    async with AsyncExitStack() as stack:
        members = {name: await stack.enter_async_context(own_client(each)) for name, each in _members(adapter).items()}
        client = adapter.client.__class__(members) if hasattr(adapter.client, "clients") else members[""]
        yield _Client(await stack.enter_async_context(private.with_mcp_client(adapter, client)), {})


def _sessions(client: _Client) -> list[Any]:
    return [member.session for member in _members(client.adapter).values()]
