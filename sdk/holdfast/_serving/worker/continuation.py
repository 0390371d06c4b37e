"""Lets a stopping worker continue the invocations that it has begun, while no other worker of its version stays.

The next version may not fit their journals, and would strand them halfway. So for the first part of the deadline their
steps still begin, except those that `StepExecutor.may_finish` rules out. A handler that is not about to continue is
suspended as usual, so that it does not delay the exit.

The nodes say whether another worker stays, and that can change: in a rolling update, the others are stopped next.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

from holdfast._handler.attempt.attempt import Attempt
from holdfast._handler.runners.open_calls import OpenCall
from holdfast._handler.steps.process.executor import StepExecutor

CONTINUE_SECONDS_MAX = 15.0
"""A worker continues for half of its deadline, but no longer than this. A deadline that was raised for one long step
must not keep endless loops on old code, or a restarted worker away."""
ASSUMED_DEADLINE_SECONDS = 30.0
"""Takes the place of a deadline here. A step with a longer timeout could outlast the platform's grace period."""
SETTLE_SECONDS = 0.25
"""The time for what takes only a round trip: a read of state, or the drains of workers that are stopped together."""
IDLE_SECONDS_MAX = 5.0
"""How long handlers wait for calls and permits while nothing else happens in the process. A callee may be
waiting for this worker's successor."""


class Continuation:
    def __init__(self, steps: StepExecutor, deadline_seconds: float) -> None:
        """Begin now. Call `review` at short intervals, until it returns False."""
        self._steps = steps
        if deadline_seconds == inf:
            deadline_seconds = ASSUMED_DEADLINE_SECONDS
        self._began_at = self._worked_at = now = steps.loop.time()
        self._deadline = now + deadline_seconds
        self._ends_at = now + min(deadline_seconds / 2, CONTINUE_SECONDS_MAX)
        self._progress: dict[Attempt, tuple[int, float]] = {}  # Its `Journal.delivered`, and when it last worked.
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
            if attempt.is_working or attempt.journal.delivered != delivered:
                self._worked_at = worked_at = now
            self._progress[attempt] = attempt.journal.delivered, worked_at
        for attempt, (_, worked_at) in self._progress.items():
            attempt.withhold_steps()
            if attempt.suspension is None and not (continues and self._may_go_on(attempt, worked_at, now)):
                attempt.half_close()
                attempt.advance()
        return has_time

    def _may_go_on(self, attempt: Attempt, worked_at: float, now: float) -> bool:
        if not attempt.has_begun or (attempt.steps is not None and attempt.steps.has_withheld):
            return False
        return (
            now < worked_at + SETTLE_SECONDS
            or (_awaits_work(attempt) and now < self._worked_at + IDLE_SECONDS_MAX)
            or _wakes_within(attempt, int((self._ends_at - now) * 1000))
        )


def _awaits_work(attempt: Attempt) -> bool:
    """Return whether the handler waits for a call, or for a step that has yet to get its permit."""
    if attempt.steps is not None and len(attempt.steps.executing) > len(attempt.steps.backing_off):
        return True
    return any(
        type(attempt.journal.completions.waiter(number)) is OpenCall
        for number in attempt.journal.completions.awaited_ids()
    )


def _wakes_within(attempt: Attempt, length_ms: int) -> bool:
    """Return whether the handler waits for a timer that ends within ``length_ms``."""
    core, awaited = attempt.phase.core, attempt.journal.completions.awaited_ids()
    return core is not None and any(core.clock.is_due_within(number, length_ms) for number in awaited)
