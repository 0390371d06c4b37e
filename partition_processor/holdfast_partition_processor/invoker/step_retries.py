"""Retries failed steps within their attempt, so that a failure does not cost a replay of the journal.

::

    app                     invoker                                   log
    StepReport(error) ────▶ the retry policy decides ───────────────▶ the failure is stored
    the step runs again ◀── StepReport, once it is stored and due

The attempt ends instead if the policy is exhausted, if the back-off is long, or if the invocation is paused or runs
under limits, whose permits each retry must acquire again. It never ends while another step runs: then the failed step
waits, or is retried under the permits that the invocation holds, unless one of its limits is set to 0.
"""

from __future__ import annotations

import asyncio
import heapq
from typing import Protocol

from msgspec.structs import replace

from holdfast_partition_processor.invoker import attempt_failure
from holdfast_partition_processor.invoker.attempt import OPEN, Attempt, Received
from holdfast_partition_processor.invoker.attempt_failure import Failed, FrameRefused
from holdfast_partition_processor.invoker.failure_policy import FailurePolicy
from holdfast_partition_processor.model.command import ParsedFrame, Retry
from holdfast_partition_processor.model.counts import FailureClass
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import MessageType, encode_frame
from holdfast_proto.session import PROTOCOL_VIOLATION

IN_PLACE_MS_MAX = 3_000
"""A back-off is long when its delay times the step's failures exceeds this. By default that is the third failure."""
NAME_CHARACTERS_MAX = 1_000
SLEEP_MS_MAX = 5_000
"""Back-offs follow the partition's clock, which may jump, so it is read at least this often."""
STOPPED_POLL_MS = 1_000
"""A retry that a limit of 0 holds back reads the rules again this often."""


class RetryHost(Protocol):
    """The operations of the invoker that retries need."""

    def send(self, attempt: Attempt, frames: bytes) -> None: ...
    def fail_in_step(self, attempt: Attempt, failed: Failed) -> None: ...

    def withdraw(self, attempt: Attempt) -> None:
        """End the attempt without another failure; the invocation is paused, or starts again under its limits."""


class StepRetries:
    """The failed steps of one attempt."""

    def __init__(self, host: RetryHost, policy: FailurePolicy, attempt: Attempt) -> None:
        self._host = host
        self._policy = policy
        self._attempt = attempt
        self._stored_at: dict[int, int] = {}  # by step to retry, the `stored_bytes` at which its failure is durable
        self._unsubmitted: list[int] = []  # steps whose `_stored_at` is not known yet
        self._backing_off: list[tuple[int, int]] = []  # heap of due time and step
        self._timer: asyncio.TimerHandle | None = None
        self._due: list[int] = []  # steps whose back-off is over
        self._final: Failed | None = None  # ends the attempt as soon as no step runs
        self._not_retried: set[int] = set()  # steps whose failure ends the attempt
        self._is_idle = False  # no step runs

    def read(self, received: Received) -> None:
        """Decide on the reports among the frames of a flush, and rewrite them for storage. Raises FrameRefused."""
        for position, frame in enumerate(received.stored):
            if frame.type != MessageType.STEP_REPORT:
                if frame.type == MessageType.RUN:
                    self._is_idle = False
                continue
            assert isinstance(frame, ParsedFrame)
            report: ep.StepReport = frame.message
            if report.resumed:
                self._attempt.progressed = True  # The previous attempt was lost through no fault of the app.
                continue
            self._is_idle = not report.others_run
            if report.step in self._stored_at:
                raise FrameRefused(PROTOCOL_VIOLATION, f"step {report.step} failed again before it was retried")
            if report.step:
                report.error = self._decide(report)
                body = report.SerializeToString()
                received.stored[position] = ParsedFrame(frame.type, body, None, report)
                received.control_bytes += len(frame.body) - len(body)
                self._attempt.beside_bytes -= len(frame.body) - len(body)

    def _decide(self, report: ep.StepReport) -> bytes:
        """Schedule what follows a failure. Return the error to store, which is empty if it ends the attempt."""
        attempt, policy = self._attempt, self._policy
        error = pb.ErrorMessage.FromString(report.error)
        failed = attempt_failure.of_error(error, over_http=False)
        invocation = replace(attempt.invocation, retry_count=report.failures - 1, unreached=0, failed_in_steps=0)
        command = policy.decide(attempt, failed, invocation, progressed=False)
        delay_ms = command.then.at_ms - policy.now_ms() if isinstance(command.then, Retry) else None
        if delay_ms is None or (not (report.others_run or self._stored_at) and self._must_end(report, delay_ms)):
            self._final = self._final or replace(failed, then=command.then)
            self._not_retried.add(report.step)
            return b""
        policy.count_failure(FailureClass.HANDLER, invocation, command)
        heapq.heappush(self._backing_off, (policy.now_ms() + delay_ms, report.step))
        self._set_timer()
        self._stored_at[report.step] = 0
        self._unsubmitted.append(report.step)
        error.message = error.message[: attempt_failure.MESSAGE_CHARACTERS_MAX]
        error.stacktrace = error.stacktrace[-attempt_failure.STACKTRACE_CHARACTERS_MAX :]
        error.related_command_name = error.related_command_name[:NAME_CHARACTERS_MAX]
        return min(error.SerializeToString(), report.error, key=len)  # The stored frame must not outgrow its credit.

    def _must_end(self, report: ep.StepReport, delay_ms: int) -> bool:
        attempt = self._attempt
        is_long = max(delay_ms, 1) * report.failures > IN_PLACE_MS_MAX
        return is_long or attempt.half_closed or attempt.must_leave or self._policy.is_limited(attempt.invocation)

    @property
    def waiting_steps(self) -> tuple[int, ...]:
        """The failed steps that have not been told to run again."""
        return tuple(sorted(self._not_retried.union(self._stored_at)))

    @property
    def next_due_ms(self) -> int | None:
        return self._backing_off[0][0] if self._backing_off else None

    def _set_timer(self) -> None:
        self.close()
        if self.next_due_ms is not None:
            sleep_ms = min(self.next_due_ms - self._policy.now_ms(), SLEEP_MS_MAX)
            self._timer = asyncio.get_running_loop().call_later(max(0, sleep_ms) / 1000, self._wake)

    def _wake(self) -> None:
        now_ms = self._policy.now_ms()
        while self._backing_off and self._backing_off[0][0] <= now_ms:
            self._due.append(heapq.heappop(self._backing_off)[1])
        self._set_timer()
        self.advance()

    def advance(self) -> None:
        """Release the retries that are due and stored, or end the attempt. Call it whenever either may have changed."""
        attempt, host = self._attempt, self._host
        while self._unsubmitted:
            self._stored_at[self._unsubmitted.pop()] = attempt.submitted_bytes
        if attempt.phase is not OPEN or not (self._stored_at or self._final):
            return
        if self._is_idle and self._final is not None:
            host.fail_in_step(attempt, self._final)
        elif attempt.must_leave:
            if self._is_idle:
                host.withdraw(attempt)
        elif self._due and self._is_idle and self._policy.is_limited(attempt.invocation):
            if not self._backing_off:  # The next attempt runs all failed steps at once.
                host.withdraw(attempt)
        elif self._due and self._policy.is_stopped(attempt.invocation):
            while self._due:
                heapq.heappush(self._backing_off, (self._policy.now_ms() + STOPPED_POLL_MS, self._due.pop()))
            self._set_timer()
        elif ready := [step for step in self._due if self._stored_at[step] <= attempt.stored_bytes]:
            self._is_idle = False
            for step in ready:
                del self._stored_at[step]
            self._due = [step for step in self._due if step in self._stored_at]
            reports = (ep.StepReport(step=step).SerializeToString() for step in ready)
            host.send(attempt, b"".join(encode_frame(MessageType.STEP_REPORT, report) for report in reports))

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
