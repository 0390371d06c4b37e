"""Stops a handler whose line draws the same literal name of ``ctx.uuid`` again.

One name gives one UUID, so a provider would ignore the second payment of a loop. Numbering the draws is no remedy,
because that would part a refund from its charge. These draws repeat a reference on purpose, and are left alone:

* a computed name, or another ``item``;
* a draw that is combined with a variable, and so is only a part of the key;
* a draw at another place than the name's first, as for a refund or an inquiry;
* a draw after some work has failed or was given up, or a wait has timed out, as in a retry;
* the draws of one step, in any of its executions.
"""

from __future__ import annotations

import sys
from types import CodeType, FrameType
from typing import cast

import msgspec

from holdfast._calls.call_sites import is_combined_with_variable, is_literal_name, position_at
from holdfast._handler.attempt.attempt import Attempt
from holdfast._handler.attempt.core import Core
from holdfast._handler.diagnostics.location import OWNERS, innermost
from holdfast._handler.diagnostics.warnings import warn_once
from holdfast._handler.journal.mistakes import stop_for_mistake
from holdfast._handler.journal.rules import MISTAKE_RULES
from holdfast._handler.steps.model.references import STEP_DRAWS, StepOrigin
from holdfast.errors import UsageError

_ISSUING = frozenset(("call", "call_by_name", "commit", "publish", "run", "send", "send_by_name", "step", "undo"))

_Place = list[tuple[CodeType, int]]


class _Draw(msgspec.Struct):
    place: _Place
    step: int  # The position of the step that has drawn it; 0 for the handler.
    setbacks: int  # As in `ErrorOrigins`, at the latest draw from this place.


class RepeatedDraws:
    """The first draw of each name in one attempt."""

    def __init__(self, core: Core) -> None:
        self._journal = core.journal
        self._invocation = core.invocation
        self._first: dict[tuple[str, int | None], _Draw] = {}

    def check(self, name: str, item: int | None) -> None:
        """Check the draw of the code that has called ``ctx.uuid``."""
        frame = sys._getframe(2)  # pyright: ignore[reportPrivateUsage]
        journal, draws = self._journal, STEP_DRAWS.get()
        # A replay skips recorded steps, so a step can't tell then where the name was drawn first.
        if name not in frame.f_code.co_consts or (draws is not None and journal.has_commands):
            return
        setbacks = self._invocation.error_origins.setbacks + journal.cancellation.delivered
        draw = _Draw(_place_of(frame), 0 if draws is None else draws.origin.position, setbacks)
        first = self._first.setdefault((name, item), draw)
        if first is draw or (draw.step and draw.step == first.step) or not _is_same(first.place, draw.place):
            return
        if first.setbacks != setbacks:
            first.step, first.setbacks = draw.step, setbacks
            return
        if journal.rules < MISTAKE_RULES or not is_literal_name(frame.f_code, frame.f_lasti, name, item is not None):
            return
        if is_combined_with_variable(frame.f_code, frame.f_lasti):
            return
        problem = (
            f"ctx.uuid({name!r}) is drawn again, in {innermost(frame)}, and gives the same UUID. Is this the same work "
            "again, as in a retry? Then draw it once, before the loop, and keep it in a variable. Or is it new work, "
            "which the other system would take for a repeat? Then number the name, as in "
            f'ctx.uuid(f"{name} {{number}}" if number else "{name}"), which keeps the first reference of this run'
        )
        if draws is None:
            stop_for_mistake(journal, problem)
        elif self._can_pause(draws.origin):
            draws.origin.refusal = UsageError(problem)
            raise draws.origin.refusal
        else:
            warn_once(
                "a step draws a name of ctx.uuid again, in %s: for the same work, draw it once before the loop; for "
                "new work, put the item's id or number into the name"
            )

    def _can_pause(self, origin: StepOrigin) -> bool:
        """Return False for a step that an error would fail for good, so that its handler might fall back or undo."""
        attempt = cast("Attempt | None", self._invocation.active_attempt)
        steps = () if attempt is None or attempt.steps is None else tuple(attempt.steps.executing)
        return any(step.origin is origin and not (step.policy.at_most_once or step.is_last_attempt) for step in steps)


def _place_of(frame: FrameType) -> _Place:
    """Return where the frame is. A helper that only supplies the reference is one place for each of its callers."""
    place = [(frame.f_code, frame.f_lasti)]
    while _ISSUING.isdisjoint(frame.f_code.co_names) and (outer := frame.f_back) is not None:
        if OWNERS[outer.f_code.co_filename] is None:
            break
        frame = outer
        place.append((frame.f_code, frame.f_lasti))
    return place


def _is_same(one: _Place, other: _Place) -> bool:
    """Offsets can't tell, because Python compiles the condition of a ``while`` twice."""
    return one == other or [position_at(*each) for each in one] == [position_at(*each) for each in other]
