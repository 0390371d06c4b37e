"""Interrupts the steps that the handler has given up, and keeps later work from overtaking those that it has left.

A timeout or a failed task group in asyncio waits for the coroutines that it cancels. The handler's future can't do
that, because nothing records when a step without a result ends. So the handler goes on, and its next steps wait.
A call or a send begins with its command, so that is *deferred*, together with all that follows it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import NamedTuple

from holdfast._handler.journal.completions import Follower
from holdfast._handler.journal.journal import Journal
from holdfast._handler.runners.clock import HandlerClock
from holdfast._handler.runners.handling import Handling
from holdfast._handler.steps.attempt.owner import StepOwner, StepSet
from holdfast._handler.steps.attempt.time_limit import TimeLimit
from holdfast._handler.steps.model.step import ISSUED, RUNNING, Step
from holdfast._handler.steps.process.executor import StepExecutor
from holdfast.errors import TerminalError


class _Deferral(NamedTuple):
    first: Follower
    awaited: list[Step]
    limit: TimeLimit
    steps: list[Step]  # those whose commands follow the first


class LeftSteps:
    """Created when the handler first gives up a step, or leaves one running in a failed ``gather``."""

    __slots__ = ("_deferral", "_executor", "_failing", "_left", "_limits", "_on_limit", "_owner", "_steps")

    def __init__(self, steps: StepSet, owner: StepOwner, executor: StepExecutor, on_limit: Callable[[], None]) -> None:
        self._steps = steps
        self._owner = owner
        self._executor = executor
        self._on_limit = on_limit
        self._left: set[Step] = set()
        self._limits: dict[TimeLimit, list[Step]] = {}  # of the steps that wait
        self._deferral: _Deferral | None = None
        self._failing: list[Step] = []  # for `fail_idle`

    def add(self, numbers: Collection[int], issued: list[Step]) -> None:
        """Take those of the steps with these completion ids that run, or that are ``issued`` and about to start."""
        executing = [step for step in self._steps.executing if step.completion_id in numbers]
        starting = [step for step in issued if step.completion_id in numbers and not step.is_settled]
        left = [step for step in executing if step.phase is RUNNING]
        self._left.update(left, starting)
        self._failing += (it for it in executing + starting if it.future is not None and it.future.is_of_failing_run)
        for step in sorted(left, key=lambda step: step.completion_id):
            if self._is_interrupted(step):
                step.interrupt()

    def _is_interrupted(self, step: Step) -> bool:
        """A saga must know the outcome of its steps, and an at-most-once step could not be repeated."""
        must_finish = not step.is_interruptible or self._owner.works_for_saga or step.policy.at_most_once
        return step.is_closed and not must_finish

    def hold_back(self, issued: list[Step], clock: HandlerClock) -> None:
        """Let each of the ``issued`` steps begin after the left ones that it must not overtake."""
        unfinished = {step for step in self._left if step.phase in (ISSUED, RUNNING)}
        self._left = {step for step in unfinished if not step.is_left_behind}
        if self._left != unfinished:  # A cancellation has stopped waiting for a step, so nothing else waits either.
            for waiting in [*self._limits.values()]:
                self._end_wait(waiting)
        awaited: dict[Handling, frozenset[int]] = {}
        followers: list[Step] = []
        for step in issued:
            if not (step.after or step.is_settled):
                if (kind := Handling.NOTHING if step in self._left else step.handling) not in awaited:
                    awaited[kind] = frozenset(it.completion_id for it in self._awaited_by(kind))
                if awaited[kind]:
                    step.follow(awaited[kind])
                    followers.append(step)
        if followers:
            self._limit_wait(followers, self._wait_seconds(clock))

    def _awaited_by(self, handling: Handling) -> list[Step]:
        if handling is Handling.GROUP_FAILURE:
            for step in self._left:
                step.delay_cleanup()
        return [step for step in self._left if self._delays(step, handling)]

    def _wait_seconds(self, clock: HandlerClock) -> float:
        """The wait leaves half the time to a timeout, which would otherwise give up cleanup that has not begun."""
        return min(self._executor.stop_seconds, clock.seconds_to_timeout() / 2)

    def _delays(self, left: Step, handling: Handling) -> bool:
        """As with ``asyncio.to_thread``, a timeout does not wait for a thread. The cleanup after a failure does."""
        if not left.is_closed:
            return handling is Handling.CLEANUP
        if handling is Handling.GROUP_FAILURE or (handling is not Handling.NOTHING and left.is_of_failed_run):
            return True
        return self._is_interrupted(left) and not left.is_unstoppable

    def _limit_wait(self, followers: list[Step], seconds: float) -> None:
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

    def fail_idle(self) -> None:
        """End the steps of a failing run that wait for their start or a retry, which would come after its cleanup."""
        steps, self._failing = self._failing, []
        for step in sorted(steps, key=lambda step: step.completion_id):
            if step in self._steps.executing and step.is_known_idle and not step.is_settled:
                message = f"step {step.name!r} has no further attempt, because another part of its gather has failed"
                self._steps.finish_early(step, None, TerminalError(message))

    # ---------------------------------------------------------------- calls and sends

    def defer(self, starting: list[Step], journal: Journal, clock: HandlerClock) -> list[Step]:
        """Take the journal's new commands if one must wait. Return those of the steps that may start now.

        A cancellation needs the ids of the calls, and has a wait of its own."""
        followers = journal.completions.take_followers()
        if journal.cancellation.is_requested:
            self._release()
        elif self._deferral is None and followers:
            self._deferral = self._deferral_of(followers, clock)
        if (deferral := self._deferral) is None:
            return starting
        self._owner.out.defer_commands(deferral.first.frame)
        deferral.steps.extend(step for step in starting if step.command_index > deferral.first.command_index)
        return [step for step in starting if step.command_index < deferral.first.command_index]

    def _deferral_of(self, followers: list[Follower], clock: HandlerClock) -> _Deferral | None:
        by_kind = {kind: self._awaited_by(Handling(kind)) for kind in {each.handling for each in followers}}
        if (first := next((each for each in followers if by_kind[each.handling]), None)) is None:
            return None
        awaited = [it for it in set[Step]().union(*by_kind.values()) if it.command_index < first.command_index]
        for step in awaited:
            step.forbid_retries()
        limit = TimeLimit(self._executor.loop, self._wait_seconds(clock), self._release) if awaited else None
        return None if limit is None else _Deferral(first, awaited, limit, [])

    def release_if_due(self) -> None:
        if self._deferral is not None:
            awaited = self._deferral.awaited
            while awaited and awaited[-1] not in self._steps.executing:
                awaited.pop()
            if not awaited:
                self._release()

    def _release(self) -> None:
        if (deferral := self._deferral) is not None:
            self._deferral = None
            deferral.limit.cancel()
            self._left.difference_update(deferral.awaited)
            self._owner.out.send_deferred()
            self._owner.out.report_unbegun(step for step in deferral.steps if step.is_settled)
            if wanted := [step for step in deferral.steps if not step.is_settled]:
                self._steps.start(wanted)

    def close(self) -> None:
        if self._deferral is not None:
            self._deferral.limit.cancel()
            self._deferral = None
        for limit in self._limits:
            limit.cancel()
