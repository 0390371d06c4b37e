"""Turns the frames and the failures of attempts into commands, and submits them.

The frames of one flush become one Effects command, and any failure becomes one AttemptFailed. An attempt's last
command takes it to the phase ENDING.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from weakref import WeakValueDictionary

from msgspec.structs import replace

from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.invoker.attempt import attempt_failure
from holdfast_partition_processor.invoker.attempt.attempt import ENDING, OPEN, RETURNING, WAITING, Attempt
from holdfast_partition_processor.invoker.attempt.attempt_failure import Failed
from holdfast_partition_processor.invoker.attempt.attempt_opening import is_in_ramp
from holdfast_partition_processor.invoker.attempt.attempt_stream import AttemptStream
from holdfast_partition_processor.invoker.attempt.attempt_trace import AttemptTrace, export_stopped
from holdfast_partition_processor.invoker.attempt.held_runs import HeldRuns
from holdfast_partition_processor.invoker.attempt.host import InvokerHost
from holdfast_partition_processor.invoker.attempt.options import InvokerOptions
from holdfast_partition_processor.invoker.attempt.received import Received
from holdfast_partition_processor.invoker.failures import refusals
from holdfast_partition_processor.invoker.failures.failure_policy import FailurePolicy
from holdfast_partition_processor.invoker.failures.step_retries import OpenRetries
from holdfast_partition_processor.invoker.queue.absence import Absence
from holdfast_partition_processor.invoker.submissions import Submissions, in_sequence
from holdfast_partition_processor.invoker.takeover.thread_watch import DetachedStops
from holdfast_partition_processor.model.action import InvocationStopped
from holdfast_partition_processor.model.cluster.release import UpgradeIncomplete
from holdfast_partition_processor.model.command import AttemptFailed, Effects, Failure, FromInvoker, StoredFrame
from holdfast_partition_processor.model.telemetry.counts import FailureClass
from holdfast_partition_processor.model.telemetry.trace import Spans
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.sessions.session import Session

logger = logging.getLogger(__name__)

_END, _RUN = int(MessageType.END), int(MessageType.RUN)


class Recorder:
    """Records in the log what the attempts of one invoker do. ``spans`` is None if this node does not trace."""

    def __init__(
        self,
        *,
        host: InvokerHost,
        catalog: Callable[[], Catalog],
        options: InvokerOptions,
        spans: Spans | None,
        submissions: Submissions,
        policy: FailurePolicy,
        retries: OpenRetries,
        absence: Absence,
        stops: DetachedStops,
    ) -> None:
        self._host = host
        self._catalog = catalog
        self._options = options
        self._spans = spans
        self._submissions = submissions
        self._policy = policy
        self._retries = retries
        self._absence = absence
        self._stops = stops
        self._held_runs = HeldRuns(options.run_hold_seconds, self.release_run)
        self._ending: WeakValueDictionary[bytes, AttemptTrace] = WeakValueDictionary()
        """The traces of attempts whose last command is not applied yet."""
        self._unstored: set[AttemptStream] = set()
        """The streams that stay open until the failure of their step is applied."""

    def close(self, code: int, reason: str) -> None:
        self._held_runs.close()
        while self._unstored:
            self._unstored.pop().wire.reset(code, reason)

    # ------------------------------------------------------------ frames

    def store(self, attempt: Attempt, received: Received) -> None:
        """Propose the frames of one flush as one command."""
        invocation, frames = attempt.invocation, tuple(received.stored)
        is_retry = invocation.attempt > 1 or attempt in self._retries
        if is_retry and received.commands > received.outputs and not received.has_step_report:
            self._policy.judge_progress(attempt)
        held, size = attempt.held, received.size
        if held is not None:
            frames, size = (*held.stored, *frames), held.size + size
        elif frames and frames[-1].type == _RUN and self._held_runs.hold(attempt, received):
            return
        if received.logged:
            frames = (*received.logged, *frames)
        if attempt.selection is not None:
            attempt.selection.observe(frames, received.ended and received.hand_back is None)
        command = attempt.effects(frames, size, received)
        last = received.ended and received.error is None and received.reset is None and received.hand_back is None
        if attempt.trace is not None:
            attempt.trace.record_commands(frames)
        if last:
            self._policy.count_end(attempt, received.terminal_code, frames[-1].type == _END, attempt in self._retries)
            self._submit_last(attempt, command)
        else:
            self._submissions.put(command, attempt)
            # The frames that fill the journal are stored too, or a step among them would run again after a resume.
            if attempt.journal_bytes > self._options.journal_bytes_max and attempt.phase is OPEN:
                self.fail_too_long(attempt, attempt.journal_bytes)

    def release_run(self, attempt: Attempt) -> None:
        """Propose the commands that `HeldRuns` has held back for the attempt."""
        if attempt.phase is OPEN:
            self.store(attempt, Received())

    def withdraw_starts(self, attempt: Attempt, steps: list[int]) -> None:
        """Record that steps which run at most once have not begun, because their app never got the permission."""
        frames = [StoredFrame(MessageType.STEP_START, ep.StepStart(step=step).SerializeToString()) for step in steps]
        if frames:
            self.store(attempt, Received.outside_journal(frames))

    # ------------------------------------------------------------ failures

    def fail(
        self,
        attempt: Attempt,
        reason: FailureClass,
        failed: Failed,
        lost: Session | None = None,
        *,
        is_kept: bool = False,
    ) -> None:
        """End the attempt without a result, and submit its AttemptFailed.

        If the failure ``is_kept`` by the app, the stream ends only when it is applied, since the app then forgets it.
        """
        assert attempt.phase in (WAITING, OPEN), "an attempt fails once"
        if attempt.held is not None:
            self.release_run(attempt)
            if attempt.phase is not OPEN:
                return  # Storing the command has ended the attempt.
        command = self._command_for(attempt, reason, failed)
        if logger.isEnabledFor(logging.DEBUG):
            _log_failure(attempt, command)
        if not failed.suspension:
            self._policy.count_failure(reason, attempt, attempt.invocation, command, lost)
        applied: Callable[[], None] | None = None
        if (stream := attempt.detach_stream()) is not None and is_kept:
            self._unstored.add(stream)
            applied = partial(self._end_kept, stream, command.failure)
        elif stream is not None:
            end = stream.end_after_error if reason is FailureClass.HANDLER else stream.wire.reset
            end(command.failure.code, command.failure.message)
        if self._spans is not None and attempt.trace is None:  # It may have failed before it was opened.
            journal = self._host.read_journal(attempt.invocation.id, 1)
            if journal is not None:
                attempt.trace_unsent(self._spans, journal)
        if (command.steps_may_run or reason is FailureClass.SILENCE) and attempt.resolved is not None:
            stop = partial(self._stops.stop_if_over, attempt.resolved.deployment, attempt.invocation)
            applied = in_sequence(applied, stop)
        self._submit_last(attempt, command, applied)

    def fail_in_step(self, attempt: Attempt, failed: Failed) -> None:
        """Fail an attempt because of a step's report, which an app keeps while its session's stream is open."""
        self.fail(attempt, FailureClass.HANDLER, failed, is_kept=attempt.session is not None and not failed.suspension)

    def _end_kept(self, stream: AttemptStream, failure: Failure) -> None:
        if stream in self._unstored:
            self._unstored.remove(stream)
            stream.end_after_error(failure.code, failure.message)

    def _command_for(self, attempt: Attempt, reason: FailureClass, failed: Failed) -> AttemptFailed:
        """Return the retry policy's decision, with what the next attempt has to know about this one."""
        command = self._policy.decide(attempt, failed, attempt.invocation, attempt.progressed)
        may_have_begun = failed.may_hide_crash and attempt.phase is OPEN and not attempt.invocation.has_reached_app
        is_in_doubt = attempt.follows_loss and not (failed.reached and attempt.progressed)
        if failed.detached or may_have_begun or is_in_doubt:
            self._stops.forget(command.id)
            command = replace(command, steps_may_run=True)
        is_unreached = reason is FailureClass.CONNECTION and not (failed.reached or failed.declined or failed.delay_ms)
        if is_unreached and self._absence.is_absent(attempt.invocation, follows_loss=command.steps_may_run):
            command = replace(command, awaits_app=True, is_in_ramp=is_in_ramp(attempt.invocation, self._catalog()))
        if attempt.refunds_start:
            command = replace(command, refunds_start=True)
        if attempt.interruptions is not None:
            command = replace(command, interruptions=attempt.interruptions)
        if (retries := self._retries.get(attempt)) is not None:
            command = replace(command, waiting_steps=retries.waiting_steps)
        return command

    def fail_too_long(self, attempt: Attempt, journal_bytes: int) -> None:
        failed = attempt_failure.from_long_journal(journal_bytes, self._options.journal_bytes_max)
        self.fail(attempt, FailureClass.PROTOCOL, failed)

    def fail_refused(self, attempt: Attempt, failed: Failed, dropped: Sequence[int]) -> None:
        """Fail an attempt whose latest frames, of the types ``dropped``, can't be stored; see `refusals`."""
        if refusals.may_lose_result(attempt, dropped, self._host):
            failed = refusals.without_retry(failed, attempt.invocation.id)
        self.fail(attempt, FailureClass.PROTOCOL, failed)

    def on_refused(self, attempt: Attempt, command: FromInvoker, error: UpgradeIncomplete) -> None:
        """Fail an attempt whose frames can't be stored until the upgrade is finished."""
        if attempt.phase in (ENDING, RETURNING):
            attempt.reopen()
        if attempt.phase is OPEN:
            dropped = [frame.type for frame in command.frames] if type(command) is Effects else []
            detached = attempt.session is not None  # A reset with this code detaches the steps, as for a lost leader.
            self.fail_refused(attempt, Failed(Failure(503, str(error)), detached=detached), dropped)

    # ------------------------------------------------------------ the end

    def _submit_last(
        self, attempt: Attempt, command: Effects | AttemptFailed, applied: Callable[[], None] | None = None
    ) -> None:
        """Submit the command that ends the attempt. `Roster.finish` follows when the log has accepted it."""
        attempt.end(type(command) is Effects and command.frames[-1].type == _END)
        if self._retries:
            self._retries.close(attempt)
        if attempt.trace is not None:
            attempt.trace.end(command, attempt.resolved)
            self._ending[command.id] = attempt.trace
        self._submissions.put(command, attempt, True, applied)

    def trace_stop(self, action: InvocationStopped, attempt: Attempt | None) -> None:
        """Export the spans of a killed or cancelled invocation, whose ``attempt`` is not aborted yet."""
        if self._spans is None:
            return
        trace = self._ending.get(action.invocation.id) if attempt is None else attempt.trace
        if trace is None:
            export_stopped(self._spans, action)
        else:
            trace.stop(action.failure, None if attempt is None else attempt.resolved)


def _log_failure(attempt: Attempt, command: AttemptFailed) -> None:
    fields = {"invocation": encode_invocation_id(command.id)}
    if attempt.trace is not None:
        fields["trace"] = attempt.trace.context.trace_id.hex()
    message = command.failure.message
    logger.debug("attempt %d of %s failed: %s", command.attempt, fields["invocation"], message, extra=fields)
