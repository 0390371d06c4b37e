"""What is known about a step's data as the handler passed it, and what a change in a *bound value* means for a retry.

Bound values are those in closures and defaults. The handler and parallel steps often change them for good reasons, and
a replay would lose what those steps have collected there. So a retry waits without a limit only for a change that the
failed step must have made::

    change                               only this step holds the part    a parallel step holds it too
    a file or an iterator was used up    CHANGED                          CHANGED
    OVERWRITTEN                          CHANGED                          DOUBTFUL
    APPENDED, or a file was written      CHANGED                          KEPT
    FILLED                               DOUBTFUL                         KEPT

A replay repeats the handler's own changes, so those don't count: `HandlerTurns` compares the values whenever the
handler runs. A change that may be the handler's, or is below a private attribute, is at most DOUBTFUL. So is a value
that is too large to read or hides its state, and an iterator that hides its position.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum, auto
from typing import NamedTuple
from weakref import ref

from holdfast._handler.sameness.contents import Change, Contents
from holdfast._handler.sameness.fingerprint import Argument
from holdfast._handler.sameness.streams import Stream

OBSERVED_MEMBERS_MAX = 2_048
"""Most members that are compared around each turn of a handler, in about 0.3 ms. A fan-out has a turn for each step."""
_MEMBERS_PER_VALUE = 32


class Verdict(IntEnum):
    UNCHANGED = auto()
    KEPT = auto()
    """A replay may lose what other steps have collected. So the retry runs at once, with a warning."""
    DOUBTFUL = auto()
    """The retry waits for a replay, but only for a limited time."""
    CHANGED = auto()


UNCHANGED, KEPT, DOUBTFUL, CHANGED = Verdict


@dataclass(eq=False)
class Use:
    """Exists for as long as unfinished steps hold a value."""

    reference: tuple[object]  # This keeps the value's id from being used again.
    first_step: int  # a completion id
    is_shared: bool = False  # Several steps have held it at the same time.


@dataclass(eq=False)
class BoundValue:
    """Steps that begin together have the same one for a value."""

    reference: tuple[object]  # to the value
    contents: Contents
    streams: Sequence[Stream]
    uses: Mapping[int, Use]  # by the ids of the value, of its streams, and of its parts unless it is large
    is_shared: bool = False  # Several steps have begun with it.
    has_had_turn: bool = False  # The handler has run since it was read.
    has_missed_turn: bool = False  # It was not compared around such a turn.

    @property
    def value(self) -> object:
        return self.reference[0]

    def verdicts(self) -> Iterator[tuple[object, Verdict]]:
        """Yield the parts and streams that may have changed, each with its verdict."""
        for stream in self.streams:
            if stream.is_used_up:
                yield stream.value, CHANGED
            elif stream.has_moved:
                yield stream.value, self._verdict(stream.value, Change.APPENDED, is_certain=not self.has_had_turn)
            elif stream.hides_use:
                yield stream.value, DOUBTFUL
        self.contents.compare(with_opaque=True)
        for part in self.contents.parts:
            if part.change is not None:
                may_be_handlers = self.has_had_turn if part.is_opaque else self.has_missed_turn
                is_certain = not (may_be_handlers or part.is_private)
                yield part.value, self._verdict(part.value, part.change, is_certain=is_certain)

    def _verdict(self, part: object, change: Change, *, is_certain: bool) -> Verdict:
        if self.is_shared or self.uses.get(id(part), self.uses[id(self.value)]).is_shared:
            return DOUBTFUL if change is Change.OVERWRITTEN else KEPT
        return CHANGED if is_certain and change is not Change.FILLED else DOUBTFUL


class HandlerTurns:
    """Tells the handler's changes of bound values from those of steps, by comparing before and after it runs."""

    __slots__ = ("_is_open", "_values")

    def __init__(self) -> None:
        self._values: list[ref[BoundValue]] = []
        self._is_open = False

    def add(self, value: BoundValue) -> None:
        self._values.append(ref(value))

    def begin(self) -> None:
        if self._is_open:  # A handler in a thread is still running.
            return
        members_left, references, self._values = OBSERVED_MEMBERS_MAX, self._values, []
        for reference in references:
            if (value := reference()) is None:
                continue
            value.has_had_turn = True
            if (members := value.contents.members + _MEMBERS_PER_VALUE) > members_left:
                value.has_missed_turn = True
                continue
            members_left -= members
            value.contents.compare(with_opaque=False)
            self._values.append(reference)
        self._is_open = True

    def end(self) -> None:
        if self._is_open:
            self._is_open = False
            for reference in self._values:
                if (value := reference()) is not None:
                    value.contents.accept_changes()


class Watched(NamedTuple):
    explicit: Sequence[Argument]
    uses: Mapping[int, Use]  # by the ids of those arguments
    bound: Sequence[tuple[str, BoundValue]]  # with the names of their variables or parameters

    @property
    def references(self) -> object:
        """The objects through which it refers to the values. Keeping them prolongs no `Use`."""
        bound = [each for _, each in self.bound]
        uses = [use.reference for uses in (self.uses, *(each.uses for each in bound)) for use in uses.values()]
        return self.explicit, uses, [(each.reference, each.contents, each.streams) for each in bound]
