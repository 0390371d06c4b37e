"""Interrupts the steps that the handler has given up, and keeps later steps from overtaking those that it has left.

A timeout or a failed task group in asyncio waits for the coroutines that it cancels. The handler's future can't do
that, because nothing records when a step without a result ends. So the handler goes on, and its next steps wait.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial

from holdfast._handler.runners.clock import HandlerClock
from holdfast._handler.runners.handling import Handling
from holdfast._handler.steps.attempt.owner import StepOwner, StepSet
from holdfast._handler.steps.attempt.time_limit import TimeLimit
from holdfast._handler.steps.model.step import ISSUED, RUNNING, Step
from holdfast._handler.steps.process.executor import StepExecutor


class LeftSteps:
    """Created when the handler first gives up a step, or leaves one running in a failed ``gather``."""

    __slots__ = ("_executor", "_left", "_limits", "_on_limit", "_owner", "_steps")

    def __init__(self, steps: StepSet, owner: StepOwner, executor: StepExecutor, on_limit: Callable[[], None]) -> None:
        self._steps = steps
        self._owner = owner
        self._executor = executor
        self._on_limit = on_limit
        self._left: set[Step] = set()
        self._limits: dict[TimeLimit, list[Step]] = {}  # of the steps that wait

    def add(self, numbers: Collection[int]) -> None:
        """Take those of the steps with these completion ids that run."""
        left = [step for step in self._steps.executing if step.completion_id in numbers and step.phase is RUNNING]
        self._left.update(left)
        for step in sorted(left, key=lambda step: step.completion_id):
            if self._is_interrupted(step):
                step.interrupt()

    def _is_interrupted(self, step: Step) -> bool:
        """A saga must know the outcome of its steps, and an at-most-once step could not be repeated."""
        must_finish = not step.is_interruptible or self._owner.works_for_saga or step.policy.at_most_once
        return step.is_closed and not must_finish

    def hold_back(self, issued: list[Step], clock: HandlerClock) -> None:
        """Let each of the ``issued`` steps begin after the left ones that it must not overtake."""
        self._left = {step for step in self._left if step.phase is RUNNING and not step.is_left_behind}
        awaited: dict[Handling, frozenset[int]] = {}
        followers: list[Step] = []
        for step in issued:
            if not (step.after or step.is_settled):
                if (kind := step.handling) not in awaited:
                    awaited[kind] = frozenset(it.completion_id for it in self._left if self._delays(it, kind))
                if awaited[kind]:
                    step.follow(awaited[kind])
                    followers.append(step)
        if Handling.GROUP_FAILURE in awaited:
            for step in self._left:
                step.delay_cleanup()
        if followers:
            self._limit_wait(followers, min(self._executor.stop_seconds, clock.seconds_to_timeout() / 2))

    def _delays(self, left: Step, handling: Handling) -> bool:
        """As with ``asyncio.to_thread``, a timeout does not wait for a thread. The cleanup after a failure does."""
        if not left.is_closed:
            return handling is Handling.CLEANUP
        if handling is Handling.GROUP_FAILURE or (handling is not Handling.NOTHING and left.is_of_failed_run):
            return True
        return self._is_interrupted(left) and not left.is_unstoppable

    def _limit_wait(self, followers: list[Step], seconds: float) -> None:
        """The wait leaves half the time to a timeout, which would otherwise give up cleanup that has not begun."""
        for limit, steps in list(self._limits.items()):
            if all(step.phase is not ISSUED for step in steps):
                limit.cancel()
                del self._limits[limit]
        self._limits[TimeLimit(self._executor.loop, seconds, partial(self._end_wait, followers))] = followers

    def _end_wait(self, followers: list[Step]) -> None:
        awaited = {number for step in followers if step.phase is ISSUED for number in step.after}
        self._left = {step for step in self._left if step.completion_id not in awaited}
        for step in followers:
            step.stop_following()
        self._on_limit()

    def close(self) -> None:
        for limit in self._limits:
            limit.cancel()
