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
from holdfast._handler.journal.rules import ARGUMENT_RULES
from holdfast._handler.sameness.marks import arguments_field, references_in
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.protocol_pb2 import IssuedAt


class Reference(msgspec.Struct, gc=False):
    """A value of ``ctx.uuid()``, as far as a saga must describe it to a later reset."""

    position: int
    """The number of commands that preceded it."""
    first_user: int = 0
    """The number of the first command that got it, counted from 1; 0 if none has."""


class References(dict[bytes, Reference]):
    """The references of one attempt, by their digits."""

    def unused(self, passed: list[bytes]) -> list[bytes]:
        """Return those of ``passed`` that no command has got."""
        return [each for each in passed if not self[each].first_user]

    def give_to_step(self, passed: list[bytes], position: int) -> bytes:
        """Note the references that the command after ``position`` gets, and return the mark for it."""
        given = [self[each] for each in passed]
        shared = sorted({each.first_user for each in given if each.first_user})
        for each in given:
            each.first_user = each.first_user or position + 1
        return IssuedAt(drawn_after=min(each.position for each in given), shares_with=shared).SerializeToString()

    def give_to_call(self, parameter: bytes, position: int) -> bytes:
        """Like `give_to_step`, for the references in a call's argument."""
        passed = references_in(parameter, self)
        return self.give_to_step(passed, position) if passed else b""

    def undo(
        self, action: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any], began: int, journal: Journal
    ) -> int | None:
        """Return the position of the first reference of an undo that a command up to ``began`` has got.

        A step or call that a cancellation has refused has no command, but counts too."""
        passed: list[bytes] = []
        arguments_field(action, args, kwargs, self, passed, in_pieces=journal.rules >= ARGUMENT_RULES)
        refused = journal.cancellation.refused_references or ()
        used = (each for each in passed if 0 < self[each].first_user <= began or each in refused)
        return min((self[each].position for each in used), default=None)


class Resets:
    """The reset points of one attempt. A reset's number counts from 1, and 0 stands for none."""

    def __init__(self, journal: Journal, points: Sequence[ep.ResetPoint], seed: int) -> None:
        self._journal = journal
        self._points = list(points)
        self._seed = seed
        self._renewed: dict[Random, int] = {}  # The reset for which each generator was last seeded.
        self._numbered_for = 0

    @property
    def renewal(self) -> int:
        """The number of the latest reset that the handler has passed and that renews references."""
        return self._latest_passed(renews=True)

    def renew(self, generator: Random, task_seed: str = "") -> None:
        """Seed the generator anew if the handler has passed a reset that asks for that."""
        number = self.renewal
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
