"""Lets a stopping worker continue the invocations that it has begun, while no other worker of its version stays.

The next version may not fit their journals, and would strand them halfway. So for the first part of the deadline their
steps still begin, except those that `StepExecutor.may_finish` rules out. A handler that is not about to continue is
suspended as usual, so that it does not delay the exit.

The nodes say whether another worker stays, and that can change: in a rolling update, the others are stopped next.
"""

from __future__ import annotations

from collections.abc import Iterable

from holdfast._handler.attempt.attempt import Attempt
from holdfast._handler.steps.process.executor import StepExecutor

CONTINUE_SECONDS_MAX = 15.0
"""A worker continues for half of its deadline, but no longer than this. A deadline that was raised for one long step
must not keep endless loops on old code, or a restarted worker away."""
SETTLE_SECONDS = 0.25
"""The time for what takes only a round trip: a read of state, or the drains of workers that are stopped together."""
IDLE_SECONDS_MAX = 5.0
"""How long handlers wait for calls, permits and retries while nothing else happens in the process. A callee may be
waiting for this worker's successor."""


class Continuation:
    def __init__(self, steps: StepExecutor, deadline_seconds: float) -> None:
        """Begin now. Call `review` at short intervals, until it returns False."""
        self._steps = steps
        self._began_at = self._worked_at = now = steps.loop.time()
        self._deadline = now + deadline_seconds
        self._ends_at = now + min(deadline_seconds / 2, CONTINUE_SECONDS_MAX)
        self._progress: dict[Attempt, tuple[int, float]] = {}  # Its `Attempt.delivered`, and when it last worked.
        steps.finish_by = self._deadline

    def review(self, attempts: Iterable[Attempt], *, is_last_worker: bool) -> bool:
        """Ask the attempts that won't be continued to end. Return whether there is time left to continue any."""
        now = self._steps.loop.time()
        has_time = now < self._ends_at
        continues = has_time and (is_last_worker or now < self._began_at + SETTLE_SECONDS)
        self._steps.finish_by = self._deadline if continues else None
        earlier, self._progress = self._progress, {}
        for attempt in attempts:
            delivered, worked_at = earlier.get(attempt, (-1, now))
            if attempt.is_working or attempt.delivered != delivered:
                self._worked_at = worked_at = now
            self._progress[attempt] = attempt.delivered, worked_at
        for attempt, (_, worked_at) in self._progress.items():
            attempt.withhold_steps()
            if not (attempt.is_half_closed or (continues and self._may_go_on(attempt, worked_at, now))):
                attempt.half_close()
                attempt.advance()
        return has_time

    def _may_go_on(self, attempt: Attempt, worked_at: float, now: float) -> bool:
        if not attempt.has_begun or attempt.has_withheld_steps:
            return False
        return (
            now < worked_at + SETTLE_SECONDS
            or (attempt.awaits_work and now < self._worked_at + IDLE_SECONDS_MAX)
            or attempt.wakes_within(int((self._ends_at - now) * 1000))
        )
