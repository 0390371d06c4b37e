"""Holds an invocation's output back until its cancelled steps have ended.

With the output, the node gives the invocation's key, permits and schedule to the next run. A cancelled step that still
cleans up would then undo that run's work. The wait is not recorded, so it leaves the journal as it is.
"""

from __future__ import annotations

from collections.abc import Callable

from holdfast._handler.attempt.core import Core
from holdfast._handler.steps.model.step import Step
from holdfast._handler.steps.model.wait_table import Demand, Event, Stage, wait_seconds
from holdfast._handler.steps.process.executor import StepExecutor
from holdfast.handler import HandlerType
from holdfast_proto.endings import DEADLINE_KEY, StandingWork
from holdfast_proto.identifiers import SCHEDULE_HEADER


def kind_of_end(core: Core, *, has_step_permits: bool) -> Event:
    """Return the row of `wait_table` for an invocation whose handler has ended."""
    journal, invocation = core.journal, core.invocation
    cancellations = journal.cancels_received
    if cancellations > 1 or invocation.standing_work & StandingWork.ABANDONED_STEP:  # A saga has waited in vain.
        return Event.END
    runs_alone = core.definition.type is HandlerType.EXCLUSIVE or SCHEDULE_HEADER in invocation.headers
    if runs_alone and cancellations and DEADLINE_KEY not in journal.cancellation().metadata:
        return Event.EXCLUSIVE_CANCELLATION
    has_permits = has_step_permits or core.has_holds or core.opening.excludes_others
    return Event.ORDERLY_END if cancellations or runs_alone or has_permits else Event.END


class HeldOutput:
    """The wait of one attempt, whose steps are all cancelled."""

    def __init__(
        self,
        frames: list[bytes],
        event: Event,
        invocation_id: str,
        interrupted: list[Step],
        executor: StepExecutor,
        release: Callable[[], None],
    ) -> None:
        """The ``interrupted`` steps have had their CancelledError. Another would cut their cleanup short, so they get
        it only from `close`."""
        self.frames = frames
        self._awaits_threads = wait_seconds(event, Stage.CANCELLED_THREAD, Demand.GIVEN_UP) > 0
        self._invocation_id = invocation_id
        self._interrupted = interrupted
        self._executor = executor
        self._release: Callable[[], None] | None = release  # None once it is closed
        self._timer = executor.loop.call_later(wait_seconds(event, Stage.CANCELLED_TASK, Demand.GIVEN_UP), release)
        for step in interrupted:
            executor.cancelled_tasks.add(step)

    def release_when_ended(self) -> None:
        """Wait for one task or thread after the other. Tasks come first, since they may leave threads behind."""
        if self._release is None:
            return
        if tasks := self._executor.cancelled_tasks.by_invocation.get(self._invocation_id):
            next(iter(tasks)).add_done_callback(lambda _: self.release_when_ended())
        elif self._awaits_threads and (threads := self._executor.abandoned.all_of(self._invocation_id)):
            threads[0].on_end.append(self.release_when_ended)
        else:
            self._release()

    def close(self) -> None:
        """Stop waiting, and free the output: a thread that hangs keeps this object."""
        interrupted, self._interrupted, self.frames, self._release = self._interrupted, [], [], None
        self._timer.cancel()
        for step in interrupted:
            self._executor.cancel(step)
