"""The durable steps that one attempt has under way: starting or adopting them, proposing results, retrying."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Any, Protocol

from holdfast._handler import commands
from holdfast._handler.detached_steps import is_same_step
from holdfast._handler.emitter import move_items
from holdfast._handler.failure import advised, is_mistake
from holdfast._handler.invocation import Emitting, Invocation
from holdfast._handler.steps import PROPOSAL_OVERHEAD_BYTES, Step, StepExecutor
from holdfast._values import wire
from holdfast.errors import RetryableError, TerminalError, UsageError
from holdfast.retry_policy import RetryPolicy, to_ms
from holdfast.serde import type_name
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import HEADER_BYTES, REQUESTED_ACK, MessageType, encode_frame


class StepsOwner(Emitting, Protocol):
    """The attempt."""

    def propose(self, frame: bytes) -> None: ...

    def run_again(self, step: Step) -> None:
        """What it emitted before does not hold."""
        ...

    def tell_limit(self, step: Step, wanted: bool) -> None:
        """That it is to run under a limit of the whole cluster, or leaves that. Raises RetryableError."""
        ...

    def report_thread(self, step: Step) -> None:
        """Tell the node that the step is over but its thread still runs, so that the thread keeps its permits."""
        ...

    def fail(self, error: BaseException, step: Step | None = None, retry_ms: int | None = None) -> None: ...

    def describe_failure(self, error: BaseException, step: Step | None, retry_ms: int | None) -> pb.ErrorMessage:
        """Log a failure, and return its message for the node."""
        ...

    def send_report(self, report: ep.StepReport) -> None: ...

    def step_stopped(self) -> None:
        """A step has stopped running without a result, so the attempt may be able to suspend."""
        ...

    def supersede(self, session: object) -> None:
        """End the attempt and detach its steps, as another attempt has arrived over ``session``."""
        ...

    @property
    def node_retries_steps(self) -> bool:
        """Whether the node accepts StepReport frames."""
        ...

    @property
    def hides_values(self) -> bool:
        """Whether a codec keeps them from those who read the words of errors."""
        ...


ASKED_MAX = 100
"""Steps of one attempt that have room under limits of the whole cluster, or wait for it there."""


class AttemptSteps:
    """See the module. A cancelled step never calls back, so nothing happens here once the attempt is over."""

    __slots__ = (
        "_adopted", "_asked", "_detached", "_executing", "_executor", "_held", "_invocation", "_owner", "_proposed",
        "_resting", "_results", "_unasked", "_value_bytes_max",
    )  # fmt: skip

    def __init__(
        self,
        owner: StepsOwner,
        executor: StepExecutor,
        invocation: Invocation,
        frame_bytes_max: int,
        results: dict[int, Any] | None = None,
    ) -> None:
        """``results`` takes the decoded results by completion id, if the node only acknowledges them."""
        self._results = results
        self._owner = owner
        self._executor = executor
        self._invocation = invocation
        self._detached = executor.detached
        self._detached.owners[invocation.id] = owner.supersede
        self._value_bytes_max = min(frame_bytes_max - PROPOSAL_OVERHEAD_BYTES, executor.result_bytes_max)
        self._executing: set[Step] = set()
        self._held: list[Step] = []  # until others have ended
        self._asked: dict[int, Step | None] = {}  # by completion id; None: it has room under its limit
        self._unasked: deque[Step] | None = None  # for that there are too many of those
        self._proposed: deque[Step] = deque()  # whose results were sent, and may not be recorded yet
        self._resting: dict[int, Step] = {}  # failed steps that wait for the node's permission to run again
        self._adopted: list[Step] = []

    def __bool__(self) -> bool:
        """Whether a step runs, or waits to run again."""
        return bool(self._executing)

    @property
    def is_idle(self) -> bool:
        """Whether no step runs. Failed steps may be waiting for their retries."""
        return len(self._executing) == len(self._resting)

    @property
    def awaiting_retry(self) -> list[int]:
        """The completion ids of the failed steps whose results the handler still needs."""
        return [number for number, step in self._resting.items() if not step.is_settled]

    def continue_back_offs(self, issued: list[Step], recorded: Sequence[ep.StepReport]) -> list[Step]:
        """Let the steps wait whose back-off from an earlier attempt is not over. Return the other issued steps."""
        reports = {report.step: report for report in recorded if report.due_ms}
        issued = [step for step in issued if not step.is_settled]
        others = [step for step in issued if step.completion_id not in reports]
        others_run = bool(others or self._executing)
        for step in issued:
            if (report := reports.get(step.completion_id)) is not None:
                step.rests, step.started_ms = True, self._executor.now_ms()
                self._executing.add(step)
                self._resting[step.completion_id] = step
                report.others_run = others_run
                self._owner.send_report(report)
        return others

    def adopt(self, detached: list[Step], issued: list[Step]) -> list[Step]:
        """Let detached steps stand in for the same steps among ``issued``, and cancel the other detached steps.

        Return the issued steps that still have to be started."""
        unmatched = {step.completion_id: step for step in issued}
        same = [old for old in detached if (new := unmatched.get(old.completion_id)) and is_same_step(old, new)]
        self._adopted = move_items(same, self._owner)
        for step in set(detached).difference(self._adopted):
            self._executor.cancel(step)
        for step in self._adopted:
            new = unmatched.pop(step.completion_id)
            step.future, step.command_index, step.on_end = new.future, new.command_index, self._done
            self._invocation.share_log(step.invocation)
            self._executing.add(step)
        return list(unmatched.values())

    def resume_adopted(self) -> None:
        """Report the adopted steps, and deliver the outcomes that they have by now. Their commands must be sent."""
        if self._adopted and self._owner.node_retries_steps:
            self._owner.send_report(ep.StepReport(resumed=True))
        for step in self._adopted:
            if step not in self._executing:
                return  # The failure of another step has ended the attempt.
            if step.proposal:  # Its decoded value is gone, so the node has to send it back.
                step.proposal = encode_frame(MessageType.PROPOSE_RUN_COMPLETION, step.proposal[HEADER_BYTES:])
                self._propose(step)
            elif step.outcome is not None:
                outcome, step.outcome = step.outcome, None
                self._done(step, *outcome)
            elif step.limit is not None and step.limit.name:
                self._asked[step.completion_id] = None
                self._owner.tell_limit(step, wanted=True)  # The node has kept the permit, or counts the step again.

    def start(self, steps: list[Step]) -> None:
        self.release_recorded()
        steps = [step for step in steps if not (step.after and self._must_wait(step))]
        self._executing.update(steps)
        for step in steps:
            if step.cancelled:
                continue  # by a step before it that failed at once
            if step.again:
                self._owner.run_again(step)
            self._start(step)

    def _start(self, step: Step) -> None:
        if step.limit is None or not step.limit.name:
            self._execute(step)
        elif len(self._asked) < ASKED_MAX:
            self._asked[step.completion_id] = step
            self._owner.tell_limit(step, wanted=True)
        elif self._unasked is None:
            self._unasked = deque([step])
        else:
            self._unasked.append(step)

    def admitted(self, number: int) -> None:
        """The node says that this one has room."""
        step = self._asked.get(number)
        if step is not None:
            self._asked[number] = None
            if not step.cancelled:
                self._execute(step)

    def _execute(self, step: Step) -> None:
        step.on_end = self._done
        self._executor.start(step, _deliver)

    def _leaves(self, step: Step) -> None:
        """It has ended, or rests: one that was not asked for has its turn."""
        if step.completion_id in self._asked:
            del self._asked[step.completion_id]
            while self._unasked:
                other = self._unasked.popleft()
                if not other.cancelled:
                    self._start(other)
                    break

    def _gives_back(self, step: Step) -> None:
        """It does not run now: others may, under its limit."""
        if step.completion_id in self._asked:
            self._owner.tell_limit(step, wanted=False)
            self._leaves(step)

    def _must_wait(self, step: Step) -> bool:
        """For others that run. They are not tried again: only their end is of interest."""
        others = [each for each in self._executing if each.completion_id in step.after]
        for other in others:
            other.is_last_try = True
            if other.rests:
                self._executor.cancel(other)
                self._executing.discard(other)
                self._resting.pop(other.completion_id, None)
                self._gives_back(other)
        if all(other.rests for other in others):
            return False
        self._held.append(step)
        return True

    def _ended(self, step: Step) -> None:
        self._executing.discard(step)
        if self._asked:
            self._leaves(step)
        if self._held:
            held, self._held = self._held, []
            self.start(held)

    def with_running_threads(self) -> list[Step]:
        """Return the steps whose threads would outlive the attempt if it ended now, and were not reported yet."""
        running = [step for step in self._executing if step.job and step.thread_runs and not step.job.unwanted]
        return sorted(running, key=lambda step: step.completion_id)

    def close(self, detach: bool) -> None:
        """End with the attempt. Cancel all steps or, with ``detach``, only those that have not begun."""
        if self._detached.owners.get(self._invocation.id) == self._owner.supersede:
            del self._detached.owners[self._invocation.id]
        for step in self._adopted:
            step.invocation.attempt_under_way = None
        kept = [step for step in self._proposed if not step.is_settled] if detach else []
        for step in self._executing:
            if detach and step.has_begun and not step.rests:
                kept.append(step)
            else:
                self._executor.cancel(step)
        if kept:
            self._detached.keep(self._invocation, kept)
        self._unasked = None
        for steps in (self._executing, self._held, self._asked, self._proposed, self._resting):
            steps.clear()

    @property
    def proposed(self) -> list[int]:
        """The completion ids of the results that were sent, and may not be recorded yet."""
        return [step.completion_id for step in self._proposed]

    def release_recorded(self) -> None:
        """Forget the results that the handler has received. They are recorded in the order of their proposals."""
        proposed = self._proposed
        while proposed and proposed[0].is_settled:
            _forget_items(proposed.popleft())

    def _done(self, step: Step, value: Any, error: BaseException | None) -> None:
        """A serde or an exception of the user's may fail where nobody expects it; then the step has failed with that.
        Or else nobody would ever hear of it again."""
        if step.job is not None and step.thread_runs:  # It has timed out.
            self._owner.report_thread(step)
        try:
            if error is None:
                self._succeeded(step, value)
            else:
                self._failed(step, advised(error))
        except Exception as problem:  # noqa: BLE001 - it is reported
            self._failed(step, advised(problem))

    def _succeeded(self, step: Step, value: Any) -> None:
        """Propose the result's bytes. The handler gets the value that a replay would decode from them."""
        try:
            content = step.serde.serialize(value)
        except (ValueError, TypeError) as error:
            self._propose_failure(step, wire.unserialisable(f"result of step {step.name!r}", error))
            return
        if len(content) > self._value_bytes_max:
            words = (
                f"result of step {step.name!r} has {len(content):,} bytes, the limit is {self._value_bytes_max:,} "
                "(step_result_bytes_max of the endpoint): store it elsewhere, and return where"
            )
            self._propose_failure(step, TerminalError(words, code=413))
            return
        decoded, problem = wire.read_back(step.serde, content)
        if problem:
            kind = type(value).__name__
            shown = kind if self._owner.hides_values else f"{repr(value)[: wire.SHOWN_CHARACTERS_MAX]} ({kind})"
            raise UsageError(
                f"step {step.name!r} returned {shown}, but declares {type_name(step.serde)}: {problem}. Nothing is "
                "recorded: mend the function or its type hint, then it runs again"
            )
        flags = 0
        if self._results is not None:
            self._results[step.completion_id], flags = decoded, REQUESTED_ACK
        step.proposal = commands.proposal_frame(step.completion_id, content, flags)
        self._propose(step)

    def _failed(self, step: Step, error: BaseException) -> None:
        if (is_mistake(error) or (isinstance(error, RetryableError) and error.pause)) and not step.is_last_try:
            self._owner.fail(error, step)
            return
        failure = wire.terminal_cause(error)
        if failure is None:
            failure = self._exhausted(step, error)
        if failure is None:
            self._try_again(step, error)
        else:
            self._propose_failure(step, failure)

    def _propose_failure(self, step: Step, failure: TerminalError) -> None:
        proposal = pb.ProposeRunCompletionMessage(
            result_completion_id=step.completion_id, failure=wire.to_failure(failure)
        )
        step.proposal = encode_frame(MessageType.PROPOSE_RUN_COMPLETION, proposal.SerializeToString())
        self._propose(step)

    def _propose(self, step: Step) -> None:
        self._proposed.append(step)
        self._ended(step)
        self._owner.propose(step.proposal)
        if self._resting:
            self._report_if_idle()

    def _exhausted(self, step: Step, error: BaseException) -> TerminalError | None:
        """What the step fails with, when its policy allows no more executions, or nobody waits for its result."""
        step.failures += 1
        if not step.is_last_try and _may_retry(step, error, self._elapsed_ms(step)):
            return None
        words = wire.format_error(error)
        return TerminalError(f"step {step.name!r} failed {step.failures} times, the last time with {words}")

    def _try_again(self, step: Step, error: BaseException) -> None:
        """Report the failure. The node records it, and either calls `retry` when that is due or ends the attempt."""
        if not self._owner.node_retries_steps:
            self._try_again_unrecorded(step, error)
            return
        if step.is_settled:  # A replay would not start it again either.
            self._gives_back(step)
            self._ended(step)
            self._report_if_idle()
            self._owner.step_stopped()
            return
        step.rests = True
        self._resting[step.completion_id] = step
        self._gives_back(step)
        message = self._owner.describe_failure(error, step, self._own_delay_ms(step))
        report = ep.StepReport(
            step=step.completion_id,
            failures=step.failures,
            elapsed_ms=self._elapsed_ms(step),
            error=message.SerializeToString(),
            others_run=len(self._executing) > len(self._resting),
        )
        self._owner.send_report(report)
        self._owner.step_stopped()

    def retry(self, number: int) -> None:
        """Run a failed step again, as the node allows it."""
        step = self._resting.pop(number, None)
        if step is None:
            self._report_if_idle()
            return
        if step.is_settled:
            self._ended(step)
            self._report_if_idle()
            return
        self._restart(step)
        self._start(step)

    def _report_if_idle(self) -> None:
        """Let the node know that only failed steps are left, so that ending the attempt would disturb nothing."""
        if len(self._resting) < len(self._executing):
            return
        for step in [step for step in self._resting.values() if step.is_settled]:
            del self._resting[step.completion_id]
            self._ended(step)
        if self._resting and len(self._resting) == len(self._executing):
            self._owner.send_report(ep.StepReport())

    def _restart(self, step: Step) -> None:
        step.rests = step.has_begun = False
        _forget_items(step)
        self._owner.run_again(step)

    def _try_again_unrecorded(self, step: Step, error: BaseException) -> None:
        """Retry for a node that records only failed attempts.

        The attempt ends, unless other steps run: they must not be repeated, so the step is retried here."""
        if len(self._executing) == 1:
            self._owner.fail(error, step, self._own_delay_ms(step))
            return
        delay_ms = self._own_delay_ms(step)
        if delay_ms is None:
            delay_ms = RetryPolicy().delay_ms(step.failures)
        if isinstance(error, RetryableError) and error.after_ms is not None:
            delay_ms = error.after_ms
        self._owner.describe_failure(error, step, delay_ms)
        self._restart(step)
        step.rests = True
        self._gives_back(step)
        step.task = self._executor.call_later(delay_ms, partial(self._start, step))

    def _own_delay_ms(self, step: Step) -> int | None:
        """Return the back-off by the step's own policy, if it has one. It ends no later than ``max_duration``."""
        if step.retry is None:
            return None
        delay_ms = step.retry.delay_ms(step.failures)
        if step.retry.max_duration is None:
            return delay_ms
        return max(0, min(delay_ms, to_ms(step.retry.max_duration) - self._elapsed_ms(step)))

    def _elapsed_ms(self, step: Step) -> int:
        return max(0, step.elapsed_ms + self._executor.now_ms() - step.started_ms)


def restore_failures(steps: list[Step], recorded: Sequence[ep.StepReport]) -> None:
    """Replace the invocation's failure count, which steps start with, by the counts that were recorded for each step.

    The entry for step 0 has the number of crashes, which count for every other step that is run again."""
    by_step = {report.step: report for report in recorded}
    crashes = by_step[0].failures if 0 in by_step else 0
    for step in steps:
        report = by_step.get(step.completion_id)
        if report is not None:
            step.failures, step.elapsed_ms = report.failures, report.elapsed_ms
        elif step.again:
            step.failures, step.elapsed_ms = crashes, step.elapsed_ms if crashes else 0


def _may_retry(step: Step, error: BaseException, elapsed_ms: int) -> bool:
    """A delay that the error asks for can't be shortened, so it must end within the policy's ``max_duration``."""
    asked_ms = (error.after_ms or 0) if isinstance(error, RetryableError) else 0
    return step.retry is None or not step.retry.exhausted(step.failures, elapsed_ms + asked_ms)


def _forget_items(step: Step) -> None:
    if step.invocation.emitted is not None:
        step.invocation.emitted.pop(step.completion_id, None)


def _deliver(step: Step, value: Any, error: BaseException | None) -> None:
    """Hand the outcome to the step's current owner, which may have changed since the step started."""
    on_end, step.on_end = step.on_end, None
    assert on_end is not None, "a running step has an owner"
    on_end(step, value, error)
