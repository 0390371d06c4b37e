"""A script's connection to its own node. Every kind of wait passes through it, in both clients."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable
from contextlib import aclosing
from pathlib import Path
from typing import Any, TypeVar

from google.protobuf.message import Message

from holdfast._calls.wire import from_failure
from holdfast._client.credentials import Credentials
from holdfast._client.ingress import IngressConnection
from holdfast._client.management import Management
from holdfast._embedded.advice import (
    AFTER_PAUSE,
    describe_stored,
    for_missing_code,
    if_result_was_wrong,
    with_server_hint,
)
from holdfast._embedded.open_calls import OpenCalls
from holdfast._sdk_logger import SdkLogger
from holdfast.ingress_errors import IngressError, InvocationPaused
from holdfast_proto import admin_pb2 as admin
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.features.refusals import WORK_PAUSED
from holdfast_proto.names.namespaces import DEFAULT_NAME

logger = SdkLogger()
T = TypeVar("T")

STORED_WARNINGS_MAX = 10
"""A script that continues may meet thousands of stored results."""


class OriginalError(Exception):
    """Holds the recorded traceback of a failure. The exception itself would keep the files and locks of its frames."""


class ScriptConnection(IngressConnection):
    """Explains paused work and stored outcomes, and asks for advice that a script can follow."""

    def __init__(self, address: str, folder: Path, block_began_ms: int, calls: OpenCalls | None) -> None:
        """A call among ``calls`` is closed when its outcome arrives."""
        super().__init__(address, Credentials(), DEFAULT_NAME)
        self._folder = folder
        self._calls = calls
        self._block_began_ms = block_began_ms
        self._warnings_left = STORED_WARNINGS_MAX

    async def connect(self) -> None:
        """Raises Unavailable, and RuntimeError if the client is closed or this process is a fork."""
        await self._connected()

    async def invoke(self, request: pb.InvokeRequest) -> pb.InvokeResponse:
        return await self._checked(await self._explained(super().invoke(request)))

    async def send(self, request: pb.SendRequest) -> pb.SendResponse:
        return await self._explained(super().send(request))

    async def cancel(self, request: pb.AttachRequest) -> None:
        await super().cancel(request)
        self._close_call(request.invocation_id)  # The block may end before the handler has learnt of it.

    async def attach(self, request: pb.AttachRequest) -> pb.InvokeResponse:
        return await self._checked(await self._explained(super().attach(request)))

    async def output(self, request: pb.AttachRequest) -> pb.OutputResponse:
        answer = await super().output(request)
        if answer.ready:
            await self._checked(answer.response)
        return answer

    async def stream(self, request: pb.StreamRequest) -> AsyncGenerator[pb.StreamBatch]:
        async with aclosing(super().stream(request)) as batches:
            while (batch := await self._explained(anext(batches, None))) is not None:
                if batch.HasField("result"):
                    ended_id = batch.result.invocation_id
                    await self._announce_if_earlier(ended_id, was_open=self._close_call(ended_id))
                yield batch

    async def administer(self, method: str, request: Message, *, safe_to_repeat: bool) -> Any:
        if isinstance(request, admin.ResetInvocationRequest):
            request.advice_as_calls = True
        response = await self._explained(super().administer(method, request, safe_to_repeat=safe_to_repeat))
        if isinstance(response, admin.ResetInvocationResponse):
            response.warnings[:] = [with_server_hint(each, self._folder) for each in response.warnings]
        return response

    async def _explained(self, request: Awaitable[T]) -> T:
        try:
            return await request
        except IngressError as error:
            if error.code != WORK_PAUSED:
                error.message = with_server_hint(error.message, self._folder)
                error.args = (error.message,)
                raise
            paused_id, _, summary = error.message.partition(" ")
            detail = await self._look_up(paused_id)
            if detail.invocation.attempt == 0:  # Only missing code stops a call before its first attempt.
                message = f"{error.message}\n{for_missing_code(paused_id)}"
                raise InvocationPaused(message, invocation_id=error.invocation_id) from None
            failure = with_server_hint(detail.invocation.last_failure, self._folder)
            message = (
                f"{paused_id} {summary}. {AFTER_PAUSE}. {if_result_was_wrong(paused_id)}.\nIt failed with: {failure}"
            )
            cause = OriginalError(f"\n{detail.stacktrace.rstrip()}") if detail.stacktrace else None
            raise InvocationPaused(message, invocation_id=error.invocation_id) from cause

    async def _checked(self, response: pb.InvokeResponse) -> pb.InvokeResponse:
        """Return the response. The failure of an earlier block is raised here, so that its traceback has a note."""
        has_failed, was_open = response.HasField("failure"), self._close_call(response.invocation_id)
        if response.was_stored and (has_failed or self._warnings_left):
            note = await self._announce_if_earlier(response.invocation_id, was_open=was_open)
            if note and has_failed:
                error = from_failure(response.failure)
                error.add_note(note)
                raise error
        return response

    def _close_call(self, invocation_id: str) -> bool:
        return self._calls is not None and self._calls.close(invocation_id)

    async def _announce_if_earlier(self, invocation_id: str, *, was_open: bool) -> str:
        """If the invocation has ended before this block, log that and return the text."""
        invocation = (await self._look_up(invocation_id)).invocation
        if not 0 < invocation.completed_at_ms < self._block_began_ms:
            return ""
        text = describe_stored(invocation, was_open=was_open)
        self.announce(text)
        return text

    def announce(self, text: str) -> None:
        """Log that an outcome comes from an earlier run."""
        if self._warnings_left:
            self._warnings_left -= 1
            logger.warning("%s%s", text, "" if self._warnings_left else ". Further stored outcomes are not logged")

    async def _look_up(self, invocation_id: str) -> admin.InvocationDetail:
        """Return an invocation's details, or empty ones: their lack must not cost the caller its outcome."""
        request = admin.GetInvocationRequest(id=invocation_id, page_size=1)
        try:
            detail: admin.InvocationDetail = await Management(self, timeout=None).ask("GetInvocation", request)
        except IngressError as error:  # For example, it was purged a moment ago.
            logger.info("the details of %s are not available: %s", invocation_id, error)
            return admin.InvocationDetail()
        return detail
