"""Decides in the handler which MCP session a step uses, and when that ends. Each replay builds these objects anew.

A scope is a run of an agent, or an ``async with server:`` in a handler. It has a claim for each of its server objects,
unless an enclosing scope has one. Claims are numbered, since a replay may create other objects for the same servers.
"""

from __future__ import annotations

import weakref
from collections.abc import AsyncGenerator, Callable, Generator, Hashable, Iterable, Mapping
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from types import MappingProxyType
from typing import Any

from holdfast import Context, set_step_details
from holdfast.adapters import AdapterRun, is_in_step
from holdfast.agents._mcp.connection import Server
from holdfast.agents._mcp.sessions import Session, Sessions

_SCOPES: ContextVar[tuple[Scope, ...]] = ContextVar("holdfast_mcp_scopes", default=())
_CALL_NUMBERS: ContextVar[Mapping[Claim, int]] = ContextVar("holdfast_mcp_call", default=MappingProxyType({}))


class Scope:
    def __init__(self, ctx: Context, block: object = None) -> None:
        """``block`` is the object that the handler has entered, or None for a run."""
        self.ctx = ctx
        self.run = AdapterRun(ctx)
        self.block = block
        self.claims: list[Claim] = []
        self.has_ended = False

    def claim(self, client: object) -> Claim:
        """Return the claim for a server object, which an enclosing scope may have."""
        return claim_of(client) or self.add_claim(client)

    def add_claim(self, client: object = None) -> Claim:
        """Without ``client``, no other scope can share the claim."""
        if not self.claims:
            self.run.at_end(self.end)
        self.claims.append(claim := Claim(self, (self.run.key, len(self.claims)), client))
        return claim

    @contextmanager
    def entered(self) -> Generator[None]:
        """Let the block's tasks and steps find the scope."""
        token = _SCOPES.set((*(each for each in open_scopes() if each is not self), self))
        try:
            yield
        finally:
            _SCOPES.reset(token)

    @contextmanager
    def ending(self) -> Generator[None]:
        try:
            yield
        except BaseException as error:
            self.end(error)
            raise
        self.end()

    def end(self, error: BaseException | None = None) -> None:
        """After a suspension or an error that is retried, the next attempt needs the sessions. Such an error
        in another task may also have cancelled this one. If no attempt follows, the invocation's end closes them."""
        self.has_ended = True
        if error is None or self.run.is_final(error):
            for claim in self.claims:
                claim.release()


class Claim:
    """A scope's right to one session."""

    def __init__(self, scope: Scope, key: Hashable, client: object) -> None:
        self.scope = scope
        self.client = client
        self.tools: set[str] = set()
        """The names of the tools whose calls may reach the session."""
        self.calls_begun = 0
        self.calls_finished: set[int] = set()
        self._key = key
        run = weakref.ref(scope.run)  # A session must not keep an ended attempt in memory.
        self._is_attended: Callable[[], bool] = lambda: (alive := run()) is not None and alive.has_open_steps
        scope.run.notify(Sessions, lambda sessions: sessions.attend(key, self._is_attended))

    @property
    def is_usable(self) -> bool:
        """Whether the calling code can call `use`. A thread's own event loop can't share a connection."""
        return is_in_step() and self.scope.run.is_on_step_loop

    def release(self) -> None:
        self.scope.run.notify(Sessions, lambda sessions: sessions.end(self._key))

    async def session(self) -> Session:
        sessions: Sessions = await self.scope.run.resource(Sessions)
        session = sessions.get(self._key)
        if self._is_attended():  # A step may outlive its attempt.
            session.is_attended = self._is_attended
        session.follow(self.calls_finished, _CALL_NUMBERS.get().get(self))
        return session

    @asynccontextmanager
    async def use(self, server: Server, *, is_call: bool, part: Hashable = None) -> AsyncGenerator[Any]:
        """In a step: provide the session's client. The first tool call after a loss reports it."""
        session, number = await self.session(), _CALL_NUMBERS.get().get(self, 0)
        async with session.use(server, part) as (link, client):
            if is_call:
                session.end_affinity = session.end_affinity or self.scope.run.prefer_this_process()
                loss, link.loss, link.has_calls = link.loss, "", True
                if loss:
                    self.scope.ctx.log.warning(
                        "the session with the MCP server %s was lost, because %s. This tool call uses a new session, "
                        "which lacks what earlier calls have stored; see docs/integrations/agents.md#mcp-servers",
                        server.name,
                        loss,
                    )
                if loss and number:
                    session.losses[number] = loss
                if shown := loss or session.losses.get(number):
                    set_step_details(mcp_session_lost=shown)
            yield client


def open_scopes() -> list[Scope]:
    """Return the scopes around the calling code, from the outermost on."""
    return [scope for scope in _SCOPES.get() if not scope.has_ended]


def claim_of(client: object) -> Claim | None:
    return next((claim for scope in open_scopes() for claim in scope.claims if claim.client is client), None)


def enter_block(ctx: Context, block: object, clients: Iterable[object]) -> Scope:
    """Stand in for connecting in a handler. The first step that needs a server connects it."""
    scope = Scope(ctx, block)
    _SCOPES.set((*open_scopes(), scope))
    for client in clients:
        scope.claim(client)
    return scope


def exit_block(block: object, error: BaseException | None) -> None:
    if (scope := next((each for each in reversed(open_scopes()) if each.block is block), None)) is not None:
        scope.end(error)


class ToolCall:
    """Numbers a tool call for each session that it may reach."""

    def __init__(self, tool: str) -> None:
        self._numbers: dict[Claim, int] = {}
        for claim in (claim for scope in open_scopes() for claim in scope.claims if tool in claim.tools):
            self._numbers[claim] = claim.calls_begun = claim.calls_begun + 1

    async def note_execution(self) -> None:
        """Call this first in the step. A call that fails before it reaches the server has still run here."""
        _CALL_NUMBERS.set(self._numbers)
        for claim in self._numbers:
            await claim.session()

    def note_result(self) -> None:
        for claim, number in self._numbers.items():
            claim.calls_finished.add(number)
