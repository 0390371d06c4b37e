"""Decides what happens when the code in a step runs a durable agent. A step can't start further steps."""

from __future__ import annotations

from contextvars import ContextVar
from typing import NamedTuple

from holdfast import Context, NotDurable, TerminalError
from holdfast.adapters import is_in_step
from holdfast.agents._options import AgentOptions
from holdfast.agents._recording.errors import FRAMEWORK_ERROR_CODE


class EnclosingStep(NamedTuple):
    name: str
    can_move: bool = False
    """Whether its function runs again as handler code if it raises `HandlerNeeded`."""


ENCLOSING_STEP: ContextVar[EnclosingStep | None] = ContextVar("holdfast_enclosing_step", default=None)
"""The step of an agent in which this code runs."""


class HandlerNeeded(BaseException):
    """Ends a step whose function has started a durable agent. The function's ``except Exception`` must not catch it."""


def needs_handler(error: BaseException) -> bool:
    """Return whether a function has failed in a step because it was written as handler code."""
    lacks_context = isinstance(error, AttributeError) and error.obj is None and hasattr(Context, error.name or "")
    return lacks_context or isinstance(error, HandlerNeeded | NotDurable)


def check_nesting(options: AgentOptions, repeats_tools: bool) -> None:
    """Call this before a durable agent runs outside of a handler. Raises TerminalError if it would lose a guarantee.

    ``repeats_tools`` is whether it has tools that would run again with the enclosing step.
    """
    if not is_in_step():
        return
    step = ENCLOSING_STEP.get()
    if step is not None and step.can_move:
        raise HandlerNeeded
    once = [name for name, each in options.get("tools", {}).items() if each.get("at_most_once")]
    given = [name for name, value in options.items() if name != "stream" and value]
    if once:
        loss = f"its at-most-once tool {once[0]} could run twice"
    elif step is not None and given:
        loss = f"its option {given[0]} would be ignored"
    elif step is not None and repeats_tools:
        loss = "its tools would run again whenever that step is retried"
    else:
        return
    if step is None:
        place, advice = "a step", "run it in the handler"
    else:
        place = f"the step {step.name}"
        option = f'{{"{step.name}": {{"durable": False}}}}'
        advice = f"pass tools={option} (for a graph's node, nodes=) to the outer agent's durable"
    raise TerminalError(
        f"a durable agent was started in {place}, where it has no steps of its own, so {loss}: {advice}",
        code=FRAMEWORK_ERROR_CODE,
    )
