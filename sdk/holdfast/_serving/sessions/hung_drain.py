"""Ends the drain of a process whose hung threads would keep it waiting for ever.

Retries, undos and permits wait for those threads, and must not go on beside them. So they are released last, when the
other work is finished and the resources are closed. The process then exits as soon as its sessions have ended.
"""

from __future__ import annotations

from collections.abc import Collection

from holdfast._handler.attempt.attempt import SHUTTING_DOWN, Attempt
from holdfast._handler.attempt.phases.ending import Ending
from holdfast._handler.steps.model.step import Step
from holdfast._handler.steps.process.executor import StepExecutor
from holdfast._handler.steps.process.hard_limit import HardLimit
from holdfast._handler.steps.process.left_behind import close_without_threads
from holdfast._serving.sessions.session import Session


class HungDrain:
    def __init__(self, steps: StepExecutor, sessions: Collection[Session]) -> None:
        """``sessions`` is a live view of the process's sessions."""
        self._steps = steps
        self._sessions = sessions
        self.is_releasing = False
        """Whether the last phase has begun, in which others go on while the threads still run."""

    async def advance(self, limit: HardLimit) -> bool:
        """Release what is due. Return whether only hung threads are left, and the nodes' watches of them."""
        steps = self._steps
        for step in steps.detached.running_steps():
            # The handler of a cancelled step continues elsewhere now, unless another step waits for that one.
            if limit.is_hung(step) and step.is_settled and not step.is_last_attempt and not step.has_timed_out:
                _give_up_thread(step)
        attempts = [attempt for session in self._sessions for attempt in session]
        may_threads_end = any(job not in limit.hung for job in steps.abandoned.threads)
        if may_threads_end or steps.detached.awaits_adoption:
            return False
        if not all(self._only_awaits_threads(attempt, limit) for attempt in attempts):
            return False
        if not self.is_releasing:
            await close_without_threads(steps)
            self.is_releasing = True
            return False
        _release(attempts, limit)
        return not any(session.has_unfinished_attempts for session in self._sessions)

    def _only_awaits_threads(self, attempt: Attempt, limit: HardLimit) -> bool:
        running = attempt.running_steps
        if not (running and attempt.phase.is_blocked):
            return _awaits_left_threads(attempt)
        others = sum(not limit.is_hung(step) for step in running)
        return others == self._steps.abandoned.count_waiters(running[0].invocation.id)


def _awaits_left_threads(attempt: Attempt) -> bool:
    """Return whether it stays open for threads whose steps have timed out or were cancelled."""
    phase, steps = attempt.phase, attempt.steps
    return type(phase) is Ending or (phase.is_blocked and steps is not None and steps.has_saga_threads)


def _release(attempts: list[Attempt], limit: HardLimit) -> None:
    """Let the timeouts be recorded first. The other attempts have no back-off, so they move at the last moment."""
    running = (step for attempt in attempts for step in attempt.running_steps)
    if timed_out := [step for step in running if limit.is_hung(step) and step.has_timed_out]:
        for step in timed_out:
            _give_up_thread(step)
    else:
        for attempt in attempts:
            attempt.hand_back(SHUTTING_DOWN)


def _give_up_thread(step: Step) -> None:
    """Let the attempt go on without the thread of a step that has timed out, or that the handler has given up."""
    if step.execution is not None and step.has_timed_out:
        step.execution.end_thread_wait()
    elif step.holder is not None:
        step.holder.drop_running([step])
