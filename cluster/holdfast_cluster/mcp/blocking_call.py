"""Waits for a task's result on behalf of a client without the tasks extension.

The invocation's stream supplies the progress notifications and the result. Beside it, the invocation's state is polled
for open questions. A question reaches the client in one of two ways:

* Before revision 2026-07-28, the gateway sends an elicitation request while the call stays open.
* Since then, the call returns "input required", and the client repeats it with the answers and the *request state*.
  That is the task's id and the stream's offset, so any gateway can continue the call.

A client that supports neither can't answer, so the question is rejected and the handler decides what follows.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import aclosing, suppress

import mcp_types as mcp
import msgspec
from mcp import MCPError
from mcp_types.version import MODERN_PROTOCOL_VERSIONS

from holdfast._client.connection import next_offset
from holdfast._client.ingress import UNAVAILABLE
from holdfast._handler.questions import Question
from holdfast.ingress_errors import IngressError
from holdfast_cluster.mcp.forms import Form
from holdfast_cluster.mcp.questions import question_in
from holdfast_cluster.mcp.requests import Context
from holdfast_cluster.mcp.schemas import InvalidInput
from holdfast_cluster.mcp.tasks import RETRY_SECONDS, Task, Tasks, UnknownTask, status_message, while_unavailable
from holdfast_cluster.mcp.tools import tool_error
from holdfast_proto import ingress_pb2 as ingress

OUTAGE_SECONDS_MAX = 600.0
"""How long a call waits while no node responds."""
POLL_SECONDS_MIN, POLL_SECONDS_MAX = 0.05, 4.0
"""The interval between two reads of the state. It is shortest after a question appears, and then doubles."""
HEARTBEAT_SECONDS = 5.0
"""Silence after which the status is sent as progress, because clients may give up on a silent call."""
ITEMS_PER_BATCH_MAX = 100
"""Of the items that arrive together, only so many of the latest become notifications."""
MESSAGE_CHARACTERS_MAX = 1_000
CANNOT_ANSWER = "this MCP client supports neither elicitation nor the tasks extension, so it can't answer questions"

Outcome = mcp.CallToolResult | mcp.InputRequiredResult


def parse_request_state(state: str) -> tuple[str, int]:
    """Return the task's id and the stream's offset. Raises UnknownTask."""
    task_id, _, offset = state.rpartition(":")
    if not (offset.isascii() and offset.isdecimal() and len(offset) < 19):
        raise UnknownTask
    return task_id, int(offset)


class BlockingCall:
    """One ``tools/call`` request that waits. Its methods can raise IngressError, CodecFailed and UnknownTask."""

    def __init__(self, tasks: Tasks, task: Task, context: Context, offset: int = 0) -> None:
        self._tasks = tasks
        self._task = task
        self._context = context
        self._offset = offset
        self._progress = offset  # An offset counts at least the items that earlier requests have reported.
        self._reported_at = time.monotonic()
        self._status = "accepted"
        self._question_announced = asyncio.Event()
        self._elicitations: dict[str, asyncio.Task[None]] = {}

    async def deliver(self, responses: mcp.InputResponses) -> None:
        """Deliver the responses with which the client has repeated the call."""
        _, questions = await self._state()
        for question in questions:
            if isinstance(response := responses.get(question.id), mcp.ElicitResult):
                await self._answer(question, response)

    async def outcome(self, stopping: asyncio.Event) -> Outcome:
        """Wait for the result, for questions that the client must answer in a new request, or for ``stopping``."""
        waits = [asyncio.create_task(each) for each in (self._follow(), self._watch(), self._keep_alive(stopping))]
        try:
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            return next(wait for wait in waits if wait.done()).result()
        finally:
            for pending in (*waits, *self._elicitations.values()):
                if not pending.cancel() and not pending.cancelled():
                    pending.exception()  # A second error is a consequence of the one that is raised.

    async def _follow(self) -> Outcome:
        """Report the stream's items, and return the result."""
        while True:
            try:
                return await self._read_stream()
            except IngressError as error:
                if error.code != UNAVAILABLE:
                    raise
            await asyncio.sleep(RETRY_SECONDS)
            await self._state()  # After a long outage, a workflow's id may belong to the run of another caller.

    async def _read_stream(self) -> Outcome:
        invocation = ingress.AttachRequest(invocation_id=self._task.invocation_id)
        request = ingress.StreamRequest(invocation=invocation, offset=self._offset)
        async with aclosing(self._tasks.node.stream(request)) as batches:
            async for batch in batches:
                messages = []
                for item in (self._tasks.node.decode(item) for part in batch.parts for item in part.items):
                    if question_in(item) is None:
                        messages.append(item)
                    else:
                        self._question_announced.set()
                for item in messages[-ITEMS_PER_BATCH_MAX:]:
                    await self._report(_text_of(item))
                self._offset = next_offset(batch, self._offset)
                if batch.HasField("result"):
                    return self._tasks.result_of(self._task, batch.result)
        raise AssertionError("a stream ends with its result")

    async def _watch(self) -> Outcome:
        """Poll the state, and bring open questions to the client."""
        seconds = POLL_SECONDS_MAX if self._offset == 0 else POLL_SECONDS_MIN
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._question_announced.wait(), seconds)
            seconds = POLL_SECONDS_MIN if self._question_announced.is_set() else min(2 * seconds, POLL_SECONDS_MAX)
            self._question_announced.clear()
            status, questions = await self._state()
            if not self._supports_forms():
                for question in questions:
                    await self._reject(question, CANNOT_ANSWER)
            elif self._context.protocol_version not in MODERN_PROTOCOL_VERSIONS:
                self._elicit(questions)
            elif questions:
                return mcp.InputRequiredResult(
                    input_requests={each.id: mcp.ElicitRequest(params=Form(each).params) for each in questions},
                    request_state=f"{self._task.id}:{self._offset}",
                )
            self._status = "waiting for an answer" if questions else status

    async def _keep_alive(self, stopping: asyncio.Event) -> Outcome:
        """Report the status whenever the call has been silent, until the gateway stops."""
        while not stopping.is_set():
            silence_ends = self._reported_at + HEARTBEAT_SECONDS
            with suppress(TimeoutError):
                await asyncio.wait_for(stopping.wait(), silence_ends - time.monotonic())
            if time.monotonic() >= self._reported_at + HEARTBEAT_SECONDS:
                await self._report(self._status)
        return tool_error(f"the gateway is stopping; the call continues as {self._task.invocation_id}, don't repeat it")

    async def _state(self) -> tuple[str, list[Question]]:
        async def read() -> tuple[str, list[Question]]:
            invocation = await self._tasks.invocation(self._task)
            return status_message(invocation), await self._tasks.questions.open_questions(invocation)

        return await while_unavailable(read, OUTAGE_SECONDS_MAX)

    def _supports_forms(self) -> bool:
        declared = self._context.session.client_capabilities
        elicitation = declared.elicitation if declared is not None else None
        # A capability without modes, as in revision 2025-06-18, means forms.
        return elicitation is not None and (elicitation.form is not None or elicitation.url is None)

    def _elicit(self, questions: list[Question]) -> None:
        """Send a request for each new question, and withdraw the requests for those that have closed."""
        open_ids = {question.id for question in questions}
        for question_id, elicitation in list(self._elicitations.items()):
            if elicitation.done():
                elicitation.result()
            elif question_id not in open_ids:
                self._elicitations.pop(question_id).cancel()
        for question in questions:
            if question.id not in self._elicitations:
                self._elicitations[question.id] = asyncio.create_task(self._ask(question))

    async def _ask(self, question: Question) -> None:
        params, context = Form(question).params, self._context
        try:
            response = await context.session.elicit_form(params.message, params.requested_schema, context.request_id)
        except (MCPError, ValueError) as error:
            await self._reject(question, f"the MCP client failed to ask its user: {error}")
        else:
            await self._answer(question, response)

    async def _answer(self, question: Question, response: mcp.ElicitResult) -> None:
        """Deliver a response. An invalid one closes the question, because no response can tell the client to retry."""
        try:
            await while_unavailable(lambda: self._tasks.answer(question, response), OUTAGE_SECONDS_MAX)
        except InvalidInput as error:
            await self._reject(question, f"the answer is invalid: {error}")

    async def _reject(self, question: Question, reason: str) -> None:
        await while_unavailable(lambda: self._tasks.reject(question, reason), OUTAGE_SECONDS_MAX)

    async def _report(self, message: str) -> None:
        self._progress += 1
        self._reported_at = time.monotonic()
        await self._context.session.report_progress(self._progress, None, message[:MESSAGE_CHARACTERS_MAX])


def _text_of(item: bytes) -> str:
    """Return a string item as its text, and any other item as it is serialized."""
    try:
        return msgspec.json.decode(item, type=str)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return item[: 4 * MESSAGE_CHARACTERS_MAX].decode(errors="replace")
