"""What a task's invocation needs to know to run a failed task again.

A task's exception is the result of a step, so a reset keeps the whole journal. The handler replays up to the failure,
and then takes a checkpoint instead of failing. A cut before the task's step was rejected for two reasons: it renews the
references of transaction steps, and a worker of 0.7.0 would report a success without calling the task.

Only the task's own invocation may reopen its record. A restart has another id, so its transactions would commit again.
"""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import asdict
from typing import cast

from holdfast._handler.context import HandlerContext
from holdfast.context import Context
from holdfast.django.tasks.outcome import Outcome
from holdfast.django.tasks.progress import Progress, ResetProgress
from holdfast.errors import TerminalError
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.journal.journal_commands import WAIT_STEP_PREFIX
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.names.keys import idempotent_id
from holdfast_proto.names.namespaces import qualify
from holdfast_proto.protocol_pb2 import RunCommandMessage

REOPENED = '"reopened"'
"""The return value of a reopened record until it finishes again. Django shows only that of a successful task."""


class RestartRefused(TerminalError):
    """A failed task was started under another invocation's id."""


class Run:
    """One run of a task's invocation."""

    def __init__(self, ctx: Context, request: Progress) -> None:
        core = cast(HandlerContext, ctx)._core
        invocation, resets, self._journal = core.invocation, core.opening.resets, core.journal
        service = qualify(core.opening.namespace, invocation.service)
        self._own_id = idempotent_id(service, None, invocation.handler, request.id)
        self.is_restart = invocation.raw_id != self._own_id
        self._kept_commands = resets[-1].commands if resets and not self.is_restart else 0
        if resets and not isinstance(request, ResetProgress):
            request = ResetProgress(**asdict(request), seed=invocation.random_seed)
        self.progress = request
        self.reset = request if isinstance(request, ResetProgress) and not self.is_restart else None
        """The progress if the task's own invocation was ever reset, which lets it reopen the record."""

    def counted(self, attempt: int) -> int:
        """Return an attempt's number for RETRY, which starts anew at a reset."""
        return attempt - (self.reset.earlier_attempts if self.reset else 0)

    @property
    def kept_ahead(self) -> int:
        """How many commands from before the latest reset the handler has yet to issue; negative beyond them."""
        return self._kept_commands - self._journal.position

    def replays_wait(self) -> bool:
        """Return whether the next recorded command waits for the thread of an attempt that has timed out."""
        code, body = self._journal.peek() or (None, b"")
        return code == MessageType.RUN and RunCommandMessage.FromString(body).name.startswith(WAIT_STEP_PREFIX)

    async def start_anew_if_reset(self, ctx: Context, attempt: int) -> None:
        """Take a checkpoint, which never returns, if a reset has followed the failure that was just stored."""
        if (reset := self.reset) and self.kept_ahead == 0:
            await ctx.checkpoint(ResetProgress(reset.id, attempt + 1, earlier_attempts=attempt, seed=reset.seed))

    def refusal(self) -> RestartRefused:
        return RestartRefused(
            "the task was not run, because a restart of a failed task would repeat its exactly-once writes; run it "
            f"again with `holdfast invocations reset {encode_invocation_id(self._own_id)}`",
            code=400,
        )


def is_refusal(outcome: Outcome) -> bool:
    path = f"{RestartRefused.__module__}.{RestartRefused.__qualname__}"
    return outcome.error is not None and outcome.error["exception_class_path"] == path


RUN: ContextVar[Run] = ContextVar("holdfast_django_run")
"""Passes the run to its steps. An argument would change their journal entries."""
