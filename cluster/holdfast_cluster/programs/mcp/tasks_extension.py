"""MCP's tasks extension: the methods ``tasks/get``, ``tasks/update`` and ``tasks/cancel``, and the task's wire form."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime
from typing import Any

import mcp_types as mcp
from mcp import MCPError, Method
from mcp.server.extension import Extension, MethodBinding
from mcp_types.jsonrpc import MISSING_REQUIRED_CLIENT_CAPABILITY
from mcp_types.version import MODERN_PROTOCOL_VERSIONS

from holdfast_cluster.programs.mcp.clients import TASKS_EXTENSION, Client, Limits
from holdfast_cluster.programs.mcp.forms import Form
from holdfast_cluster.programs.mcp.requests import Context, Identify, protocol_errors
from holdfast_cluster.programs.mcp.schemas import InvalidInput
from holdfast_cluster.programs.mcp.tasks import Task, Tasks, status_message, was_cancelled
from holdfast_proto import admin_pb2 as admin

POLL_INTERVAL_MS_MIN, POLL_INTERVAL_MS_MAX = 250, 5_000
"""The range of the suggested interval, which is a tenth of the task's age."""

Json = dict[str, Any]


class TaskParams(mcp.RequestParams):
    task_id: str


class UpdateParams(TaskParams):
    input_responses: dict[str, Json]


def created(task: Task) -> Json:
    """Return the result of a tool call that has just started a task. It needs no request, which might fail."""
    return task_fields(task, "working", now_ms(), now_ms()) | {"resultType": "task"}


class TasksExtension(Extension):
    identifier = TASKS_EXTENSION

    def __init__(self, tasks: Tasks, identify: Identify) -> None:
        self._tasks = tasks
        self._identify = identify

    def methods(self) -> Sequence[MethodBinding]:
        return [
            self._binding("tasks/get", TaskParams, self._get),
            self._binding("tasks/update", UpdateParams, self._update),
            self._binding("tasks/cancel", TaskParams, self._cancel),
        ]

    def _binding(
        self, name: str, params_type: type[TaskParams], run: Callable[[Task, admin.Invocation, Any], Awaitable[Json]]
    ) -> MethodBinding:
        """Bind a method so that it runs only for the task's owner."""

        async def handle(context: Context, params: TaskParams) -> Any:
            if not Client(context, Limits()).supports_tasks_extension:
                required: Json = {"requiredCapabilities": {"extensions": {TASKS_EXTENSION: {}}}}
                raise MCPError(
                    MISSING_REQUIRED_CLIENT_CAPABILITY, f"{name} needs the extension {TASKS_EXTENSION}", required
                )
            with protocol_errors():
                task, invocation = await self._tasks.find(self._identify(context), params.task_id)
                return await run(task, invocation, params)

        method = Method(name, params_type, mcp.Result, name_param="taskId")
        return method.server_binding(handle, protocol_versions=frozenset(MODERN_PROTOCOL_VERSIONS))

    async def _get(self, task: Task, invocation: admin.Invocation, params: TaskParams) -> Json:
        times = invocation.created_at_ms, invocation.modified_at_ms
        if invocation.status == admin.COMPLETED:
            result = await self._tasks.result(task)
            ttl = {"ttlMs": time_to_live_ms(task, invocation)}
            if was_cancelled(invocation):
                return task_fields(task, "cancelled", *times) | ttl | {"statusMessage": invocation.failure.message}
            return task_fields(task, "completed", *times) | ttl | {"result": _dump(result)}
        questions = await self._tasks.questions.open_questions(invocation)
        if not questions:
            return task_fields(task, "working", *times) | {"statusMessage": status_message(invocation)}
        requests = {each.id: _dump(mcp.ElicitRequest(params=Form(each).params)) for each in questions}
        return task_fields(task, "input_required", *times) | {"inputRequests": requests}

    async def _update(self, task: Task, invocation: admin.Invocation, params: UpdateParams) -> Json:
        """Deliver the responses to open questions. The extension specifies that all others are ignored."""
        problems = []
        for question in await self._tasks.questions.open_questions(invocation):
            if question.id in params.input_responses:
                try:
                    await self._tasks.answer(question, _elicit_result(params.input_responses[question.id]))
                except InvalidInput as error:
                    problems.append(f"the response to {question.id} is invalid: {error}")
        if problems:
            raise InvalidInput("; ".join(problems))
        return {}

    async def _cancel(self, task: Task, invocation: admin.Invocation, params: TaskParams) -> Json:
        if invocation.status != admin.COMPLETED:
            await self._tasks.cancel(task)
        return {}


def task_fields(task: Task, status: str, created_ms: int, updated_ms: int) -> Json:
    """Return the fields that every task has. An unfinished invocation never expires, so it has no time to live."""
    return {
        "taskId": task.id,
        "status": status,
        "createdAt": _timestamp(created_ms),
        "lastUpdatedAt": _timestamp(updated_ms),
        "ttlMs": None,
        "pollIntervalMs": min(max((now_ms() - created_ms) // 10, POLL_INTERVAL_MS_MIN), POLL_INTERVAL_MS_MAX),
    }


def time_to_live_ms(task: Task, ended: admin.Invocation) -> int:
    """The time to live counts from the creation, and the retention from the end."""
    return ended.completed_at_ms - ended.created_at_ms + task.record.retention_ms


def _elicit_result(response: Json) -> mcp.ElicitResult:
    try:
        return mcp.ElicitResult.model_validate(response)
    except ValueError:
        raise InvalidInput("it needs an action (accept, decline or cancel), and the form's fields as content") from None


def _dump(message: mcp.CallToolResult | mcp.ElicitRequest) -> Json:
    return message.model_dump(mode="json", by_alias=True, exclude_none=True)


def _timestamp(ms: int) -> str:
    return datetime.fromtimestamp(ms / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def now_ms() -> int:
    return int(datetime.now(UTC).timestamp() * 1000)
