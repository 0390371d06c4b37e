"""Gives a handler that was reset other awakeables, and perhaps other random values, beyond the kept commands.

Up to a `ResetPoint` the handler replays, and must get what it had. Later resets may lie earlier in the journal, so the
latest one that the handler has passed applies.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

from holdfast._handler.journal.journal import Journal
from holdfast_proto import endpoint_pb2 as ep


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
