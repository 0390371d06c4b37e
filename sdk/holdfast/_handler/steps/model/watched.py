"""What is known about a step's data as the handler passed it.

*Bound values* are those in closures and defaults. A replay repeats the handler's own changes to them, so those don't
count: `HandlerTurns` compares the values whenever the handler runs. Any other change may be the failed step's.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from sys import getrefcount
from threading import Thread
from types import CellType
from typing import Any, NamedTuple
from weakref import ref

from holdfast._handler.sameness.contents import Contents
from holdfast._handler.sameness.fingerprint import Argument
from holdfast._handler.sameness.streams import Stream

OBSERVED_MEMBERS_MAX = 2_048
"""Most members that are compared around each turn of a handler, in about 0.3 ms. A fan-out has a turn for each step."""
_MEMBERS_PER_VALUE = 32
_CONTAINERS = frozenset((list, dict, set, deque, defaultdict))
"""The length of a subclass may be computed by the application's code."""


class Use:
    """Exists for as long as unfinished steps hold a value."""

    __slots__ = ("__weakref__", "first_length", "first_step", "is_shared", "reference")

    def __init__(self, value: Any, first_step: int) -> None:
        self.reference = (value,)  # This keeps the value's id from being used again.
        self.first_step = first_step  # a completion id
        self.first_length = len(value) if type(value) in _CONTAINERS else None
        self.is_shared = False  # Several steps have held it at the same time.

    @property
    def may_hold_results(self) -> bool:
        """Whether it is a container that several steps have held, and that has grown."""
        return self.is_shared and self.first_length is not None and len(self.reference[0]) > self.first_length


@dataclass(eq=False)
class BoundValue:
    """Steps that begin together have the same one for a value."""

    reference: tuple[object]  # to the value
    contents: Contents
    streams: Sequence[Stream]
    uses: Mapping[int, Use]  # by the ids of the value, of its streams, and of its parts unless it is large
    is_shared: bool = False  # Several steps have begun with it.
    has_missed_turn: bool = False  # The handler has run since it was read, and it was not compared around that turn.

    @property
    def value(self) -> object:
        return self.reference[0]

    def share(self) -> None:
        if not self.is_shared:
            self.is_shared = True
            for use in self.uses.values():
                use.is_shared = True

    def changed_parts(self) -> Iterator[object]:
        """Yield the parts and streams that may have changed. Clear cached properties that only its step has used."""
        yield from (each.value for each in self.streams if each.has_moved or each.hides_use)
        self.contents.compare(with_opaque=True)
        for part in self.contents.parts:
            if part.is_changed or (part.cached and not self._is_private(part.value)):
                yield part.value
            elif part.cached:
                part.clear_cached()

    def _is_private(self, part: object) -> bool:
        use = self.uses.get(id(part))
        return use is not None and not use.is_shared and not self.has_missed_turn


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
    threads: frozenset[Thread]  # those of the process before the step began; likewise

    def count_references(self) -> None:
        """Call this just before the step starts."""
        self.counts[:] = self._count()

    def _count(self) -> list[int]:
        if not (uses := self._uses()) and not self.cells:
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


class AgentData(NamedTuple):
    """What one execution of an agent's step has passed to `adapters.watch_data`."""

    values: list[tuple[str, object, BoundValue]]  # each with its name, and with the object that it belongs to
    threads: frozenset[Thread]  # as in `Watched`
