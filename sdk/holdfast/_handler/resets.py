"""Gives a handler that was reset other awakeables, and perhaps other random values, beyond the kept commands.

Up to a `ResetPoint` the handler replays, and must get what it had. Later resets may lie earlier in the journal, so the
latest one that the handler has passed applies.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from random import Random
from typing import Any

import msgspec

from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.step_identity import arguments_field, references_in
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.protocol_pb2 import IssuedAt


class Reference(msgspec.Struct, gc=False):
    """A value of ``ctx.uuid()``, as far as a saga must describe it to a later reset."""

    position: int
    """The number of commands that preceded it."""
    step: int = 0
    """The completion id of the first step that got it; 0 if none has."""
    is_sent: bool = False
    """Whether a call has carried it."""
    is_undone: bool = False


class References(dict[bytes, Reference]):
    """The references of one attempt, by their digits."""

    def give_to_step(self, passed: list[bytes], step: int, position: int) -> bytes:
        """Note the references that a step gets. Return the mark for its command, if one was drawn before another."""
        for each in passed:
            self[each].step = self[each].step or step
        drawn = min(self[each].position for each in passed)
        return IssuedAt(drawn_after=drawn).SerializeToString() if drawn < position else b""

    def give_to_call(self, parameter: bytes) -> None:
        """Note the references in a call's argument."""
        for each in references_in(parameter, self):
            self[each].is_sent = True

    def undo(self, action: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> int | None:
        """Note the references that an undo gets. Return the position of the first that a step or a call has got."""
        passed: list[bytes] = []
        arguments_field(action, args, kwargs, self, passed)
        for each in passed:
            self[each].is_undone = True
        return min((self[each].position for each in passed if self[each].step or self[each].is_sent), default=None)

    def steps_not_undone(self, since: int) -> list[int]:
        """Return the steps that got a reference which was drawn from this position on, and which no undo got."""
        return [each.step for each in self.values() if each.step and each.position >= since and not each.is_undone]


class Resets:
    """The reset points of one attempt. A reset's number counts from 1, and 0 stands for none."""

    def __init__(self, journal: Journal, points: Sequence[ep.ResetPoint], seed: int) -> None:
        self._journal = journal
        self._points = list(points)
        self._seed = seed
        self._renewed: dict[Random, int] = {}  # The reset for which each generator was last seeded.
        self._numbered_for = 0

    def renew(self, generator: Random, task_seed: str = "") -> None:
        """Seed the generator anew if the handler has passed a reset that asks for that."""
        number = self._latest_passed(renews=True)
        if number != self._renewed.get(generator, 0):
            self._renewed[generator] = number
            generator.seed(f"{self._seed} {task_seed} reset {number}")

    def renumber_awakeables(self) -> int:
        """Move the main task's awakeables to the range of the reset that applies, and return that reset's number."""
        number = self._latest_passed()
        if number != self._numbered_for:
            self._numbered_for = number
            self._journal.number_awakeables_from(self._points[number - 1].awakeables)
        return number

    def _latest_passed(self, renews: bool = False) -> int:
        position = self._journal.position
        passed = (
            number
            for number, point in enumerate(self._points, 1)
            if point.commands <= position and (point.renews or not renews)
        )
        return max(passed, default=0)
