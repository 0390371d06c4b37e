"""What is known about a step's data as the handler passed it, and what a change in a *bound value* means for a retry.

Bound values are those in closures and defaults. A retry runs in place at once only if they are provably UNCHANGED, or
if a replay would lose what other steps have collected. Otherwise it waits for the replay. Other steps may be waiting
for the retry, so that wait has a limit unless the failed step must have made the change::

    change                               only this step holds the part    a parallel step holds it too
    a file or an iterator was used up    CHANGED                          CHANGED
    OVERWRITTEN                          CHANGED                          DOUBTFUL
    APPENDED, or a file was written      CHANGED                          KEPT, or UNPROVEN if no other step has added
    FILLED                               UNPROVEN                         likewise
    none, but not all can be read        UNPROVEN                         UNPROVEN

A shared container to which other steps have added is COLLECTED, whatever else has happened to it.

A replay repeats the handler's own changes, so those don't count: `HandlerTurns` compares the values whenever the
handler runs. A change that may be the handler's is at most DOUBTFUL.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum, auto
from itertools import islice
from sys import getrefcount
from types import CellType
from typing import Any, NamedTuple
from weakref import ref

from holdfast._handler.sameness.contents import Change, Contents
from holdfast._handler.sameness.fingerprint import Argument
from holdfast._handler.sameness.streams import Stream
from holdfast._handler.steps.model.additions import CONTAINERS, FOLLOWED_MAX, Additions

OBSERVED_MEMBERS_MAX = 2_048
"""Most members that are compared around each turn of a handler, in about 0.3 ms. A fan-out has a turn for each step."""
_MEMBERS_PER_VALUE = 32


class Verdict(IntEnum):
    """Of the verdicts on a step's parts, the highest counts."""

    UNCHANGED = auto()
    UNPROVEN = auto()
    """Nothing shows that the retry would get wrong data. It waits for a replay, but only for a limited time."""
    KEPT = auto()
    """A replay may lose what other steps have collected. So the retry runs at once, with a warning."""
    DOUBTFUL = auto()
    """Data is gone, perhaps through another step or the handler. The retry waits for a limited time."""
    COLLECTED = auto()
    """Like KEPT, but the entries of other steps were seen in a container. Losing those is worse than a doubt."""
    CHANGED = auto()

    @property
    def is_doubt(self) -> bool:
        return self in (UNPROVEN, DOUBTFUL)


UNCHANGED, UNPROVEN, KEPT, DOUBTFUL, COLLECTED, CHANGED = Verdict


class Use:
    """Exists for as long as unfinished steps hold a value."""

    __slots__ = ("__weakref__", "additions", "first_length", "first_step", "is_shared", "reference")

    def __init__(self, value: Any, first_step: int) -> None:
        self.reference = (value,)  # This keeps the value's id from being used again.
        self.first_step = first_step  # a completion id
        self.first_length = len(value) if type(value) in CONTAINERS else None
        self.is_shared = False  # Several steps have held it at the same time.
        self.additions: Additions | None = None  # of a container that is shared

    def share(self) -> None:
        if not self.is_shared:
            self.is_shared = True
            if self.first_length is not None:
                self.additions = Additions(self.reference[0], self.first_length)


@dataclass(eq=False)
class BoundValue:
    """Steps that begin together have the same one for a value."""

    reference: tuple[object]  # to the value
    contents: Contents
    streams: Sequence[Stream]
    uses: Mapping[int, Use]  # by the ids of the value, of its streams, and of its parts unless it is large
    is_shared: bool = False  # Several steps have begun with it.
    _followed: list[Additions] | None = None  # once it `is_shared`, after which it does not change
    has_had_turn: bool = False  # The handler has run since it was read.
    has_missed_turn: bool = False  # It was not compared around such a turn.

    @property
    def value(self) -> object:
        return self.reference[0]

    def share(self) -> None:
        if not self.is_shared:
            self.is_shared = True
            for use in self.uses.values():
                use.share()
            self._followed = self.followed()

    def followed(self) -> list[Additions]:
        """Return those of the outermost containers that several steps hold."""
        if self._followed is not None:
            return self._followed
        return [use.additions for use in islice(self.uses.values(), FOLLOWED_MAX) if use.additions is not None]

    def verdicts(self, failed: int) -> Iterator[tuple[object, Verdict]]:
        """Yield the parts and streams that may have changed, each with its verdict for the step with this id."""
        for stream in self.streams:
            if stream.is_used_up:
                yield stream.value, CHANGED
            elif stream.has_moved:
                yield stream.value, self._verdict(failed, stream.value, Change.APPENDED, not self.has_had_turn)
            elif stream.hides_use:
                yield stream.value, UNPROVEN
        self.contents.compare(with_opaque=True)
        for part in self.contents.parts:
            if part.change is not None:
                may_be_handlers = self.has_had_turn if part.is_opaque else self.has_missed_turn
                is_certain = not (may_be_handlers or part.is_of_client)
                yield part.value, self._verdict(failed, part.value, part.change, is_certain)

    def _verdict(self, failed: int, part: object, change: Change, is_certain: bool) -> Verdict:
        use = self.uses.get(id(part))
        if not (use or self.uses[id(self.value)]).is_shared:
            return UNPROVEN if change is Change.FILLED else CHANGED if is_certain else DOUBTFUL
        additions = None if use is None else use.additions
        if additions is not None and additions.has_grown_by_others(failed):
            return COLLECTED
        if change is Change.OVERWRITTEN:
            return DOUBTFUL
        return KEPT if additions is None or additions.has_others_than(failed) else UNPROVEN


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
    cells: Sequence[tuple[CellType, BoundValue]]  # A function that the step defines refers to these, not to the values.
    counts: list[int]  # of the references to its cells and parts; see `leftover_work`

    @property
    def values(self) -> list[object]:
        return [each.value for each in self.explicit] + [each.value for _, each in self.bound]

    def followed(self) -> list[Additions]:
        """One that two variables hold may occur twice."""
        found: list[Additions] = []
        for _, value in self.bound:
            found += value.followed()
        return found

    def count_references(self) -> None:
        """Call this just before the step starts."""
        self.counts[:] = self._count()

    def _count(self) -> list[int]:
        if not (uses := self._uses()):
            return []
        return [getrefcount(use.reference[0]) for use in uses] + [getrefcount(each[0]) for each in self.cells]

    def _uses(self) -> list[Use]:
        """Leave out the values that several steps have begun with, which may be large."""
        uses = [*self.uses.values()]
        for _, value in self.bound:
            if not value.is_shared:
                uses += value.uses.values()
        return uses

    def with_new_referrers(self) -> list[object]:
        """Return the unshared parts to which more objects refer than at `count_references`."""
        uses = self._uses() + [value.uses[id(value.value)] for _, value in self.cells]
        compared = zip(uses, self.counts, self._count(), strict=True)
        return [use.reference[0] for use, before, now in compared if now > before and not use.is_shared]

    @property
    def references(self) -> object:
        """The objects through which it refers to the values. Keeping them prolongs no `Use`."""
        bound = [each for _, each in self.bound]
        uses = [use.reference for uses in (self.uses, *(each.uses for each in bound)) for use in uses.values()]
        values = [(each.reference, each.contents, each.streams) for each in bound]
        return self.explicit, uses, values, [cell for cell, _ in self.cells]
