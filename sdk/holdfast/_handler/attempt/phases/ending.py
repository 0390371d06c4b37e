"""Holds the output of a run that has failed back until its steps have ended, and records their successes.

Otherwise a failure handler or a reset would run beside those steps, or repeat them. The steps are asked to stop. The
wait has no command, so an attempt that takes the steps over simply waits again.
"""

# Fields replace the read-only properties of `Phase`.
# pyright: reportIncompatibleMethodOverride=false

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from holdfast._handler.attempt.attempt import Attempt
from holdfast._handler.attempt.core import Core
from holdfast._handler.attempt.outgoing import END
from holdfast._handler.attempt.phases.winding_down import WindingDown
from holdfast._handler.capacity.threads import when_all_ended
from holdfast._handler.journal.rules import STOP_RULES
from holdfast._handler.runners.handling import is_group_failure
from holdfast._handler.steps.model.wait_table import Event
from holdfast.context import Context
from holdfast_proto.features.endings import StandingWork


def end_after_steps(attempt: Attempt, core: Core, context: Context, error: BaseException | None) -> None:
    """Send the handler's last commands, but hold its output if its end waits for steps."""
    journal, executor, event = core.journal, core.environment.steps, _kind_of_end(core, error)
    attempt.out.report_unbegun([*core.steps.new_steps, *(() if attempt.steps is None else attempt.steps.executing)])
    if event is None:
        attempt.end(END)
        return
    waiters: dict[int, Any] = journal.completions.waiters
    awaited = {
        number
        for number in journal.completions.open_steps()
        if event is Event.GROUP_END or waiters[number].is_of_failed_run or not waiters[number].done()
    }
    leftovers = executor.abandoned.awaitable_jobs(core.invocation.id, awaited)
    if not ((attempt.steps is not None and attempt.steps.finish_running(event)) or leftovers):
        attempt.end(END)
        return
    steps = attempt.create_steps()
    attempt.phase = ending = Ending(attempt, steps, core=core, context=context, output=journal.take_output())
    if followers := journal.completions.take_followers():  # They leave with the output at the latest.
        attempt.out.defer_commands(followers[0].frame)
    attempt.out.send_commands()
    steps.forget_failures()
    ending.stop_steps(spares_sagas=False)
    if leftovers:
        ending.withdraw_wait = when_all_ended(leftovers, ending.leftovers_ended)
    steps.begin_nothing_more()
    attempt.phase.end_if_idle()


def _kind_of_end(core: Core, error: BaseException | None) -> Event | None:
    """Return the row of `wait_table`, or None if nothing waits. A handler that returns has given its steps up."""
    cancellation = core.journal.cancellation
    if cancellation.received > 1 or core.invocation.standing_work & StandingWork.ABANDONED_STEP:
        return None  # With that flag, a saga has waited in vain.
    if cancellation.delivered and core.journal.rules < STOP_RULES:
        return Event.GROUP_END
    if error is None:
        return None
    return Event.GROUP_END if is_group_failure(error) and not cancellation.delivered else Event.END


class Ending(WindingDown, kw_only=True):
    core: Core
    context: Context
    output: list[bytes]
    withdraw_wait: Callable[[], None] | None = None
    """Set while it waits for what earlier executions of its steps have left running."""

    @property
    def is_blocked(self) -> bool:
        return False

    def leftovers_ended(self) -> None:
        self.withdraw_wait = None
        self.end_if_idle()

    def end_if_idle(self) -> None:
        if self.withdraw_wait is None:
            super().end_if_idle()

    def end(self) -> None:
        self.attempt.end(END, self.output)

    def release_output(self) -> bool:
        self.end()
        return True

    def close(self) -> None:
        super().close()
        if self.withdraw_wait is not None:
            self.withdraw_wait()
