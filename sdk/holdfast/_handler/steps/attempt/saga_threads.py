"""The threads that the timed-out steps of a saga have left in one attempt.

The undos can wait for such a thread only in its own process, and a replay or a drain may take the invocation to
another. So for those, the thread counts as a running step, for as long as the undos would wait for it.
"""

from __future__ import annotations

from collections.abc import Callable

from holdfast._handler.steps.model.step import Step
from holdfast._handler.steps.process.abandoned_threads import THREAD_WAIT_SECONDS_MAX
from holdfast._handler.steps.process.executor import StepExecutor


class SagaThreads:
    def __init__(self, executor: StepExecutor, on_ended: Callable[[], None]) -> None:
        self._executor = executor
        self._on_ended = on_ended
        self.running = 0

    def add(self, step: Step) -> None:
        """Count the thread of an execution that has failed, if that still runs."""
        threads, invocation_id = self._executor.abandoned, step.invocation.id
        if not threads.has_any(invocation_id, (step.completion_id,)):
            return
        is_counted = True

        def end() -> None:
            nonlocal is_counted
            if is_counted:
                is_counted = False
                timer.cancel()
                self.running -= 1
                self._on_ended()

        def give_up() -> None:
            withdraw()
            end()

        self.running += 1
        timer = self._executor.call_later(int(THREAD_WAIT_SECONDS_MAX * 1000), give_up)
        withdraw = threads.when_ended(invocation_id, step.completion_id, end)
