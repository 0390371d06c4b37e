"""Uses a session, which stores a conversation's items outside of Holdfast, only in steps."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from inspect import signature
from typing import Any, cast

from agents import OpenAIConversationsSession, RunContextWrapper, Session

import holdfast.agents.openai_agents._internals as private
from holdfast import Cancelled, UsageError, last_progress, record_progress
from holdfast.adapters import began_on_earlier_sdk, was_cancelled, without_handover
from holdfast.agents._calls.failures import CLEANUP_RULES, ENDING_RULES
from holdfast.agents._shared_data.own_code import watch_code
from holdfast.agents.openai_agents._run import DETAIL_RULES, AgentRun
from holdfast_proto.journal.journal_commands import SAVE_STEP_NAME

Wrapper = RunContextWrapper[Any] | None


class StepSession:
    """Implements the SDK's protocol ``Session`` with steps.

    They also run after a failure or a cancellation, when the runner stores the calls that had finished.
    """

    def __init__(self, session: Session, run: AgentRun) -> None:
        if isinstance(session, OpenAIConversationsSession):
            raise UsageError(
                "a durable agent can't use an OpenAIConversationsSession: pass its conversation_id instead"
            )
        if hasattr(session, "run_compaction"):
            raise UsageError("a durable agent can't use a session that compacts itself: pass the underlying session")
        self._session = session
        self._run = run
        self._outlasts_run = not began_on_earlier_sdk(ENDING_RULES)
        self._writes_as_cleanup = not began_on_earlier_sdk(CLEANUP_RULES)
        self._has_read = False
        self.session_id = session.session_id
        self.session_settings = getattr(session, "session_settings", None)

    async def get_items(self, limit: int | None = None, *, wrapper: Wrapper = None) -> list[Any]:
        async def execute(own: Wrapper) -> Any:
            if limit is not None:
                return await self._call("get_items", own, limit=limit)
            window = private.watch_window(self._session.get_items)
            items = await self._call("get_items", own)
            is_noted = window.limit is not None and not began_on_earlier_sdk(DETAIL_RULES)
            return {"items": items, "window": window.limit} if is_noted else items

        reading = self._step("read session", wrapper, execute)
        precedes_write, self._has_read = self._has_read and self._writes_as_cleanup, True  # As after an approval.
        read: list[Any] | dict[str, Any] = await (
            _as_cleanup(lambda: self._read_before_write(reading)) if precedes_write else reading
        )
        if not isinstance(read, dict):
            return read
        private.report_window(read["window"])
        return cast("list[Any]", read["items"])

    async def add_items(self, items: list[Any], *, wrapper: Wrapper = None) -> None:
        async def execute(own: Wrapper) -> None:
            with without_handover():
                if last_progress(bool) and await self._call("get_items", own, limit=len(items)) == items:
                    return  # An earlier execution has added the items, but its result was not recorded.
                await record_progress(True)
            await self._call("add_items", own, items)

        adding = self._step("add to session", wrapper, execute)
        if self._writes_as_cleanup:
            await _as_cleanup(lambda: asyncio.shield(adding))
        else:
            await (asyncio.shield(adding) if self._outlasts_run else adding)  # The SDK's stores finish a write too.

    async def _read_before_write(self, read: Awaitable[Any]) -> Any:
        """Let the write follow even if a cancellation comes meanwhile. The latch raises that afterwards."""
        reading = asyncio.ensure_future(read)
        try:
            with self._run.failures.watching(is_cleanup=True):
                return await asyncio.shield(reading)
        except Cancelled:
            return await reading

    async def pop_item(self, *, wrapper: Wrapper = None) -> Any:
        return await self._step("pop from session", wrapper, lambda own: self._call("pop_item", own))

    async def clear_session(self, *, wrapper: Wrapper = None) -> None:
        await self._step("clear session", wrapper, lambda own: self._call("clear_session", own))

    async def _step(self, name: str, wrapper: Wrapper, execute: Callable[[Wrapper], Awaitable[Any]]) -> Any:
        run = self._run
        if run.failures.is_terminal or (self._writes_as_cleanup and was_cancelled(run.steps.ctx)):
            name = SAVE_STEP_NAME  # A reset would take any other step after the failure for an undo.
        return await run.call(
            name,
            wrapper or RunContextWrapper(None),
            execute,
            lambda call: run.steps.other(name, call),
            is_cleanup=self._outlasts_run,
        )

    async def _call(self, name: str, wrapper: Wrapper, *args: Any, **kwargs: Any) -> Any:
        watch_code(self._session)
        method = getattr(self._session, name)
        if "wrapper" in signature(method).parameters:
            kwargs["wrapper"] = wrapper
        return await method(*args, **kwargs)


async def _as_cleanup(start: Callable[[], Awaitable[Any]]) -> Any:
    """Await work in a ``finally``. Elsewhere it is refused after a tool that has succeeded despite a cancellation."""
    try:
        pass
    finally:
        result = await start()
    return result
