"""Lets a failed Django task run again after a reset, and refuses to run it after a restart.

A task has a *record* in Django's database, and its *own invocation*, whose idempotency key is the record's id. A
*reset* runs that invocation again under the same id. It may *reopen* the failed record, which makes it ready again.
A *restart* is a copy under another id. It may not reopen the record, because its transactions would commit again.

A reset usually drops the journal from the failed step on. But the step that calls a task succeeds, and returns the
task's exception as a value. So the reset keeps the whole journal. The handler replays these *kept commands* up to the
failure, and then takes a checkpoint instead of failing. Dropping the task's step was rejected, because its
transactions would get new ids and commit again.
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
"""Marks a reopened record, as its return value, until it finishes again. Django shows no failed task's value."""


class RestartRefused(TerminalError):
    """A failed task was started under another invocation's id. Journals store this class's module and name."""


class Run:
    """What the handler of a task knows about the resets of its invocation, and whether it is a restart."""

    def __init__(self, ctx: Context, request: Progress) -> None:
        core = cast(HandlerContext, ctx)._core
        invocation, resets = core.invocation, core.opening.resets
        service = qualify(core.opening.namespace, invocation.service)
        self._journal = core.journal
        self._own_id = idempotent_id(service, None, invocation.handler, request.id)
        self.is_restart = invocation.raw_id != self._own_id
        self._kept_commands = resets[-1].commands if resets and not self.is_restart else 0
        if resets and not isinstance(request, ResetProgress):  # Keep the seed from which transactions get their ids.
            request = ResetProgress(**asdict(request), seed=invocation.random_seed)
        self.progress = request
        self.reset = request if isinstance(request, ResetProgress) and not self.is_restart else None
        """The same as `progress` if the task's own invocation was ever reset, and otherwise None."""

    def since_reset(self, attempt: int) -> int:
        """Return an attempt's number as the option RETRY counts it: from 1 again after each reset."""
        return attempt - (self.reset.earlier_attempts if self.reset else 0)

    @property
    def replays_kept_commands(self) -> bool:
        """Whether the handler's next command is one that the latest reset has kept."""
        return self._journal.position < self._kept_commands

    @property
    def is_past_kept_commands(self) -> bool:
        """Whether the handler has issued a command that no reset has kept."""
        return self._journal.position > self._kept_commands

    def waits_for_thread(self, *, is_retried: bool) -> bool:
        """Return whether the handler must wait for the thread of an attempt that has timed out, as before a retry.

        Among the kept commands the journal decides, because RETRY may have changed since they were recorded."""
        if not self.replays_kept_commands:
            return is_retried
        code, body = self._journal.peek() or (None, b"")
        return code == MessageType.RUN and RunCommandMessage.FromString(body).name.startswith(WAIT_STEP_PREFIX)

    async def start_anew_if_reset(self, ctx: Context, attempt: int) -> None:
        """Call this after storing a failure. If that was the last kept command, take a checkpoint, and never return."""
        if (reset := self.reset) and self._journal.position == self._kept_commands:
            progress = ResetProgress(reset.id, attempt=attempt + 1, earlier_attempts=attempt, seed=reset.seed)
            await ctx.checkpoint(progress)

    def refusal(self) -> RestartRefused:
        return RestartRefused(
            "the task was not run, because a restart of a failed task would repeat its exactly-once writes; run it "
            f"again with `holdfast invocations reset {encode_invocation_id(self._own_id)}`",
            code=400,
        )


def is_refusal(outcome: Outcome) -> bool:
    """Return whether the outcome of an attempt records a `RestartRefused`."""
    path = f"{RestartRefused.__module__}.{RestartRefused.__qualname__}"
    return outcome.error is not None and outcome.error["exception_class_path"] == path


RUN: ContextVar[Run] = ContextVar("holdfast_django_run")
"""Passes the run to its steps. An argument would change their journal entries."""
