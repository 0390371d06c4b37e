"""What the phases `Failing` and `Ending` share: the handler has ended, its running steps go on, and no other begins."""

from __future__ import annotations

from holdfast._handler.attempt.attempt import Attempt
from holdfast._handler.attempt.phase import Phase, is_cancellation
from holdfast._handler.steps.attempt.attempt_steps import AttemptSteps
from holdfast._handler.steps.attempt.time_limit import TimeLimit
from holdfast._handler.steps.model.wait_table import Event
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType


class WindingDown(Phase):
    attempt: Attempt
    steps: AttemptSteps
    cancellations: int = 0
    """The cancel signals that the invocation has got."""
    _limit: TimeLimit | None = None  # None until the steps are asked to stop

    def __post_init__(self) -> None:
        self.cancellations = self.attempt.journal.cancellation.received

    def receive(self, code: int, body: bytes) -> bool:
        steps = self.steps
        if code == MessageType.STEP_PROGRESS and steps.progress is not None:
            steps.progress.confirm(ep.StepProgress.FromString(body).step)
        elif code == MessageType.RUN_COMPLETION:
            steps.recorded(pb.Notification.FromString(body).completion_id)
            self.end_if_idle()
        elif code == MessageType.BARRIER and steps.barrier is not None:
            steps.barrier.answered()
            self.end_if_idle()
        elif is_cancellation(code, body):
            self.cancellations += 1
            if self.cancellations > 1:
                self._leave_steps()
            else:
                self.stop_steps(spares_sagas=True)
        return True

    def prepare(self) -> bool:
        out = self.attempt.out
        if out.emitter is not None and not out.sink.congested:
            out.emitter.flush()
        return False

    def stop_steps(self, *, spares_sagas: bool) -> None:
        """Ask the steps to stop, and limit the wait for them."""
        if self._limit is None:
            executor = self.attempt.environment.steps
            self._limit = TimeLimit(executor.loop, executor.stop_seconds, self._leave_steps)
            self.steps.stops.ask_all(spares_sagas=spares_sagas)

    def _leave_steps(self) -> None:
        self.steps.stops.leave_all()
        self.end()

    def end_if_idle(self) -> None:
        """End once the steps' results are recorded. Until then, a lost node would lose them."""
        steps = self.steps
        if steps.delay(Event.FAILURE):
            return
        if self.attempt.environment.suspends_eagerly or (steps.passes_barrier() and not steps.has_late_proposals):
            self.end()

    def end(self) -> None:
        """Send the attempt's last frames."""
        raise NotImplementedError

    def close(self) -> None:
        if self._limit is not None:
            self._limit.cancel()
