"""The tasks of revision 2025-11-25: a tool call with the parameter ``task``, and the three methods that follow it.

The `mcp` package has their types but does not serve them, and it refuses a task as the result of a tool call. So this
is a middleware, which answers before the package's checks.

A task with an open question stays ``working``, and the question is sent during a poll. On ``input_required``, the
TypeScript client would stop polling and wait in a single request, which it gives up after a minute.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import mcp_types as mcp
from mcp import MCPError
from mcp.server.context import CallNext, HandlerResult

from holdfast_cluster.programs.mcp.blocking_call import CANNOT_ANSWER, MESSAGE_CHARACTERS_MAX
from holdfast_cluster.programs.mcp.calls import Calls, NotStarted
from holdfast_cluster.programs.mcp.clients import Client
from holdfast_cluster.programs.mcp.requests import Context, Identify, protocol_errors
from holdfast_cluster.programs.mcp.tasks import Task, status_message, was_cancelled
from holdfast_cluster.programs.mcp.tasks_extension import Json, now_ms, task_fields, time_to_live_ms
from holdfast_proto import admin_pb2 as admin

REVISION = "2025-11-25"
CAPABILITY = mcp.ServerTasksCapability.model_validate({"cancel": {}, "requests": {"tools": {"call": {}}}})
"""Tasks can't be listed, because their ids are stored nowhere."""
RELATED_TASK = "io.modelcontextprotocol/related-task"
FORM_SECONDS = 1.0
"""How long a poll stays open after it has found a new question, since over HTTP its response carries the form."""
CANCEL_SECONDS_MAX = 10.0
"""How long ``tasks/cancel`` waits for the handler to undo its work and end."""
CANCEL_POLL_SECONDS = 0.1


class SessionTasks:
    def __init__(self, calls: Calls, identify: Identify) -> None:
        self._calls = calls
        self._tasks = calls.tasks
        self._identify = identify
        self._methods: dict[str, Callable[[Client, Task, admin.Invocation], Awaitable[Json]]] = {
            "tasks/get": self._get,
            "tasks/result": self._result,
            "tasks/cancel": self._cancel,
        }

    async def __call__(self, ctx: Context, call_next: CallNext) -> HandlerResult:
        is_initialized = ctx.session.client_params is not None
        if ctx.protocol_version != REVISION or ctx.request_id is None or not is_initialized:
            return await call_next(ctx)
        params = ctx.params or {}
        if ctx.method == "tools/call" and params.get("task") is not None:
            return await self._create(ctx, mcp.CallToolRequestParams.model_validate(params))
        if ctx.method not in self._methods:
            return await call_next(ctx)
        task_id = mcp.GetTaskRequestParams.model_validate(params).task_id
        with protocol_errors():
            task, invocation = await self._tasks.find(self._identify(ctx), task_id)
            return await self._methods[ctx.method](self._calls.client(ctx), task, invocation)

    async def _create(self, context: Context, params: mcp.CallToolRequestParams) -> Json:
        client = self._calls.client(context)
        try:
            _, request = await self._calls.start(client, self._identify(context), params, self._calls.deadline(client))
        except NotStarted as error:  # The response must be a task, so it can't be a tool error.
            raise MCPError(error.code, str(error)) from None
        with self._calls.cancellations.watching(context, request):
            return {"task": _task(request.starting.result(), "working", now_ms(), now_ms())}

    async def _get(self, client: Client, task: Task, invocation: admin.Invocation) -> Json:
        questions = await self._tasks.questions.open_questions(invocation)
        if not client.supports_forms:
            await self._tasks.settle(task, {question.id: CANNOT_ANSWER for question in questions})
        elif forms := self._calls.elicitations.show(client.context, task, questions, _related(task)):
            await asyncio.wait(forms, timeout=FORM_SECONDS)
        return _state(task, invocation) | ({"statusMessage": "waiting for an answer"} if questions else {})

    async def _result(self, client: Client, task: Task, invocation: admin.Invocation) -> Json:
        """Wait for the end, as the revision demands. A client that gives up can ask again."""
        result = await self._calls.result(client, task, _related(task))
        tool = await self._calls.catalog.tool_of(self._identify(client.context), invocation)
        result = await self._calls.acceptable(client, task, result, tool)
        result.meta = {**(result.meta or {}), **_related(task)}
        return result.model_dump(mode="json", by_alias=True, exclude_none=True, exclude={"result_type"})

    async def _cancel(self, client: Client, task: Task, invocation: admin.Invocation) -> Json:
        """Report the true state: a handler may take long to undo its work, or finish it instead."""
        if invocation.status == admin.COMPLETED:
            raise MCPError(mcp.INVALID_PARAMS, "the task has already ended")
        await self._tasks.cancel(task)
        with suppress(TimeoutError):
            async with asyncio.timeout(min(CANCEL_SECONDS_MAX, client.wait_seconds or CANCEL_SECONDS_MAX)):
                while (invocation := await self._tasks.invocation(task)).status != admin.COMPLETED:  # noqa: ASYNC110
                    await asyncio.sleep(CANCEL_POLL_SECONDS)
                self._calls.elicitations.show(client.context, task, [])
        return _state(task, invocation)


def _state(task: Task, invocation: admin.Invocation) -> Json:
    times = invocation.created_at_ms, invocation.modified_at_ms
    if invocation.status != admin.COMPLETED:
        return _task(task, "working", *times) | {"statusMessage": status_message(invocation)}
    ended: Json = {"ttl": time_to_live_ms(task, invocation)}
    if not invocation.HasField("failure"):
        return _task(task, "completed", *times) | ended
    ended["statusMessage"] = invocation.failure.message[:MESSAGE_CHARACTERS_MAX]
    return _task(task, "cancelled" if was_cancelled(invocation) else "failed", *times) | ended


def _task(task: Task, status: str, created_ms: int, updated_ms: int) -> Json:
    """This revision's durations have no unit in their names."""
    return {name.removesuffix("Ms"): value for name, value in task_fields(task, status, created_ms, updated_ms).items()}


def _related(task: Task) -> Any:
    return {RELATED_TASK: {"taskId": task.id}}
