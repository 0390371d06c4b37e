"""Retries failed steps within their attempt, so that a failure does not cost a replay of the journal.

::

    app                     invoker                                   log
    StepReport(error) ────▶ the retry policy decides ───────────────▶ the failure is stored, with its due time
    the step runs again ◀── StepReport, once it is stored and due

The attempt is asked to suspend instead if the back-off is long, or if the invocation runs under limits, whose permits
each retry must acquire again. The invocation then backs off until the first retry is due, or until something else
arrives that the handler waits for. The next attempt learns from Open which steps are not due, and reports them as
waiting. The app suspends itself, because a reset could cut off a step that a notification has just started.

The attempt fails if the handler's policy is exhausted. It never ends while another step runs: then the failed step
waits, or is retried under the permits that the invocation holds, unless one of its limits is set to 0.
"""

from __future__ import annotations

import asyncio
import heapq
from typing import NamedTuple, Protocol

from msgspec.structs import replace

from holdfast_partition_processor.invoker.attempt import attempt_failure
from holdfast_partition_processor.invoker.attempt.attempt import OPEN, Attempt
from holdfast_partition_processor.invoker.attempt.attempt_failure import JITTER, Failed, FrameRefused
from holdfast_partition_processor.invoker.attempt.received import Received
from holdfast_partition_processor.invoker.failures.failure_policy import FailurePolicy
from holdfast_partition_processor.model.command import ParsedFrame, Retry
from holdfast_partition_processor.model.telemetry.counts import FailureClass
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER_BYTES, MessageType, encode_frame
from holdfast_proto.journal.stack_traces import shorten_trace
from holdfast_proto.sessions.session import PROTOCOL_VIOLATION

IN_PLACE_MS_MAX = 3_000
"""A back-off is long when its delay times the step's failures exceeds this. By default that is the third failure."""
REPLAY_INTERVAL_MS_PER_STEP = 10
"""A replay takes time for each failed step. If their retries are scattered, as by jitter, one replay for each would be
quadratic. So an attempt waits in place for this long for each such step, about 50 times the cost of its replay."""
LINGER_MS = 3_000
"""How long a handler that continues beside a failed step must be inactive before it is asked to suspend. Without this
delay, each of its waits would cost a replay."""
NAME_CHARACTERS_MAX = 1_000
SLEEP_MS_MAX = 5_000
"""Back-offs follow the partition's clock, which may jump, so it is read at least this often."""
STOPPED_POLL_MS = 1_000
"""Interval at which the rules are read again for a retry that a limit of 0 holds back."""
_STEP_REPORT, _RUN = int(MessageType.STEP_REPORT), int(MessageType.RUN)
_PROPOSAL, _SUSPENSION = int(MessageType.PROPOSE_RUN_COMPLETION), int(MessageType.SUSPENSION)


class RetryOwner(Protocol):
    """The operations of the invoker that retries need."""

    def send(self, attempt: Attempt, frames: bytes) -> None:
        """Send frames to the attempt's app."""

    def half_close(self, attempt: Attempt) -> None:
        """Ask the app to suspend the attempt as soon as it must wait."""

    def fail_in_step(self, attempt: Attempt, failed: Failed) -> None:
        """End the attempt because of a step's failure."""

    def continue_parked(self, attempt: Attempt) -> None:
        """Send a further request for an attempt in request-response mode; see `continuations`."""


class _BackOff(NamedTuple):
    due_ms: int
    step: int
    failures: int


class StepRetries:
    """The failed steps of one attempt."""

    def __init__(self, owner: RetryOwner, policy: FailurePolicy, attempt: Attempt) -> None:
        self._owner = owner
        self._policy = policy
        self._attempt = attempt
        self._defers_input = attempt.stream is not None and attempt.stream.defers_input
        self._due_ms: dict[int, int] = {}  # By failed step without a result, the end of its latest back-off.
        self._stored_at: dict[int, int] = {}  # By step to retry, the `stored_bytes` at which its failure is durable.
        self._unsubmitted: list[int] = []  # Steps whose `_stored_at` is not known yet.
        self._backing_off: list[_BackOff] = []  # A heap of the back-offs that are not over.
        self._due: list[_BackOff] = []  # Back-offs that are over.
        self._timer: asyncio.TimerHandle | None = None
        self._final: Failed | None = None  # The failure that ends the attempt as soon as no step runs.
        self._not_retried: set[int] = set()  # Steps whose failure ends the attempt.
        self._is_idle = False  # Whether no step runs.
        self._linger_until_ms = 0
        self._added_bytes = 0  # The bytes by which stored reports exceed the frames that the app sent.
        self._last_failed: Failed | None = None
        if (last := attempt.invocation.last_failure) is not None:
            self._last_failed = Failed(last.failure, related=(last.related_index, last.related_name, last.related_type))

    def read(self, received: Received) -> None:
        """Decide on the reports among the frames of a flush, and rewrite them for storage. Raises FrameRefused."""
        linger_until_ms = self._policy.now_ms() + LINGER_MS
        for position, frame in enumerate(received.stored):
            assert isinstance(frame, ParsedFrame)
            if frame.type == _STEP_REPORT:
                received.stored[position] = self._read_report(received, frame)
                continue
            self._linger_until_ms = linger_until_ms
            if frame.type == _RUN:
                self._is_idle = False
            elif frame.type == _PROPOSAL:
                self._due_ms.pop(frame.message.step, None)
            elif frame.type == _SUSPENSION:
                self._read_suspension(received, frame)
        if received.stored:
            self._set_timer()

    def _read_report(self, received: Received, frame: ParsedFrame) -> ParsedFrame:
        """Return the report as it is to be stored."""
        report: ep.StepReport = frame.message
        if report.resumed:
            received.is_progress = True  # The previous attempt was lost through no fault of the app.
            return frame
        self._is_idle = not report.others_run
        if not report.step:
            return frame
        if report.step in self._stored_at:
            raise FrameRefused(PROTOCOL_VIOLATION, f"step {report.step} failed again before it was retried")
        if report.due_ms and not report.error:  # Its back-off started in an earlier attempt.
            if self._last_failed is None:
                raise FrameRefused(PROTOCOL_VIOLATION, f"step {report.step} waits for a retry, but has not failed")
            self._linger_until_ms = self._policy.now_ms() + LINGER_MS
            self._back_off(report)
            return frame
        self._linger_until_ms = 0
        self._decide(report)
        cannot_wait = self._attempt.half_closed or self._defers_input
        report.suspends = bool(report.due_ms) and self._is_idle and (cannot_wait or self._must_suspend())
        body = report.SerializeToString()
        added = len(body) - len(frame.body)
        received.non_journal_bytes += added
        if added > 0:
            received.size += added
            self._added_bytes += added
        else:
            received.control_bytes -= added
        return ParsedFrame(frame.type, body, None, report)

    def _decide(self, report: ep.StepReport) -> None:
        """Apply the retry policy, and put the due time into the report. A failure that ends the attempt is stored by
        AttemptFailed, so its error is removed from the report."""
        attempt, policy = self._attempt, self._policy
        error = pb.ErrorMessage.FromString(report.error)
        failed = attempt_failure.from_error(error, over_http=False)
        invocation = replace(attempt.invocation, retry_count=report.failures - 1, unreached=0, failed_in_steps=0)
        command = policy.decide(attempt, failed, invocation, progressed=False)
        if not isinstance(command.then, Retry):
            self._final = self._final or replace(failed, then=command.then)
            self._not_retried.add(report.step)
            report.error, report.due_ms = b"", 0
            return
        policy.count_failure(FailureClass.HANDLER, attempt, invocation, command)
        self._last_failed = Failed(failed.failure, related=failed.related)
        error.stacktrace = shorten_trace(error.stacktrace, error.message)
        error.code, error.message = command.failure.code, command.failure.message
        error.related_command_name = error.related_command_name[:NAME_CHARACTERS_MAX]
        report.error, report.due_ms = error.SerializeToString(), command.then.at_ms
        self._back_off(report)

    def _back_off(self, report: ep.StepReport) -> None:
        heapq.heappush(self._backing_off, _BackOff(report.due_ms, report.step, report.failures))
        self._due_ms[report.step] = report.due_ms
        self._stored_at[report.step] = 0
        self._unsubmitted.append(report.step)

    def _read_suspension(self, received: Received, frame: ParsedFrame) -> None:
        """Replace a Suspension that lists failed steps with the AttemptFailed that the next `advance` submits."""
        steps = frame.message.completions
        if self._not_retried.isdisjoint(steps):
            due_times = [self._due_ms[step] for step in steps if step in self._due_ms]
            if not due_times:
                return
            assert self._last_failed is not None, "a step that backs off has failed"
            self._final = replace(self._last_failed, then=Retry(self._resume_ms(due_times)), suspension=frame.body)
        self._is_idle = True
        received.stored.pop()
        received.ended = False
        received.control_bytes += HEADER_BYTES + len(frame.body)

    def _resume_ms(self, due_times: list[int]) -> int:
        """Return when the next attempt starts. Under limits it can't wait for further retries in place, so it also
        covers those that follow within the jitter: steps that failed together must not cost one replay each."""
        first_ms = min(due_times)
        if not self._policy.is_limited(self._attempt.invocation):
            return first_ms
        latest_ms = first_ms + JITTER * max(0, first_ms - self._policy.now_ms())
        return max(due_ms for due_ms in due_times if due_ms <= latest_ms)

    def credit_for(self, stored_bytes: int) -> int:
        """Return the credit that the app gets for stored frames. It gets none for the bytes that were added here."""
        added = min(stored_bytes, self._added_bytes)
        self._added_bytes -= added
        return stored_bytes - added

    @property
    def final(self) -> Failed | None:
        """The failure that ends the attempt as soon as no step runs."""
        return self._final

    @property
    def waiting_steps(self) -> tuple[int, ...]:
        """The failed steps whose retry has not been released."""
        return tuple(sorted(self._not_retried.union(self._stored_at)))

    @property
    def next_due_ms(self) -> int | None:
        """When the next back-off or the lingering ends; None if no step backs off."""
        if not self._backing_off:
            return None
        due_ms = self._backing_off[0].due_ms
        return min(due_ms, self._linger_until_ms) if self._linger_until_ms else due_ms

    def _set_timer(self) -> None:
        self.close()
        if self.next_due_ms is not None:
            sleep_ms = min(self.next_due_ms - self._policy.now_ms(), SLEEP_MS_MAX)
            self._timer = asyncio.get_running_loop().call_later(max(0, sleep_ms) / 1000, self._on_timer)

    def _on_timer(self) -> None:
        now_ms = self._policy.now_ms()
        while self._backing_off and self._backing_off[0].due_ms <= now_ms:
            self._due.append(heapq.heappop(self._backing_off))
        if self._linger_until_ms <= now_ms:
            self._linger_until_ms = 0
        self._set_timer()
        self.advance()

    def advance(self) -> None:
        """Release the retries that are due and stored, or end the attempt. Call it whenever either may have changed."""
        attempt = self._attempt
        while self._unsubmitted:
            self._stored_at[self._unsubmitted.pop()] = attempt.submitted_bytes
        if attempt.phase is not OPEN or not (self._stored_at or self._final):
            return
        if (self._is_idle or attempt.is_parked) and self._final is not None:
            self._owner.fail_in_step(attempt, self._final)
        elif attempt.must_suspend or (self._is_idle and self._must_suspend()):
            self._owner.half_close(attempt)
        elif self._due and self._policy.is_stopped(attempt.invocation):
            while self._due:
                poll_ms = self._policy.now_ms() + STOPPED_POLL_MS
                heapq.heappush(self._backing_off, self._due.pop()._replace(due_ms=poll_ms))
            self._set_timer()
        elif not self._defers_input:
            self._release_due()
        elif self._due and attempt.is_parked:  # Only a new request can carry the retry.
            self._owner.continue_parked(attempt)

    def _must_suspend(self) -> bool:
        """Return whether an attempt in which no step runs should end instead of waiting for its retries."""
        if self._linger_until_ms and not self._due:
            return False
        if self._policy.is_limited(self._attempt.invocation):
            return True
        if self._due:
            return False
        due_ms, _, failures = self._backing_off[0]
        wait_ms = max(due_ms - self._policy.now_ms(), 1)
        if self._attempt.invocation.failed_steps and wait_ms < REPLAY_INTERVAL_MS_PER_STEP * len(self._backing_off):
            return False  # This attempt is itself a replay for a retry.
        return wait_ms * failures > IN_PLACE_MS_MAX

    def _release_due(self) -> None:
        """Let the app run the steps again whose back-off is over and whose failure is stored."""
        ready = [each.step for each in self._due if self._stored_at[each.step] <= self._attempt.stored_bytes]
        if not ready:
            return
        self._is_idle = False
        for step in ready:
            del self._stored_at[step]
        self._due = [each for each in self._due if each.step in self._stored_at]
        reports = (ep.StepReport(step=step).SerializeToString() for step in ready)
        self._owner.send(self._attempt, b"".join(encode_frame(MessageType.STEP_REPORT, report) for report in reports))

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


class OpenRetries(dict[Attempt, StepRetries]):
    """The failed steps of one invoker's open attempts. An attempt has an entry once it has sent a StepReport."""

    def advance(self, attempt: Attempt) -> None:
        if (retries := self.get(attempt)) is not None:
            retries.advance()

    def close(self, attempt: Attempt) -> None:
        if (retries := self.pop(attempt, None)) is not None:
            retries.close()
