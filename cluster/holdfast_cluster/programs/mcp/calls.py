"""Runs tool calls: starts them, waits for them as long as the client does, and serves the tools that take a handle."""

from __future__ import annotations

import asyncio
from typing import Any

import mcp_types as mcp
from mcp import MCPError

from holdfast.codec import CodecFailed
from holdfast.ingress_errors import IngressError, Unavailable
from holdfast_cluster.core.security.caller import Caller
from holdfast_cluster.programs.mcp import handles, schemas
from holdfast_cluster.programs.mcp.blocking_call import BlockingCall, Outcome, Unfinished, parse_request_state
from holdfast_cluster.programs.mcp.cancellations import Cancellations
from holdfast_cluster.programs.mcp.catalog import Catalog
from holdfast_cluster.programs.mcp.clients import Client, Limits
from holdfast_cluster.programs.mcp.elicitations import Elicitations
from holdfast_cluster.programs.mcp.repetitions import TAKEN_OVER, CallRequest, Repetitions, digest_of
from holdfast_cluster.programs.mcp.requests import Context, describe, protocol_errors
from holdfast_cluster.programs.mcp.schemas import InvalidInput
from holdfast_cluster.programs.mcp.tasks import DECLINED, Task, Tasks, UnknownTask, was_cancelled
from holdfast_cluster.programs.mcp.tasks_extension import created
from holdfast_cluster.programs.mcp.tools import Tool, tool_error
from holdfast_proto import admin_pb2 as admin

START_SECONDS_MIN = 10.0
"""The time that a request has to reach the cluster, however short the wait for its result is."""
MAY_HAVE_STARTED = "; the call may have started, so check before you repeat it"


class NotStarted(Exception):
    """A call has no task. The message is meant for the client, and says so if the call may run nevertheless."""

    def __init__(self, message: str, code: int = mcp.INTERNAL_ERROR) -> None:
        super().__init__(message)
        self.code = code


class Calls:
    """A deadline is a time of the event loop, or None for a client that waits for the result."""

    def __init__(self, catalog: Catalog, tasks: Tasks, limits: Limits, stopping: asyncio.Event) -> None:
        self.catalog = catalog
        self.tasks = tasks
        self.elicitations = Elicitations(tasks)
        self._repetitions = Repetitions()
        self.cancellations = Cancellations(tasks, self._repetitions)
        self._limits = limits
        self._stopping = stopping

    def client(self, context: Context) -> Client:
        return Client(context, self._limits)

    def deadline(self, client: Client) -> float | None:
        return None if client.wait_seconds is None else asyncio.get_running_loop().time() + client.wait_seconds

    async def call(self, client: Client, caller: Caller, params: mcp.CallToolRequestParams) -> Any:
        """Answer a ``tools/call`` request. Raises MCPError."""
        deadline, offset = self.deadline(client), 0
        if params.request_state is not None:
            with protocol_errors():
                task_id, offset = parse_request_state(params.request_state)
                task, _ = await self.tasks.find(caller, task_id)
                if params.name in handles.TOOLS:
                    return await self._wait(client, task, None, deadline, offset, params.input_responses)
                tool = await self.catalog.tool(caller, params.name)
            self._repetitions.note_continued(task)
            request = CallRequest(caller=caller.name, digest=digest_of(params), starting=asyncio.Future())
            request.starting.set_result(task)
        elif params.name in handles.TOOLS:
            return await self._use_handle(client, caller, params.name, params.arguments or {}, deadline)
        else:
            try:
                tool, request = await self.start(client, caller, params, deadline)
            except NotStarted as error:
                return tool_error(str(error))
            task = request.starting.result()
        try:
            with self.cancellations.watching(client.context, request):
                if client.supports_tasks_extension and params.request_state is None:
                    return created(task)
                outcome = await self._wait(client, task, tool, deadline, offset, params.input_responses)
        except asyncio.CancelledError:
            self._abandon(client, request)
            raise
        if request.earlier is not None and request.earlier.task == task and isinstance(outcome, mcp.CallToolResult):
            outcome.content.append(mcp.TextContent(text=TAKEN_OVER))
        return outcome

    async def start(
        self, client: Client, caller: Caller, params: mcp.CallToolRequestParams, deadline: float | None
    ) -> tuple[Tool, CallRequest]:
        """Start the call of a handler. Raises NotStarted, and MCPError if the tool is unknown."""
        deadline = _time_to_start(deadline)
        try:
            with protocol_errors():
                async with asyncio.timeout_at(deadline):
                    tool = await self.catalog.tool(caller, params.name)
        except TimeoutError:
            raise NotStarted("the cluster does not respond, so the call has not started") from None
        if tool is None:
            raise MCPError(mcp.INVALID_PARAMS, f"there is no tool {params.name[:200]!r}")
        try:
            request = self._begin(caller, tool, params)
            starting = request.starting
            timeout = None if deadline is None else deadline - asyncio.get_running_loop().time()
            try:
                await asyncio.wait([starting], timeout=timeout)
            except asyncio.CancelledError:
                self._abandon(client, request)
                raise
            if starting.cancel():
                raise NotStarted("the cluster has not confirmed the call in time" + MAY_HAVE_STARTED)
            await starting
            return tool, request
        except InvalidInput as error:
            raise NotStarted(f"invalid arguments: {error}", mcp.INVALID_PARAMS) from None
        except Unavailable as error:
            raise NotStarted(error.message + ("" if error.code == 429 else MAY_HAVE_STARTED)) from None
        except (IngressError, CodecFailed) as error:
            raise NotStarted(describe(error)) from None

    def _begin(self, caller: Caller, tool: Tool, params: mcp.CallToolRequestParams) -> CallRequest:
        """Begin to start an invocation, or to take over that of an unanswered request. Raises InvalidInput."""
        message, digest = tool.request(params.arguments or {}), digest_of(params)
        earlier = self._repetitions.take(caller.name, digest)

        async def start() -> Task:
            task = None if earlier is None or tool.is_safe_to_repeat else await earlier.take_over()
            return task or await self.tasks.start(caller, tool, message)

        return CallRequest(caller=caller.name, digest=digest, starting=asyncio.create_task(start()), earlier=earlier)

    async def result(self, client: Client, task: Task, form_meta: mcp.RequestParamsMeta) -> mcp.CallToolResult:
        """Wait without a limit for a client that has a session. Raises MCPError, and the errors of `Tasks`."""
        call = BlockingCall(self.tasks, self.elicitations, task, client, relays_questions=False, form_meta=form_meta)
        outcome = await call.outcome(self._stopping, None)
        if not isinstance(outcome, mcp.CallToolResult):
            raise MCPError(mcp.INTERNAL_ERROR, "the gateway is stopping; the task continues")
        return outcome

    async def acceptable(
        self, client: Client, task: Task, result: mcp.CallToolResult, tool: Tool | None
    ) -> mcp.CallToolResult:
        """Return a handler's result, or if the client would reject it, an error that says what has happened."""
        schema = None if tool is None else tool.describe(client.needs_portable_schemas).output_schema
        has_succeeded = not result.is_error
        if schema is not None and has_succeeded:
            try:  # A large value takes seconds.
                await asyncio.to_thread(schemas.validate, result.structured_content, schema)
            except InvalidInput as error:
                note = f"The call has succeeded, so do not repeat it, but its result has the wrong type: {error}"
                result = mcp.CallToolResult(content=[mcp.TextContent(text=note), *result.content], is_error=True)
        return handles.within_limit(task.id, result, client.result_bytes, has_succeeded=has_succeeded)

    async def _wait(
        self, client: Client, task: Task, tool: Tool | None, deadline: float | None, offset: int = 0,
        responses: mcp.InputResponses | None = None,
    ) -> Outcome:  # fmt: skip
        """Wait for a call. ``tool`` is None if the request is for a tool that takes a handle."""
        call = BlockingCall(self.tasks, self.elicitations, task, client, offset, relays_questions=client.takes_handles)
        advice = f". {handles.how_to_wait(task.id)}" if client.takes_handles else ""
        try:
            outcome = await call.outcome(self._stopping, deadline, responses)
        except (IngressError, CodecFailed, UnknownTask) as error:
            reason = "it no longer exists" if isinstance(error, UnknownTask) else describe(error) + advice
            return tool_error(f"the call has started as {task.invocation_id}, but its outcome is unknown: {reason}")
        if isinstance(outcome, mcp.CallToolResult):
            return await self.acceptable(client, task, outcome, tool)
        if not isinstance(outcome, Unfinished):
            return outcome
        if self._stopping.is_set():
            message = f"the gateway is stopping; the call continues as {task.invocation_id}, don't repeat it"
            return tool_error(message + advice)
        return handles.handle(task.id, outcome.status, outcome.questions, is_error=tool is not None)

    async def _use_handle(
        self, client: Client, caller: Caller, name: str, arguments: dict[str, Any], deadline: float | None
    ) -> Outcome:
        """Run one of `handles.TOOLS`. Each is safe to repeat, and cancelling its request does not cancel the call."""
        try:
            async with asyncio.timeout_at(_time_to_start(deadline)):
                schemas.validate(arguments, handles.TOOLS[name].input_schema)
                task, invocation = await self.tasks.find(caller, arguments["task"].strip())
                has_ended = invocation.status == admin.COMPLETED
                if name == handles.ANSWER:
                    await self._answer(client, invocation, arguments)
                elif name == handles.CANCEL and has_ended and not was_cancelled(invocation):
                    return tool_error(f"Nothing was cancelled: the call had ended. {handles.how_to_wait(task.id)}")
                elif name == handles.CANCEL and not has_ended:
                    await self.tasks.cancel(task)
                elif name == handles.READ and has_ended:
                    offset = int(arguments.get("offset", 0))
                    return handles.part_of(task.id, await self.tasks.result(task), offset, client.result_bytes)
                elif name == handles.READ:
                    return tool_error(f"The call has not ended. {handles.how_to_wait(task.id)}")
                elif has_ended:
                    self.elicitations.show(client.context, task, [])
                    return await self.acceptable(client, task, await self.tasks.result(task), None)
        except InvalidInput as error:
            return tool_error(f"invalid arguments: {error}")
        except UnknownTask as error:
            return tool_error(str(error))
        except (IngressError, CodecFailed, TimeoutError) as error:
            reason = "the cluster does not respond" if isinstance(error, TimeoutError) else describe(error)
            return tool_error(f"{reason}; call {name} again later, and don't repeat the original call")
        outcome = await self._wait(client, task, None, deadline)
        if name == handles.CANCEL and isinstance(outcome, mcp.CallToolResult):
            return handles.after_cancelling(outcome)
        return outcome

    async def _answer(self, client: Client, invocation: admin.Invocation, arguments: dict[str, Any]) -> None:
        if client.supports_forms:  # Then a model has no reason to speak for the user.
            raise InvalidInput(f"the user answers in a form, which {handles.WAIT} opens")
        is_declined = arguments.get("decline", False)
        if is_declined == ("answer" in arguments):
            raise InvalidInput('pass either "answer", or "decline": true')
        questions = await self.tasks.questions.open_questions(invocation)
        question = next((each for each in questions if each.id == arguments["question"].strip()), None)
        if question is None:
            raise InvalidInput(f"this question is not open; {handles.WAIT} tells the state of the call")
        if is_declined:
            await self.tasks.reject(question, DECLINED)
        else:
            await self.tasks.resolve(question, handles.answer_in(arguments, question))

    def _abandon(self, client: Client, request: CallRequest) -> None:
        if not self._stopping.is_set():
            self.cancellations.abandon(client.context, request)


def _time_to_start(deadline: float | None) -> float | None:
    return None if deadline is None else max(deadline, asyncio.get_running_loop().time() + START_SECONDS_MIN)
