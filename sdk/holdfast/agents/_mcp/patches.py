"""Patches the frameworks' classes for MCP servers, so that code from their guides works in a handler.

The user's code holds the original object, but a run's session is on a copy. Outside of invocations nothing changes.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from functools import wraps
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from holdfast.adapters import current_context
from holdfast.agents._mcp.connection import Server
from holdfast.agents._mcp.scopes import claim_of, enter_block, exit_block
from holdfast.agents._recording.values import decode, encode
from holdfast.agents._steps import AgentSteps, record

READING_METHODS = (
    "list_tools",
    "list_prompts",
    "get_prompt",
    "list_resources",
    "list_resource_templates",
    "read_resource",
)


def patch_block(
    kind: Any,
    names: tuple[str, str] = ("__aenter__", "__aexit__"),
    clients_of: Callable[[Any], Sequence[object]] = lambda client: [client],
) -> None:
    """In a handler, let the methods that connect and disconnect an object's clients begin and end a scope instead."""
    enter, leave = (getattr(kind, name) for name in names)

    @wraps(enter)
    async def patched_enter(self: object) -> object:
        if (ctx := current_context()) is None or not (clients := clients_of(self)):
            return await enter(self)
        enter_block(ctx, self, clients)
        return self

    @wraps(leave)
    async def patched_exit(self: object, *error: Any, **named: Any) -> object:
        if not clients_of(self) or current_context() is None:
            return await leave(self, *error, **named)
        exit_block(self, error[1] if error else sys.exception())
        return None

    setattr(kind, names[0], patched_enter)
    setattr(kind, names[1], patched_exit)


def patch_requests(kind: Any, names: Iterable[str], describe: Callable[[Any], Server]) -> None:
    """Send the requests of a claimed object to its session. In a handler that has entered it, each is a step."""
    for name in names:
        setattr(kind, name, _routed(getattr(kind, name), name, describe))


def _routed(method: Any, name: str, describe: Callable[[Any], Server]) -> Any:
    is_call, step = name not in READING_METHODS, f"MCP {name}"

    @wraps(method)
    async def request(self: object, *args: Any, **kwargs: Any) -> Any:
        claim = claim_of(self)
        if claim is not None and claim.is_usable:
            async with claim.use(describe(self), is_call=is_call) as client:
                return await method(client, *args, **kwargs)
        if claim is None or claim.scope.block is None or (ctx := current_context()) is None:
            return await method(self, *args, **kwargs)

        async def execute() -> bytes | Exception:
            return record(encode, await request(self, *args, **kwargs))

        steps = AgentSteps(ctx, {})
        claim.tools.add(step)
        return decode(await (steps.tool_step(step, "", execute) if is_call else steps.other(step, execute)))

    return request


def when_imported(name: str, patch: Callable[[Any], None]) -> None:
    """Patch an optional module once the application imports it. Importing it here would slow down every start."""
    if name in sys.modules:
        patch(sys.modules[name])
    else:
        sys.meta_path.insert(0, _Finder(name, patch))


class _Finder:
    def __init__(self, name: str, patch: Callable[[Any], None]) -> None:
        self._name = name
        self._patch = patch

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name != self._name:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec: Any = finder.find_spec(name, path, target) if hasattr(finder, "find_spec") else None
            if spec is not None:
                spec.loader = _Loader(spec.loader, self._patch)
                found: ModuleSpec = spec
                return found
        return None


class _Loader:
    def __init__(self, loader: Any, patch: Callable[[Any], None]) -> None:
        self._loader = loader
        self._patch = patch

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        self._patch(module)
