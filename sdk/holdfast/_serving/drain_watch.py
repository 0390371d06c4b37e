"""Says what a stopping process waits for, and ends its wait for steps that their handlers have given up."""

from __future__ import annotations

from collections.abc import Callable

from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.steps.process.executor import STALLED_DRAIN_SECONDS, StepExecutor
from holdfast._sdk_logger import SdkLogger

logger = SdkLogger()

QUIET_SECONDS = 1.0
"""A shorter wait is not logged."""
REMINDER_SECONDS = 60.0
NAMED_MAX = 10


class DrainWatch:
    """Create it when the drain begins, and call `review` at short intervals."""

    def __init__(
        self,
        steps: StepExecutor,
        open_invocations: Callable[[], list[Invocation]],
        way_out: str,
        *,
        is_routine: bool = False,
    ) -> None:
        """``way_out`` tells the reader how to end the wait. A routine drain logs no warning."""
        self._steps = steps
        self._open_invocations = open_invocations
        self._way_out = way_out
        self._log = logger.info if is_routine else logger.warning
        now = steps.loop.time()
        self._report_at = now + QUIET_SECONDS
        self._stalled_at = now + STALLED_DRAIN_SECONDS

    def review(self) -> None:
        now = self._steps.loop.time()
        if now >= self._stalled_at:
            self._stalled_at = now + REMINDER_SECONDS
            self._leave_given_up_steps()
        if now >= self._report_at:
            self._report_at = now + REMINDER_SECONDS
            self._report()

    def _leave_given_up_steps(self) -> None:
        """Such a step may hang, while its handler has gone on to a long wait. One that a saga needs still counts."""
        for owner in list(self._steps.detached.owners.values()):
            for step in owner.running_steps:
                is_needed = step.is_last_attempt or not step.is_interruptible or owner.works_for_saga
                if (step.is_closed or step.is_left_behind) and not is_needed and step.holder is not None:
                    message = "stopping: no longer waiting for step %s of %s (%s), which its handler has given up"
                    logger.warning(message, step.name, step.invocation.path, step.invocation.id)
                    step.holder.drop_running([step])

    def _report(self) -> None:
        detached = self._steps.detached
        if running := detached.running_steps():
            what, names = "running steps", [f"{step.name} of {_describe(step.invocation)}" for step in running]
        elif unclaimed := detached.awaiting_adoption():
            what, names = "a node to take the results of steps", list(map(_describe, unclaimed))
        else:
            what, names = "handlers", list(map(_describe, self._open_invocations()))
        if names:
            more = f" and {len(names) - NAMED_MAX:,} more" if len(names) > NAMED_MAX else ""
            shown = ", ".join(sorted(names)[:NAMED_MAX]) + more
            self._log("stopping: waiting for %s: %s; %s", what, shown, self._way_out)


def _describe(invocation: Invocation) -> str:
    return f"{invocation.path} ({invocation.id})"
