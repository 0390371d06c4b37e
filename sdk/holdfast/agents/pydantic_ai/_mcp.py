"""Gives the steps of a run its own sessions with MCP servers.

Each step calls ``for_run`` on its toolset, and a dynamic or wrapped toolset passes that on. So the patched method
returns the connected copy. A dynamic toolset is still built in each step, as its tools may close over the step's deps.
"""

from __future__ import annotations

import copy
import sys
from collections import Counter
from collections.abc import AsyncGenerator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from functools import partial, wraps
from typing import Any

from pydantic_ai import Agent, RunContext
from pydantic_ai.toolsets import AbstractToolset, DynamicToolset

from holdfast.agents._mcp.connection import Server
from holdfast.agents._mcp.fastmcp_clients import own_client, settings_of
from holdfast.agents._mcp.patches import READING_METHODS, patch_block, patch_requests, when_imported
from holdfast.agents._mcp.scopes import Claim, claim_of, open_scopes
from holdfast.agents.pydantic_ai._internals import forget_connection, has_credentials_per_run

_MODULE = "pydantic_ai.mcp"


@dataclass(slots=True)
class _Step:
    """One execution of a step. It has no claim and no toolset if it belongs to a function."""

    run_id: str | None
    claim: Claim | None
    toolset: Any
    is_call: bool
    uses: AsyncExitStack
    addresses: Counter[object] = field(default_factory=Counter[object])


_STEP: ContextVar[_Step | None] = ContextVar("holdfast_toolset_step", default=None)


class RunToolsets:
    """The toolsets of one run that may have sessions, by their ids."""

    def __init__(self) -> None:
        self._claims: dict[str | None, tuple[Claim, Any]] = {}

    def add(self, toolset: AbstractToolset[Any]) -> None:
        is_mcp = _is_mcp(toolset)
        if (is_mcp or _is_dynamic(toolset)) and toolset.id not in self._claims and (scopes := open_scopes()):
            is_sharable = is_mcp and not has_credentials_per_run(toolset)
            self._claims[toolset.id] = scopes[-1].claim(toolset) if is_sharable else scopes[-1].add_claim(), toolset
            if is_mcp:
                _patch_for_run(type(toolset))

    def note_tool(self, toolset_id: str, tool: str) -> None:
        if toolset_id not in self._claims:
            return
        claim, toolset = self._claims[toolset_id]
        claim.tools.add(tool)
        if _is_dynamic(toolset):  # Its function may return a toolset of an enclosing scope.
            for other in (each for scope in open_scopes() if scope is not claim.scope for each in scope.claims):
                other.tools.add(tool)

    @asynccontextmanager
    async def in_step(self, toolset_id: str, ctx: RunContext[Any], *, is_call: bool) -> AsyncGenerator[None]:
        claim, toolset = self._claims.get(toolset_id, (None, None))
        async with AsyncExitStack() as uses:
            uses.callback(_STEP.reset, _STEP.set(_Step(ctx.run_id, claim, toolset, is_call, uses)))
            yield


def patch_toolsets() -> None:
    """Call this once."""

    def patch(module: Any) -> None:
        patch_block(module.MCPToolset, clients_of=lambda toolset: _sharable([toolset]))
        patch_block(Agent, clients_of=lambda agent: _sharable(agent.toolsets))
        patch_requests(module.MCPToolset, [*READING_METHODS, "direct_call_tool"], _server)
        _patch_for_run(module.MCPToolset)

    when_imported(_MODULE, patch)


def _patch_for_run(kind: Any) -> None:
    original = kind.for_run
    if hasattr(original, "holdfast_is_patched"):
        return

    @wraps(original)
    async def for_run(self: Any, ctx: RunContext[Any]) -> Any:
        step, token = _STEP.get(), _STEP.set(None)  # A subclass's call of the base method gets no session.
        try:
            resolved = await original(self, ctx)
        finally:
            _STEP.reset(token)
        return resolved if step is None or not _is_mcp(resolved) else await _in_session(step, self, resolved, ctx)

    vars(for_run)["holdfast_is_patched"] = True
    kind.for_run = for_run


async def _in_session(step: _Step, toolset: Any, resolved: Any, ctx: RunContext[Any]) -> Any:
    claim, server, part = claim_of(toolset), _server(resolved), None
    if claim is not None and resolved is not toolset and claim is step.claim:
        part = (ctx.run_id, 0)  # A subclass has made a copy for this run, perhaps with its customer's credentials.
    elif claim is None or resolved is not toolset:
        claim = step.claim if ctx.run_id == step.run_id else None  # A tool may run an agent of its own.
        if claim is not None and _is_dynamic(step.toolset):
            may_change = step.toolset.per_run_step
            address = repr(toolset.client.transport) if may_change else ""
            step.addresses[address] += 1
            part = (address, step.addresses[address])
            server = replace(server, settings=settings_of(toolset.client) if may_change else None)
    if claim is None or not claim.is_usable:
        return resolved
    twin = await step.uses.enter_async_context(claim.use(server, is_call=step.is_call, part=part))
    twin.process_tool_call = resolved.process_tool_call  # It may close over the values of this step.
    return twin


def _server(toolset: Any) -> Server:
    shared = toolset if toolset.is_running or toolset.client.is_connected() else None
    return Server(
        name=toolset.id or "of a toolset", connect=partial(_connected, toolset), sessions_of=_sessions, shared=shared
    )


@asynccontextmanager
async def _connected(toolset: Any) -> AsyncGenerator[Any]:
    twin = copy.copy(toolset)
    forget_connection(twin)
    twin.cache_tools = twin.cache_resources = twin.cache_prompts = False  # Only the original hears of changes.
    async with own_client(toolset.client) as twin.client:
        if twin.sampling_model is not None:
            twin.set_sampling_model(twin.sampling_model)
        async with twin:
            yield twin


def _sessions(toolset: Any) -> list[Any]:
    """With the option ``tools``, a toolset has no session before its first call."""
    return [toolset.client.session] if hasattr(toolset, "capabilities") else []


def _sharable(toolsets: Iterable[AbstractToolset[Any]]) -> list[Any]:
    leaves: list[Any] = []
    for toolset in toolsets:
        toolset.apply(leaves.append)
    return [leaf for leaf in leaves if _is_mcp(leaf) and not has_credentials_per_run(leaf)]


def _is_mcp(toolset: object) -> bool:
    return isinstance(toolset, getattr(sys.modules.get(_MODULE), "MCPToolset", ()))


def _is_dynamic(toolset: object) -> bool:
    return isinstance(toolset, DynamicToolset)
