"""Runs a handler on a recorded journal without side effects, and stops where the journal ends.

The handler sees the same as in production, because the same `Attempt` runs it. But no step is run, and its frames are
examined instead of sent. `holdfast.replaying` does this offline, and `journal_check` for a node.
"""

from __future__ import annotations

import asyncio
import traceback
from bdb import BdbQuit
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal

from google.protobuf.message import Message

from holdfast._handler.assembly import HandlerAttempt
from holdfast._handler.attempt.environment import AttemptEnvironment
from holdfast._handler.capacity.threads import WorkerThreads
from holdfast._handler.diagnostics.failure import FailureLog
from holdfast._handler.diagnostics.location import caller
from holdfast._handler.journal.draws import may_have_shifted
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.mismatch import describe
from holdfast._handler.journal.rules import CURRENT_RULES, TASK_RULES
from holdfast._handler.journal.waiter import AnswerWaiter, SignalWaiter
from holdfast._handler.steps.model.step import Step, StepDone, StepHolder
from holdfast._handler.steps.process.executor import StepExecutor
from holdfast.handler import HandlerDefinition
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2
from holdfast_proto.journal.framing import FRAME_BYTES_MAX, HEADER, HEADER_BYTES, MessageType, is_command
from holdfast_proto.journal.journal_commands import COMMAND_MESSAGES, PATCHED

RESULT_CHARACTERS_MAX = 80
EMITTED = 2**63
"""An item count so high that the attempt treats every emitted item as already stored."""

End = Literal["ended", "waits", "goes on", "differs", "failed"]


@dataclass
class Line:
    """A command that the handler issued, its place in the code, and its result."""

    command: str
    where: str
    result: str = ""


class Replay:
    """One attempt on a recording, for which this acts as the output stream.

    The caller passes the start message and the journal to `attempt`, calls `run`, and calls `close` when `outcome` is
    done. It must do so in callbacks, because a handler must not run in a task.
    """

    congested = False

    def __init__(
        self,
        definition: HandlerDefinition,
        opening: ep.Open,
        environment: AttemptEnvironment,
        journal: TracedJournal | None = None,
    ) -> None:
        """Of ``environment``, only the loop, the handlers' threads, the codec and the context variables are used."""
        loop, threads = environment.loop, environment.handler_threads
        self.journal = journal or TracedJournal(opening.invocation_id, FRAME_BYTES_MAX)
        self.error: BaseException | None = None
        """What the handler has raised, if the outcome is "differs" or "failed"."""
        self.outcome: asyncio.Future[tuple[End, str]] = loop.create_future()
        self._steps = _NoSteps(loop, threads, self._would_run)
        isolated = AttemptEnvironment(
            loop,
            self._steps,
            threads,
            on_failure=lambda invocation, error, step: setattr(self, "error", error),
            codec=environment.codec,
            journal=lambda invocation_id, command_bytes_max, handler: self.journal,
            is_strict=True,
            failures=_NoFailureLog(),
            context=environment.context,
        )
        isolated.share_slices(environment)
        opening.MergeFrom(ep.Open(rules=CURRENT_RULES, items=EMITTED))
        opening.scratch = "unused"  # No step runs, so `use_scratch` has nothing to claim.
        opening.is_batch = definition.takes_batches  # A recorded input tells by its mark whether it is one.
        self.attempt = HandlerAttempt(definition, opening, self, isolated)

    def run(self) -> None:
        self.attempt.half_close()  # This makes the attempt suspend when it has to wait.
        self.attempt.advance()

    def close(self) -> None:
        """Abort the attempt and break the reference cycles. A worker may make many thousands of replays, and its calls
        would wait while the garbage collector frees them."""
        self.attempt.abort()
        del self.attempt, self._steps.isolation, self._steps.detached, self._steps

    # ---------------------------------------------------------------- the attempt's output

    def send(self, frames: list[bytes]) -> None:
        self._stop_at_new_command(frames)
        for frame in frames:
            code, _, _ = HEADER.unpack_from(frame)
            if code in (MessageType.STEP_LIMIT, MessageType.STEP_START):
                # The same frame grants the request, so that the step is reported as the next thing to run.
                asyncio.get_running_loop().call_soon(self.attempt.receive, code, frame[HEADER_BYTES:])

    def end(self, frames: list[bytes], last: bytes) -> None:
        self.journal.note_signals()
        self._stop_at_new_command(frames)
        if self.outcome.done():
            return
        code, _, _ = HEADER.unpack_from(last)
        if code == MessageType.END:
            self.finish("ended", "it ends as recorded")
        elif code == MessageType.CHECKPOINT:
            self.finish("ended", "it continues from a checkpoint, with an empty journal")
        elif code == MessageType.SUSPENSION:
            open_lines = [line for line in self.journal.lines if not line.result]
            waits_for = "; ".join(f"{line.command}, in {line.where}" for line in open_lines)
            self.finish("waits", f"it waits for {waits_for or 'a signal'}")
        else:
            self._failed()

    def _stop_at_new_command(self, frames: list[bytes]) -> None:
        """End the replay if the frames contain a new command, which lies beyond the end of the journal."""
        for frame in frames:
            code, _, _ = HEADER.unpack_from(frame)
            if is_command(code) and code != MessageType.RUN and not self.outcome.done():
                line = self.journal.first_new
                assert line is not None, "a command that is sent was issued"
                self.finish("goes on", f"the journal ends here; next comes {line.command}, in {line.where}")

    def _would_run(self, step: Step) -> None:
        self.finish("goes on", f'the journal ends here; next it runs "{step.name}", in {self.journal.lines[-1].where}')

    def _failed(self) -> None:
        assert self.error is not None, "a failed attempt reports its error"
        if self.error is self.journal.failure:
            self.finish("differs", str(self.error))
        elif isinstance(self.error, BdbQuit):
            self.finish("goes on", "the debugger was left here")
        else:
            self.finish("failed", "".join(traceback.format_exception(self.error)).rstrip())

    def cause(self) -> str:
        """Say why the outcome is "differs" or "failed", in words that are equal for invocations with the same cause."""
        assert self.error is not None, "both outcomes have an error"
        if self.error is not self.journal.failure:
            places = [f"{each.filename}:{each.lineno}" for each in traceback.extract_tb(self.error.__traceback__)]
            return ", in ".join((type(self.error).__name__, *places[-1:]))
        difference = type(self.error).__name__ if self.journal.mismatch is None else self.journal.mismatch.cause
        return ", in ".join((difference, *(line.where for line in self.journal.lines[-1:] if line.where)))

    def finish(self, end: End, message: str) -> None:
        if not self.outcome.done():
            self.outcome.set_result((end, message))


class TracedJournal(Journal):
    """A journal that notes each command, the line of code that issued it, and its result."""

    __slots__ = (
        "_awaited_signals",
        "_delivered_signals",
        "_results",
        "first_new",
        "goes_on_with_marker",
        "has_unrecorded_draws",
        "lines",
        "newly_set_aside",
    )
    is_checked = True

    def __init__(self, invocation_id: str, command_bytes_max: int) -> None:
        super().__init__(invocation_id, command_bytes_max)
        self.lines: list[Line] = []
        self.first_new: Line | None = None
        """The first command that is not recorded."""
        self.goes_on_with_marker = False
        """Whether that command is a marker; see `Journal.patched`."""
        self.newly_set_aside = ""
        """The name of the signal or the event that this command sets aside, if it does."""
        self.has_unrecorded_draws = False
        """Whether random values were drawn before a step for which an earlier SDK has not recorded that."""
        self._results: dict[int, protocol_pb2.Notification] = {}
        self._awaited_signals: list[tuple[str, Line, SignalWaiter]] = []
        self._delivered_signals: dict[int, protocol_pb2.Notification] = {}

    def receive(self, code: int, body: bytes) -> protocol_pb2.Notification:
        notification = super().receive(code, body)
        if notification.HasField("completion_id"):
            self._results[notification.completion_id] = notification
        elif notification.HasField("signal_id"):
            self._delivered_signals[notification.signal_id] = notification
        return notification

    def awakeable(self, waiter: AnswerWaiter, index: int | None = None) -> int:
        index = super().awakeable(waiter, index)
        found = self._delivered_signals.get(index)
        self.lines.append(Line("awakeable", caller(), "" if found is None else _text(found)))
        return index

    def signal(self, name: str, waiter: SignalWaiter) -> None:
        super().signal(name, waiter)
        line = Line(f'signal "{name}"', caller())
        self.lines.append(line)
        self._awaited_signals.append((name, line, waiter))

    def patched(self, change: str) -> bool:
        issued = len(self.lines)
        answer = super().patched(change)
        if len(self.lines) == issued:  # A new patch was already listed by `command`.
            self.lines.append(Line(f'patched "{change}"', caller(), "yes" if answer else "no"))
        return answer

    def record_readings(self) -> None:
        """Record nothing. The marker would end the replay as if the handler had gone on."""

    def note_signals(self) -> None:
        """Mark the awaited signals that have arrived. Unlike other results, a signal belongs to no line until it is
        delivered.
        """
        for _, line, waiter in self._awaited_signals:
            line.result = "" if waiter.is_pending else "came"

    def signal_names(self, *, pending_only: bool) -> set[str]:
        """Return the names of the signals that the handler has asked for, or only of those that it still expects."""
        return {name for name, line, _ in self._awaited_signals if not (pending_only and line.result)}

    def command(
        self,
        code: int,
        message: Message | bytes,
        place: bytes | None = None,
        depth: int = 1,
        mark: bytes = b"",
        draws: bytes = b"",
        value: Any = None,
    ) -> bytes | None:
        is_output = code == MessageType.OUTPUT  # The handler's code does not issue this command itself.
        body = message if isinstance(message, bytes) else message.SerializeToString()
        line = Line(describe(code, body), "" if is_output else caller())
        self.lines.append(line)
        recorded = super().command(code, message, mark=mark, value=value)
        if recorded is not None:
            if code == MessageType.RUN:
                self._compare_draws(recorded, draws)
            line.result = self._result(COMMAND_MESSAGES[code].FromString(recorded))
        elif self.first_new is None:
            self.first_new = line
            if isinstance(message, protocol_pb2.SetAsideCommandMessage):
                self.newly_set_aside = message.name
            self.goes_on_with_marker = isinstance(
                message, protocol_pb2.SleepCommandMessage
            ) and message.name.startswith(PATCHED)
        return recorded

    def _compare_draws(self, recorded: bytes, draws: bytes) -> None:
        """Raise JournalMismatch if the step was issued with other random values than it is now."""
        if not protocol_pb2.IssuedAt.FromString(recorded).draws:
            self.has_unrecorded_draws |= bool(protocol_pb2.IssuedAt.FromString(draws).draws) and self.rules < TASK_RULES
        if may_have_shifted(recorded, draws):
            raise self.stop_for_draws(recorded)

    def _result(self, recorded: Any) -> str:
        """Describe a command's recorded result: empty if it is pending, "done" if the command has no result."""
        number: int = getattr(recorded, "result_completion_id", 0)
        if not number:
            return _text(recorded)
        found = self._results.get(number)
        return "" if found is None else _text(found)


class _NoSteps(StepExecutor):
    """A step executor that reports each step instead of running it."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, threads: WorkerThreads, on_step: Callable[[Step], None]
    ) -> None:
        super().__init__(loop, threads)
        self._on_step = on_step

    def start(self, step: Step, holder: StepHolder, done: StepDone = Step.finish) -> None:
        self._on_step(step)


class _NoFailureLog(FailureLog):
    """A replay's failure is its outcome. A log line would announce a retry that does not happen."""

    def report(
        self, where: str, what: str, error: BaseException, next_action: str, repeats: bool = True, output: str = ""
    ) -> None:
        pass


def _text(message: Any) -> str:
    fields: dict[str, Any] = {descriptor.name: value for descriptor, value in message.ListFields()}
    failure, value = fields.get("failure"), fields.get("value")
    if failure is not None:
        text = f"failed with {failure.code}: {failure.message}"
    elif isinstance(value, protocol_pb2.Value):
        text = value.content.decode(errors="replace") or "done"
    else:
        text = "done"
    return text if len(text) <= RESULT_CHARACTERS_MAX else f"{text[:RESULT_CHARACTERS_MAX]}..."
