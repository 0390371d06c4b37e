"""Tells who has added entries to a list, a dict or a set that parallel steps hold.

A replay would lose the entries of the steps that have succeeded, and a retry in place would repeat those of the failed
one. So the lengths are compared around each turn of an ``async def`` step. A thread has no turns. Its entries count as
the failed step's, unless the container behaves like one in which steps collect their results.

No entry is ever removed for a retry, because it may record work that is done, such as a mail that was sent.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Awaitable, Generator, Sequence
from types import coroutine
from typing import Any

CONTAINERS = frozenset((list, dict, set, deque, defaultdict))
"""The length of a subclass may be computed by the application's code."""
FOLLOWED_MAX = 32
"""Among how many of a value's outermost parts a step follows the shared containers, for 0.05 µs each in every turn."""


class Additions:
    """Those to one container, since the first of the steps that hold it began. The keys are completion ids."""

    __slots__ = ("_added", "_at_failure", "_explained", "_first_length", "_may_hold_results", "part")

    def __init__(self, part: Any, first_length: int) -> None:
        self.part = part
        self._first_length = self._explained = first_length  # The latter grows with the entries of the turns.
        self._may_hold_results = not first_length
        self._added: dict[int, int] = {}  # the number of entries from the turns of each step
        self._at_failure: dict[int, int] = {}  # the length, if all entries until then may be the failed step's

    def note_turn(self, step: int, length_before: int) -> None:
        added = len(self.part) - length_before
        self._added[step] = self._added.get(step, 0) + added
        self._explained += added

    def note_end(self) -> None:
        """Call this when a step gets its result."""
        self._may_hold_results |= len(self.part) > self._first_length

    def note_failure(self, step: int) -> None:
        if not self._may_hold_results:
            self._at_failure[step] = len(self.part)

    def has_grown_by_others(self, failed: int) -> bool:
        """Like `has_others_than`, but only if there are more entries than at first."""
        return len(self.part) > self._first_length and self.has_others_than(failed)

    def has_others_than(self, failed: int) -> bool:
        """Return whether a replay may lose entries that the retry of this step would not add again."""
        if own := self._added.get(failed):
            return len(self.part) > self._first_length + own
        return self._explained > self._first_length or len(self.part) > self._at_failure.get(failed, -1)


@coroutine
def in_turns(work: Awaitable[Any], step: int, followed: Sequence[Additions]) -> Generator[Any, Any, Any]:
    """Await a step's coroutine, and note what it adds between any two of its waits."""
    turns, parts = work.__await__(), [each.part for each in followed]
    error: BaseException | None = None
    while True:
        before = [*map(len, parts)]
        try:
            awaited = turns.send(None) if error is None else turns.throw(error)
        except StopIteration as end:
            return end.value
        finally:
            error = None
            if before != [*map(len, parts)]:
                for additions, length in dict(zip(followed, before, strict=True)).items():
                    if len(additions.part) > length:
                        additions.note_turn(step, length)
        try:
            yield awaited
        except BaseException as thrown:  # noqa: BLE001 - it is passed on
            error = thrown
