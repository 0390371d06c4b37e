"""Finds the steps that a handler leaves behind before they have begun. A step begins when its handler next waits."""

from __future__ import annotations

from holdfast._handler.attempt.core import Core
from holdfast._handler.journal.rules import MISTAKE_RULES


def describe_unawaited_steps(core: Core) -> str | None:
    """Return what is wrong if the handler ends now, or None if that loses no step.

    The handler may have waited for a step that has not begun: it has lost a race against a result that was there
    already. That depends on timing, so only the steps since the last wait count.
    """
    journal = core.journal
    if journal.rules < MISTAKE_RULES or journal.commands_left:
        return None
    names = [
        step.name
        for step in core.steps.new_steps
        if not (step.is_settled or step.after or core.runner.has_waited_since(step.future))
    ]
    if not names:
        return None
    advice = "`await` before ctx.run" if core.definition.is_async else "`.result()` after ctx.run(...)"
    return (
        f"{core.invocation.path} ends without awaiting {', '.join(dict.fromkeys(names))}, so the step would not run: "
        f"write {advice}, or cancel() its future if the step is not needed"
    )


def withdraw_new_steps(core: Core) -> None:
    """Drop the unsent commands from the first step on that has not begun.

    Corrected code may await that step, give it another reference or leave it out, none of which would match them.
    """
    first = next((step.command_index for step in core.steps.new_steps if not step.again), None)
    if first is not None and core.journal.withdraw(first):
        core.steps.new_steps = [step for step in core.steps.new_steps if step.again]
