"""Starts, finds, answers and cancels the invocations behind tool calls.

A task's id is the invocation's id and a random secret. The invocation is created with an attribute that holds a hash of
that secret and the caller's identity. Each request recomputes the hash, so any gateway recognises the owner without a
key or a table, and an invocation that another caller or another route has started matches no task id. The secret is
stored nowhere, so reading the attribute does not reveal a task's id.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Awaitable, Callable, Mapping
from hmac import compare_digest
from secrets import token_urlsafe
from typing import TypeVar
from urllib.parse import urlencode

import mcp_types as mcp
import msgspec

from holdfast._client.ingress import BAD_REQUEST, NOT_FOUND, UNAVAILABLE, check_size
from holdfast.codec import CODED_HEADER
from holdfast.ingress_errors import IngressError
from holdfast_cluster.core.security.caller import Caller
from holdfast_cluster.programs.mcp.forms import Form
from holdfast_cluster.programs.mcp.node_client import NodeClient
from holdfast_cluster.programs.mcp.questions import QuestionReader
from holdfast_cluster.programs.mcp.schemas import InvalidInput
from holdfast_cluster.programs.mcp.tools import Output, Tool, tool_error
from holdfast_proto import admin_pb2 as admin
from holdfast_proto import ingress_pb2 as ingress
from holdfast_proto.features.endings import CANCELLED_MESSAGE, KILLED_MESSAGE
from holdfast_proto.features.questions import Question
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.journal.journal_commands import commands_where
from holdfast_proto.names.identifiers import MalformedIdentifier, decode_invocation_id

T = TypeVar("T")

RECORD_ATTRIBUTE = "holdfast.mcp.task"
CALLER_ATTRIBUTE = "holdfast.mcp.caller"
"""The name of the caller's token, for operators' searches."""
ATTRIBUTES_HEADER = "x-holdfast-attributes"
SECRET_BYTES = 24
START_SECONDS_MAX = 60.0
"""Time during which the request that starts a call is repeated while no node responds."""
RETRY_SECONDS = 0.5
OUTAGE_SECONDS_MAX = 600.0
"""How long a call that has started waits while no node responds."""
CONFLICT = 409
DECLINED = "the user declined"
IDLE_ENTRIES_MAX = 32
_IDLE_ENTRIES = commands_where(lambda traits: traits.is_idle)
"""The journal entries of a handler that has only waited. A journal of more than `IDLE_ENTRIES_MAX` counts as work."""
IDLE_CHECKS_MAX, IDLE_CHECK_SECONDS = 50, 0.1
"""How often, and at which interval, a running handler is asked about until it has either worked or begun to wait."""
_NO_JOURNAL = 2**32 - 1
"""A journal index beyond the end, with which GetInvocation returns only the invocation's row."""


class UnknownTask(Exception):
    """The task does not exist, has expired, or belongs to another caller. The message does not reveal which."""

    def __init__(self) -> None:
        super().__init__("there is no such task; it may have expired, or belong to another caller")


class Record(msgspec.Struct, frozen=True, array_like=True):
    """The value of `RECORD_ATTRIBUTE`. Fields are added at the end, with defaults."""

    owner: str
    """The hash of the caller's identity and the task's secret."""
    retention_ms: int
    output: Output


class Task(msgspec.Struct, frozen=True):
    """A task whose owner has been verified."""

    id: str
    invocation_id: str
    record: Record


class Tasks:
    """All methods can raise IngressError and CodecFailed."""

    def __init__(self, node: NodeClient) -> None:
        self.node = node
        self.questions = QuestionReader(node)

    async def start(self, caller: Caller, tool: Tool, request: ingress.InvokeRequest) -> Task:
        """Start the call once, and return when it is durable. Raises IngressError 409 for a used workflow key."""
        secret = token_urlsafe(SECRET_BYTES)
        record = Record(_owner(caller, secret), tool.retention_ms, tool.output)
        attributes = {RECORD_ATTRIBUTE: msgspec.json.encode(record), CALLER_ATTRIBUTE: caller.name}
        request.headers[ATTRIBUTES_HEADER] = urlencode(attributes)
        if not tool.is_workflow_run:  # A workflow's key has the same effect.
            request.idempotency_key = f"mcp-{record.owner}"
        if self.node.codec is not None:
            request.body = self.node.encode(request.body)  # only once, because a repeated request must be identical
            request.headers[CODED_HEADER] = "1"
        check_size(request)
        # After the retention, a repeated request would not find the first one's invocation.
        seconds = min(START_SECONDS_MAX, tool.retention_ms / 1000)
        sent = await while_unavailable(lambda: self.node.send(ingress.SendRequest(request=request)), seconds)
        task = Task(f"{sent.invocation_id}.{secret}", sent.invocation_id, record)
        if sent.previously_accepted:
            try:
                await while_unavailable(lambda: self.invocation(task), START_SECONDS_MAX)
            except UnknownTask:
                message = f"{tool.service} has already run with the key {request.target.key!r}; choose a new key"
                raise IngressError(message, CONFLICT) from None
        return task

    async def find(self, caller: Caller, task_id: str) -> tuple[Task, admin.Invocation]:
        """Return one of the caller's tasks, and the current state of its invocation. Raises UnknownTask."""
        invocation_id, _, secret = task_id.partition(".")
        try:
            decode_invocation_id(invocation_id)
        except MalformedIdentifier:
            raise UnknownTask from None
        invocation, record = await self._owned(invocation_id, _owner(caller, secret))
        if not caller.covers(invocation.service):
            raise UnknownTask
        return Task(task_id, invocation_id, record), invocation

    async def invocation(self, task: Task) -> admin.Invocation:
        """Return the current state of the task's invocation. Raises UnknownTask."""
        invocation, _ = await self._owned(task.invocation_id, task.record.owner)
        return invocation

    async def _owned(self, invocation_id: str, owner: str) -> tuple[admin.Invocation, Record]:
        try:
            detail = await self.node.invocation(admin.GetInvocationRequest(id=invocation_id, journal_from=_NO_JOURNAL))
            record = msgspec.json.decode(detail.invocation.attributes.get(RECORD_ATTRIBUTE, ""), type=Record)
        except msgspec.DecodeError:
            raise UnknownTask from None
        except IngressError as error:
            if error.code in (BAD_REQUEST, NOT_FOUND):
                raise UnknownTask from None
            raise
        # An operator's restart copies the attributes to a new invocation, which is not the task.
        if detail.invocation.invoked_by != "ingress" or not compare_digest(record.owner.encode(), owner.encode()):
            raise UnknownTask
        return detail.invocation, record

    async def result(self, task: Task) -> mcp.CallToolResult:
        """Return the result of a task that has ended. Raises UnknownTask."""
        try:
            output = await self.node.output(ingress.AttachRequest(invocation_id=task.invocation_id))
        except IngressError as error:
            if error.code in (BAD_REQUEST, NOT_FOUND):  # The handler has become private, or the result has expired.
                raise UnknownTask from None
            raise
        await self.invocation(task)  # Meanwhile, another caller may have reused the key of an expired workflow.
        return self.result_of(task, output.response)

    def result_of(self, task: Task, response: ingress.InvokeResponse) -> mcp.CallToolResult:
        if response.WhichOneof("result") == "failure":
            return tool_error(f"{self.node.readable(response.failure.message)} (error {response.failure.code})")
        return task.record.output.result(self.node.decode(response.value), task.invocation_id)

    async def answer(self, question: Question, response: mcp.ElicitResult) -> None:
        """Deliver a client's response to an open question. Raises InvalidInput, and leaves the question open."""
        if response.action == "accept":
            await self.resolve(question, Form(question).answer(response.content))
        else:
            await self.reject(question, DECLINED if response.action == "decline" else "the user dismissed it")

    async def settle(self, task: Task, responses: Mapping[str, mcp.ElicitResult | str]) -> None:
        """Close those of these questions that are open, each with a response or the reason why there is none.

        An invalid response closes its question too, because nothing can tell the client to retry. Raises UnknownTask.
        """

        async def deliver() -> None:
            for question in await self.questions.open_questions(await self.invocation(task)):
                response = responses.get(question.id)
                try:
                    if isinstance(response, mcp.ElicitResult):
                        await self.answer(question, response)
                except InvalidInput as error:
                    response = f"the answer is invalid: {error}"
                if isinstance(response, str):
                    await self.reject(question, response)

        if responses:
            await while_unavailable(deliver, OUTAGE_SECONDS_MAX)

    async def resolve(self, question: Question, answer: bytes) -> None:
        request = ingress.ResolveAwakeableRequest(awakeable_id=question.id, value=self.node.encode(answer))
        await self.node.resolve_awakeable(request)

    async def reject(self, question: Question, reason: str) -> None:
        await self.node.reject_awakeable(ingress.RejectAwakeableRequest(awakeable_id=question.id, message=reason))

    async def has_begun_work(self, task: Task) -> bool:
        """Return whether the call has had, or may have had, an effect.

        A step begins before its entry is stored. So a running handler counts as idle only once it is seen to wait.
        """
        request = admin.GetInvocationRequest(id=task.invocation_id, page_size=IDLE_ENTRIES_MAX)
        for _ in range(IDLE_CHECKS_MAX):
            detail = await self.node.invocation(request)
            types = {entry.type for entry in detail.journal}
            if len(detail.journal) != detail.invocation.journal_size or not types <= _IDLE_ENTRIES:
                return True
            if detail.invocation.status != admin.RUNNING or detail.awaiting or MessageType.SLEEP in types:
                return False
            await asyncio.sleep(IDLE_CHECK_SECONDS)
        return True

    async def cancel(self, task: Task) -> None:
        await self.node.cancel(ingress.AttachRequest(invocation_id=task.invocation_id))


def _owner(caller: Caller, secret: str) -> str:
    return hashlib.sha256(msgspec.json.encode([caller.name, secret])).hexdigest()


async def while_unavailable(request: Callable[[], Awaitable[T]], seconds: float) -> T:
    """Repeat a request that is safe to repeat, for as long as no node can serve it, but at most for ``seconds``."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return await request()
        except IngressError as error:
            if error.code != UNAVAILABLE or time.monotonic() > deadline:
                raise
        await asyncio.sleep(RETRY_SECONDS)


_STATUS_MESSAGES = {
    admin.SCHEDULED: "waiting for its start time",
    admin.PENDING: "queued behind other calls",
    admin.READY: "waiting for the app",
    admin.RUNNING: "running",
    admin.BACKING_OFF: "an attempt has failed, and is retried automatically",
    admin.SUSPENDED: "waiting for a timer, a call or a signal",
    admin.PAUSED: "paused until an operator resumes it",
}


def was_cancelled(invocation: admin.Invocation) -> bool:
    """Return whether a kill or a cancellation has ended it. One that came too late to undo the work does not count."""
    if invocation.detailed_status == "failed_by_error":  # It may have passed on the failure of a cancelled call.
        return False
    has_given_way = invocation.cancelled_at_ms > 0 and not invocation.standing_work
    failure = invocation.failure
    return failure.code == CONFLICT and (has_given_way or failure.message in (CANCELLED_MESSAGE, KILLED_MESSAGE))


def status_message(invocation: admin.Invocation) -> str:
    """Describe an unfinished invocation to its caller. The failures of attempts are for operators only."""
    return _STATUS_MESSAGES.get(invocation.status, "running")
