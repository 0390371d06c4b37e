"""The edits that steps have made to one part, kept so that any of them can be committed or undone without the others.

A content is what some of the edits give, in the order in which they were made. With all of them, it is that of the
working copy. An edit of a list refers to an item instead of an index, which the edits of other steps would shift.

An edit is *relative* if it adds to a number. So ``balance -= 30`` can be undone, or left out of another step's
record, although that step has subtracted from the result. Any other assignment replaces the value, however alike.
"""

# These values have any type, so the members of a container are unknown.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false, reportUnknownMemberType=false

from __future__ import annotations

from collections.abc import Collection, Container
from contextlib import suppress
from dataclasses import dataclass, field
from operator import is_
from typing import Any, ClassVar

from holdfast._values.classes.rows import is_row_class
from holdfast.adapters import began_on_earlier_sdk
from holdfast.agents._recording.values import AGENT_RULES
from holdfast.agents._shared_data.alignment import align
from holdfast.agents._shared_data.changes import NUMBERS, Change, differences, moved_keys, perform


@dataclass(eq=False, slots=True)
class Edit:
    change: Change
    writers: set[object]
    """Those that may have made it. The first of them that commits records it."""
    previous: Any = None
    """The value that a relative edit has replaced, or None."""
    dependents: set[object] = field(default_factory=set[object])
    """The writers that have changed a part which it has put in. They can't be recorded without it."""
    is_neutral: bool = False
    """Whether it puts in a container whose items are all edits of their own."""
    is_committed: bool = False

    @property
    def is_separable(self) -> bool:
        return self.is_neutral or self.previous is not None

    def apply(self, content: Any, missing: int | None) -> None:
        """``missing`` is the number to add to if the key is absent. With None, the value is set as it is."""
        operation, key, value = self.change
        previous = self.previous
        if previous is not None and type(now := content.get(key[0], missing)) in NUMBERS and now != previous:
            with suppress(TypeError):  # A Decimal and a float can't be added.
                value = now + (value - previous)
        perform(content, [operation, key, value])


class History:
    """The edits of a dict, a set or an object."""

    _MISSING: ClassVar[int | None] = 0

    def __init__(self, part: Any, content: Any) -> None:
        self.part = part
        self.committed: Any = content.copy()
        """What the handler's part will hold once it has applied all records so far."""
        self.restart(content)

    def restart(self, content: Any) -> None:
        """Forget the edits, none of which may be pending. ``content`` is that of the working copy."""
        self.edits: list[Edit] = []
        self._base = content.copy()

    def note(self, before: Any, after: Any, writers: Collection[object]) -> list[Edit]:
        """Add and return the edits that lead from one content of the working copy to the next."""
        edits = [self._edit(change, before, writers) for change in self._differences(before, after)]
        self.edits += edits
        return edits

    def undo(self, edits: Container[Edit]) -> Any:
        """Drop some edits, and return the new content of the working copy."""
        self.edits = [edit for edit in self.edits if edit not in edits]
        return self._content(self.edits)

    def preview(self, own: Container[Edit]) -> tuple[Any, list[Change]]:
        """Return the committed content after a commit of these edits, and the changes that lead to it."""
        before, after = self.committed, self._content([each for each in self.edits if each.is_committed or each in own])
        changes = [edit.change for edit in self.edits if edit in own]
        keys = {key for change in changes for key in change[1]}
        if is_row_class(self.part.__class__):  # What a row has yet to save depends on each edit.
            before = before.copy()
            for change in changes:
                perform(before, change)
        else:
            changes = []
        if type(after) is not set or after != before:  # A sum is a new object each time, also under other keys.
            changes += (each for each in self._differences(before, after) if keys.issuperset(each[1]))
        return after, changes

    def is_built_on(self, edits: Container[Edit]) -> bool:
        """Return whether another edit has replaced or removed a value that one of these has set."""
        latest: dict[Any, Edit] = {}
        for edit in (each for each in self.edits if each.change[0] in ("set", "delete")):
            earlier, latest[edit.change[1][0]] = latest.get(edit.change[1][0], edit), edit
            follows = earlier in edits and edit not in edits and earlier.change[0] == "set"
            if follows and not (earlier.is_separable and edit.is_separable):
                return True
        return False

    def _content(self, edits: list[Edit]) -> Any:
        content = self._base.copy()
        for edit in edits:
            edit.apply(content, self._MISSING)
        return content

    def _differences(self, before: Any, after: Any) -> list[Change]:
        keeps_order = isinstance(self.part, dict) and not began_on_earlier_sdk(AGENT_RULES)
        keys = moved_keys(before, after) if keeps_order else []
        return [*differences(before, after), *([["move", [], keys]] if keys else [])]

    def _edit(self, change: Change, before: Any, writers: Collection[object]) -> Edit:
        edit = Edit(change, set(writers))
        operation, key, value = change
        if operation == "set":
            old = before.get(key[0], 0)
            if type(old) in NUMBERS and type(value) in NUMBERS:
                edit.previous = old
        return edit


class ListHistory(History):
    """The edits of a list or deque. They treat it as a dict from a number for each item to its value.

    The order is that of *places*, which are numbers too. An item is at the place with its own number, until an edit
    gives it another one. A place that is left stays, so that an undo finds it between the same neighbours."""

    _MISSING = None

    def restart(self, content: Any) -> None:
        self.edits = []
        self._base = dict(enumerate(content))
        self._order = list(self._base)  # all places
        self._items = list(self._base)  # those of the working copy
        self._has_only_appends = True

    def note(self, before: Any, after: Any, writers: Collection[object]) -> list[Edit]:
        if len(after) >= len(before) and all(map(is_, before, after)):
            new = [*range(len(self._order), len(self._order) + len(after) - len(before))]
            self._order, self._items = self._order + new, self._items + new
            edits = [
                Edit(["set", [item], value], set(writers))
                for item, value in zip(new, after[len(before) :], strict=True)
            ]
        else:
            self._has_only_appends = False
            values = dict(zip(self._items, before, strict=True))
            changes = self._rearrange(before, after)
            sets = {key[0]: value for operation, key, value in changes if operation == "set" and key[0] in values}
            # If an overwritten value is back at another index, the numbers may have been moved, and not added to.
            may_add = len(after) == len(before) and {id(values[item]) for item in sets}.isdisjoint(
                map(id, sets.values())
            )
            edits = [
                self._edit(each, values, writers) if may_add and each[1][0] in sets else Edit(each, set(writers))
                for each in changes
            ]
        self.edits += edits
        return edits

    def _rearrange(self, before: Any, after: Any) -> list[Change]:
        """Give places to the items that are new or have moved, and return all changes."""
        (sources, moved), places = align(before, after), _places(self.edits)
        changes: list[Change] = []
        items: list[int] = []
        preceding: dict[int, list[int]] = {}  # the new places before an old one
        waiting: list[int] = []
        place = len(self._order)
        for source, value in zip(sources, after, strict=True):
            items.append(item := place if source is None else self._items[source])
            if source is None or before[source] is not value:
                changes.append(["set", [item], value])
            if source in moved:
                changes.append(["place", [item], place])
            if source is None or source in moved:
                waiting.append(place)
                place += 1
            elif waiting:
                is_first = len(waiting) == len(items) - 1
                preceding[self._order[0] if is_first else places.get(item, item)], waiting = waiting, []
        changes += (["delete", [item], None] for item in set(self._items).difference(items))
        order = [each for old in self._order for each in (*(preceding.get(old) or ()), old)]
        self._order, self._items = order + waiting, items
        return changes

    def undo(self, edits: Container[Edit]) -> Any:
        content = super().undo(edits)
        self._items = list(content)
        return list(content.values())

    def preview(self, own: Container[Edit]) -> tuple[Any, list[Change]]:
        if self._has_only_appends:  # To insert them, a record would replace the list, and what a hook has appended.
            after = self.committed + [edit.change[2] for edit in self.edits if edit in own]
        else:
            after = list(self._content([each for each in self.edits if each.is_committed or each in own]).values())
        return after, list(differences(self.committed, after))

    def _content(self, edits: list[Edit]) -> Any:
        values, places = super()._content([edit for edit in edits if edit.change[0] != "place"]), _places(edits)
        items = {places.get(item, item): item for item in values}
        return {items[place]: values[items[place]] for place in self._order if place in items}


def _places(edits: list[Edit]) -> dict[int, int]:
    return {edit.change[1][0]: edit.change[2] for edit in edits if edit.change[0] == "place"}
