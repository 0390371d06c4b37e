"""Asks the running steps of one attempt to stop, and limits the wait for them.

A coroutine gets CancelledError, unless its outcome must be known. A thread can only ask `step_cancelled`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from operator import attrgetter

from holdfast._handler.runners.handling import Handling
from holdfast._handler.steps.attempt.owner import StepOwner, StepSet
from holdfast._handler.steps.attempt.time_limit import TimeLimit
from holdfast._handler.steps.model.step import RUNNING, Step
from holdfast._handler.steps.process.executor import StepExecutor
from holdfast._sdk_logger import SdkLogger

logger = SdkLogger()


class StopRequests:
    """Created when the attempt first stops a step."""

    __slots__ = ("_cleanup", "_executor", "_limits", "_owner", "_steps")

    def __init__(self, steps: StepSet, owner: StepOwner, executor: StepExecutor) -> None:
        self._steps = steps
        self._owner = owner
        self._executor = executor
        self._limits: dict[int, TimeLimit] = {}  # by the completion id of the step that waits
        self._cleanup: set[Step] = set()

    def interrupt(self, cancelled_from: int, issued: list[Step]) -> None:
        """Interrupt the coroutines that a cancellation has reached, and let the ``issued`` steps wait for them.

        Steps from ``cancelled_from`` on are the handler's cleanup."""
        works_for_saga = self._owner.works_for_saga
        unwanted = [
            step
            for step in self._running()
            if step.completion_id < cancelled_from
            and step.is_settled
            and step.is_interruptible
            and not (step.is_stopping and _must_finish(step))
            and not (works_for_saga and step.is_stopping)
        ]
        for step in unwanted:
            step.interrupt()
        coroutines = (step for step in unwanted if not (step.thread_runs or step.is_left_behind))
        if numbers := frozenset(step.completion_id for step in coroutines):
            for step in issued:
                step.follow(numbers)

    def limit_wait(self, follower: Step, on_passed: Callable[[], None]) -> None:
        """Let the step that waits for the stopped ones begin in time, even if those have not ended."""

        def stop_waiting() -> None:
            self._leave(step for step in self._running() if step.completion_id in follower.after)
            on_passed()

        if follower.completion_id not in self._limits:
            self._limits[follower.completion_id] = TimeLimit(
                self._executor.loop, self._executor.stop_seconds, stop_waiting
            )

    def spare_cleanup(self, steps: Iterable[Step]) -> None:
        """Exempt from `ask_all` those of the steps that a task awaits as cleanup, as the handler ends."""
        self._cleanup = {step for step in steps if (it := step.future) is not None and it.is_cleanup and it.has_readers}

    def ask_all(self, *, spares_sagas: bool) -> None:
        """Stop the steps of a handler that has ended. Its sagas need no outcome, unless a replay continues them."""
        for step in (each for each in self._running() if each not in self._cleanup):
            if not (spares_sagas and step.is_commit):
                step.ask_to_stop()
            is_of_saga = self._owner.works_for_saga or not step.is_interruptible
            if not (step.policy.at_most_once or (spares_sagas and is_of_saga)):
                step.interrupt()

    def leave_all(self) -> None:
        self._leave(self._running())

    def _leave(self, steps: Iterable[Step]) -> None:
        for step in steps:
            step.outlast_wait()
            logger.warning(
                "step %s of %s (%s) was asked to stop and still runs, but its run goes on without it: let it poll "
                "step_cancelled(), or set timeouts on its blocking calls",
                step.name,
                step.invocation.path,
                step.invocation.id,
            )

    def _running(self) -> list[Step]:
        running = [step for step in self._steps.executing if step.phase is RUNNING]
        return sorted(running, key=attrgetter("completion_id"))

    def close(self) -> None:
        for limit in self._limits.values():
            limit.cancel()


def _must_finish(step: Step) -> bool:
    """A step in an ``except`` clause may be a refund. If the clause is a fallback, its further steps are refused."""
    return step.policy.at_most_once or step.handling in (Handling.ERROR, Handling.GROUP_FAILURE)
