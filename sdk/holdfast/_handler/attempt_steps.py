"""The durable steps that one attempt has under way: starting, proposing results, trying again."""

from __future__ import annotations

from collections import deque
from typing import Any, Protocol

from holdfast._handler.failure import FailureLog, advised, is_mistake
from holdfast._handler.invocation import Invocation
from holdfast._handler.steps import PROPOSAL_OVERHEAD_BYTES, Step, StepExecutor
from holdfast._values import wire
from holdfast.errors import RetryableError, TerminalError, UsageError
from holdfast.retry_policy import RetryPolicy
from holdfast.serde import type_name
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import MessageType, encode_frame


class StepsOwner(Protocol):
    """The attempt."""

    def propose(self, number: int, frame: bytes) -> None: ...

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

    @property
    def hides_values(self) -> bool:
        """Whether a codec keeps them from those who read the words of errors."""
        ...


ASKED_MAX = 100
"""Steps of one attempt that have room under limits of the whole cluster, or wait for it there."""


class AttemptSteps:
    """See the module. A cancelled step never calls back, so nothing happens here once the attempt is over."""

    __slots__ = (
        "_asked", "_executing", "_executor", "_failures", "_held", "_invocation", "_owner", "_unasked",
        "_value_bytes_max",
    )  # fmt: skip

    def __init__(
        self,
        owner: StepsOwner,
        executor: StepExecutor,
        invocation: Invocation,
        failures: FailureLog,
        frame_bytes_max: int,
    ) -> None:
        self._owner = owner
        self._executor = executor
        self._invocation = invocation
        self._failures = failures
        self._value_bytes_max = min(frame_bytes_max - PROPOSAL_OVERHEAD_BYTES, executor.result_bytes_max)
        self._executing: set[Step] = set()
        self._held: list[Step] = []  # until others have ended
        self._asked: dict[int, Step | None] = {}  # by completion id; None: it has room under its limit
        self._unasked: deque[Step] = deque()  # for that there are too many of those

    def __bool__(self) -> bool:
        """Whether a step runs, or waits to run again."""
        return bool(self._executing)

    def start(self, steps: list[Step]) -> None:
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
            self._executor.start(step, self._done)
        elif len(self._asked) < ASKED_MAX:
            self._asked[step.completion_id] = step
            self._owner.tell_limit(step, wanted=True)
        else:
            self._unasked.append(step)

    def admitted(self, number: int) -> None:
        """The node says that this one has room."""
        step = self._asked.get(number)
        if step is not None:
            self._asked[number] = None
            if not step.cancelled:
                self._executor.start(step, self._done)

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
                self._gives_back(other)
        if all(other.rests for other in others):
            return False
        self._held.append(step)
        return True

    def _ended(self, step: Step) -> None:
        self._executing.discard(step)
        self._leaves(step)
        if self._held:
            held, self._held = self._held, []
            self.start(held)

    def with_running_threads(self) -> list[Step]:
        """Return the steps whose threads would outlive the attempt if it ended now, and were not reported yet."""
        running = [step for step in self._executing if step.job and step.thread_runs and not step.job.unwanted]
        return sorted(running, key=lambda step: step.completion_id)

    def cancel(self) -> None:
        for step in self._executing:
            self._executor.cancel(step)
        self._executing.clear()
        self._held.clear()
        self._asked.clear()
        self._unasked.clear()

    def _done(self, step: Step, value: Any, error: BaseException | None) -> None:
        """A serde or an exception of the user's may fail where nobody expects it; then the step has failed with that.
        Or else nobody would ever hear of it again."""
        if step.thread_runs:  # It has timed out.
            self._owner.report_thread(step)
        try:
            self._settle(step, value, error)
        except Exception as problem:  # noqa: BLE001 - it is reported
            self._settle(step, None, problem)

    def _settle(self, step: Step, value: Any, error: BaseException | None) -> None:
        proposal = pb.ProposeRunCompletionMessage(result_completion_id=step.completion_id)
        if error is not None:
            error = advised(error)
        failure = wire.terminal_cause(error) if error is not None else None
        if error is None:
            try:
                proposal.value = self._serialized(step, value)
            except TerminalError as problem:
                failure = problem
        elif (is_mistake(error) or (isinstance(error, RetryableError) and error.pause)) and not step.is_last_try:
            self._owner.fail(error, step)
            return
        elif failure is None:
            failure = self._exhausted(step, error)
            if failure is None:
                self._try_again(step, error)
                return
        if failure is not None:
            proposal.failure.CopyFrom(wire.to_failure(failure))
        self._ended(step)
        frame = encode_frame(MessageType.PROPOSE_RUN_COMPLETION, proposal.SerializeToString())
        self._owner.propose(step.completion_id, frame)

    def _serialized(self, step: Step, value: Any) -> bytes:
        what = f"result of step {step.name!r}"
        content = wire.write_value(step.serde, value, what)
        if len(content) > self._value_bytes_max:
            raise TerminalError(
                f"{what} has {len(content):,} bytes, the limit is {self._value_bytes_max:,} (step_result_bytes_max of "
                "the endpoint): store it elsewhere, and return where",
                code=413,
            )
        problem = wire.misfit(step.serde, value, content)
        if problem:
            kind = type(value).__name__
            shown = kind if self._owner.hides_values else f"{repr(value)[: wire.SHOWN_CHARACTERS_MAX]} ({kind})"
            raise UsageError(
                f"step {step.name!r} returned {shown}, but declares {type_name(step.serde)}: {problem}. Nothing is "
                "recorded: mend the function or its type hint, then it runs again"
            )
        return content

    def _exhausted(self, step: Step, error: BaseException) -> TerminalError | None:
        """What the step fails with, when its policy allows no more executions, or nobody waits for its result."""
        step.failures += 1
        elapsed_ms = step.elapsed_ms + self._executor.now_ms() - step.started_ms
        if not step.is_last_try and (step.retry is None or not step.retry.exhausted(step.failures, elapsed_ms)):
            return None
        words = wire.named(error)
        return TerminalError(f"step {step.name!r} failed {step.failures} times, the last time with {words}")

    def _try_again(self, step: Step, error: BaseException) -> None:
        """When is up to the node, which counts attempts durably: so this attempt ends. Unless other steps run: they are
        not to be repeated for a sibling's failure, so then the step is repeated here."""
        if len(self._executing) == 1:
            self._owner.fail(error, step, None if step.retry is None else step.retry.delay_ms(step.failures))
            return
        delay_ms = (step.retry or RetryPolicy()).delay_ms(step.failures)
        if isinstance(error, RetryableError) and error.after_ms is not None:
            delay_ms = error.after_ms
        path, name = self._invocation.path, f"{self._invocation.service}/{self._invocation.handler}"
        self._failures.report(
            f"step {step.name} of {name}", f"step {step.name} of {path}", error, f"runs again in {delay_ms} ms"
        )
        step.rests = True
        self._owner.run_again(step)
        self._gives_back(step)
        self._executor.later(step, delay_ms, self._start)
