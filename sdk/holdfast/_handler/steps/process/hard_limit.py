"""The hard time limit of `serve`: finds the steps that only the end of their process can stop.

A thread is *unwanted* after its step's timeout or cancellation, and *hung* once it has been unwanted for the limit. A
saga or a commit still wants a cancelled step, because it must know the outcome.

A step that holds the GIL stops this code too. So the process announces beforehand for how long it may be silent, and
its supervisor or its probe judges that. They can't tell which step holds the GIL, so the most patient step decides.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from math import inf
from time import monotonic

from holdfast._handler.capacity.threads import Job
from holdfast._handler.steps.model.step import RUNNING, Step
from holdfast._handler.steps.model.wait_table import Demand, demand_of
from holdfast._handler.steps.process.abandoned_threads import AbandonedThreads, UnwantedThread
from holdfast._handler.steps.process.detached import DetachedSteps

CHECK_SECONDS = 0.25
"""The interval of `HardLimit.check`, and the precision of an announcement."""
SILENT_SECONDS_MIN = 2.0
"""A busy machine can keep a healthy process silent for a moment, however low the limit is."""
UNTIMED_SILENT_SECONDS = 40.0
"""How long a step without a timeout may hold the GIL beside steps with one. By then the nodes run it elsewhere."""


class HardLimit:
    """All methods are called on the event loop."""

    def __init__(
        self,
        seconds: float,
        abandoned: AbandonedThreads,
        detached: DetachedSteps,
        announce: Callable[[float], None],
        *,
        ends_process: bool,
    ) -> None:
        """``announce`` gets the seconds from now after which silence means a hang. They may be infinite."""
        self.seconds = seconds
        self.ends_process = ends_process
        """Whether a supervisor replaces the process. Otherwise it only fails its liveness probe."""
        self.hung: dict[Job, UnwantedThread] = {}
        """The threads that were hung at the last `check`."""
        self._abandoned = abandoned
        self._detached = detached
        self._announce = announce
        self._unwanted: dict[Job, UnwantedThread] = {}
        # When each step began, grouped by timeout and heartbeat timeout. The last step of a group is its most patient
        # one, so a step that begins does not have to look at all the others.
        self._begun: dict[tuple[float | None, float | None], dict[Step, float]] = {}
        self._announced_until = inf

    @property
    def must_exit(self) -> bool:
        return self.ends_process and bool(self.hung)

    def begin(self, step: Step) -> None:
        """Start the time of a RUNNING step, before its code can take the GIL."""
        now = monotonic()
        group = self._begun.setdefault((step.policy.timeout_seconds, step.policy.heartbeat_seconds), {})
        group.pop(step, None)
        _drop_last_ended(group)
        group[step] = now
        self._update_announcement(now, tolerance_seconds=CHECK_SECONDS)

    def check(self) -> None:
        """Update `hung`, and show that the event loop runs."""
        now = monotonic()
        found = dict(self._cancelled_threads()) | self._abandoned.threads
        self._unwanted = {job: self._unwanted.get(job, thread) for job, thread in found.items()}
        self.hung = {job: thread for job, thread in self._unwanted.items() if now - thread.since >= self.seconds}
        self._begun = {
            timeouts: running
            for timeouts, group in self._begun.items()
            if (running := {step: began_at for step, began_at in group.items() if self._is_wanted(step)})
        }
        self._update_announcement(now, tolerance_seconds=0)

    def is_hung(self, step: Step) -> bool:
        """Return whether the step's thread is hung, or one for which it waits after its timeout or interruption."""
        if step.thread is not None or not (step.has_timed_out or step.is_settled):
            return step.thread in self.hung
        return any(thread.step == (step.invocation.id, step.completion_id) for thread in self.hung.values())

    def _is_wanted(self, step: Step) -> bool:
        return step.phase is RUNNING and step.thread not in self._unwanted

    def _cancelled_threads(self) -> Iterator[tuple[Job, UnwantedThread]]:
        """Yield the threads of cancelled steps whose handlers go on. The end of the attempt abandons them."""
        for attempt in self._detached.owners.values():
            for step in attempt.running_steps:
                is_of_saga = not step.is_interruptible or step.is_commit or attempt.works_for_saga
                demand = demand_of(is_settled=step.is_settled, is_of_saga=is_of_saga)
                if demand is Demand.GIVEN_UP and (job := step.thread) is not None:
                    yield job, UnwantedThread.of(step)

    def _update_announcement(self, now: float, tolerance_seconds: float) -> None:
        until = now + self._silent_seconds_max(now)
        if until != self._announced_until and abs(until - self._announced_until) > tolerance_seconds:
            self._announced_until = until
            self._announce(until - now + CHECK_SECONDS)

    def _silent_seconds_max(self, now: float) -> float:
        seconds_left = [0.0] if self._unwanted or self._abandoned.invocations else []
        seconds_min = max(self.seconds, SILENT_SECONDS_MIN)
        for (timeout, heartbeat), group in self._begun.items():
            _drop_last_ended(group)
            if not group:
                continue
            if timeout is None and heartbeat is None:
                seconds_min = max(seconds_min, UNTIMED_SILENT_SECONDS)
            else:  # A step may report progress at any moment, so its whole heartbeat timeout is always left.
                left = inf if timeout is None else next(reversed(group.values())) + timeout - now
                seconds_left.append(left if heartbeat is None else min(left, heartbeat))
        return max(seconds_min, max(seconds_left, default=inf) + self.seconds)


def _drop_last_ended(group: dict[Step, float]) -> None:
    while group and next(reversed(group)).phase is not RUNNING:
        group.popitem()
