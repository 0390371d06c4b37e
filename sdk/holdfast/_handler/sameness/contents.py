"""Tells which parts of the values in a step's closure and defaults have changed.

A fingerprint only says whether an argument is provably the same. That is too coarse for a closure, which holds whole
objects that the handler goes on changing, and parts that outlive it. So this module compares each *part*, such as a
list or an object, and can accept a change that a replay would repeat. `watched` does that.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterable
from functools import cached_property, partial
from inspect import getattr_static
from operator import is_
from types import CellType, FunctionType
from typing import Any

from holdfast._handler.sameness.fingerprint import MEMBERS_PER_OBJECT, are_equal
from holdfast._handler.sameness.lasting import LastingValues
from holdfast._handler.sameness.mutable_data import (
    SCALARS,
    attributes_of,
    bound_members,
    class_of,
    frozen_members,
    holds_mutable_data,
    is_module_level,
    named_members,
    nature_of,
    nature_of_class,
)
from holdfast._handler.sameness.opaque import OpaqueReader, is_immutable, is_read_by_attributes
from holdfast._handler.sameness.streams import Stream, is_stream
from holdfast._values.classes.handles import package_of

_ARCHIVE_PACKAGES = ("tarfile", "zipfile")
"""They seek before each read, so the position of their file does not matter."""
_DICT: Any = dict
_COLLECTIONS: tuple[Any, ...] = (list, deque, set)
_Members = tuple[list[Any], list[Any]]
"""The keys of a part, unless it is a sequence, and its values."""


class Part:
    """A container, an object, a variable's cell, or an opaque value, with what it held when it was last read."""

    __slots__ = ("cached", "is_changed", "is_opaque", "members", "value")

    def __init__(self, value: Any, members: _Members, *, is_opaque: bool) -> None:
        self.value = value
        self.members = members
        self.is_opaque = is_opaque
        """Whether it is read like a fingerprint, which is slow."""
        self.is_changed = False
        """Whether `Contents.compare` has found any change other than those in `cached`."""
        self.cached: tuple[str, ...] = ()  # the names of the cached properties that it has gained

    def clear_cached(self) -> None:
        """Undo the use of its cached properties, whose values the step may have changed as well."""
        for name in self.cached:
            _DICT.pop(vars(self.value), name, None)
        self.cached, self.members = (), _members_of(self.value)


def bound_data(function: Any, others: Iterable[Any], lasting: LastingValues) -> list[tuple[str, Any]]:
    """Return the defaults and variables that may hold data, of a step's function and of the functions in ``others``."""
    pending: list[tuple[str, Any]] = [("", each) for each in (function, *others)]
    found: list[tuple[str, Any]] = []
    seen = set[int]()
    for name, value in pending:  # It grows meanwhile.
        if (kind := class_of(value)) in SCALARS or id(value) in seen:
            continue
        seen.add(id(value))
        if kind is FunctionType:
            members = [each for each in named_members(value) if may_be_data(class_of(each[1]), lasting.app)]
            if members and not lasting.defines(value):
                pending += members
        elif name:
            if id(value) not in lasting.near:
                found.append((name, value))
        elif issubclass(kind, partial):
            pending.append(("", value.func))
    return found


def may_be_data(kind: Any, app: str) -> bool:
    return kind not in SCALARS and nature_of_class(kind, app) not in ("constant", "handle")


class Contents:
    """All parts and streams of one value. ``lasting`` has the ids of values that are left out."""

    __slots__ = ("_app", "_members_max", "_unread", "_unreadable", "members", "parts", "streams")

    def __init__(self, value: Any, app: str, lasting: Container[int], members_max: int) -> None:
        self._app = app
        self._members_max = members_max
        self.parts: list[Part] = []
        self.streams: list[Stream] = []
        self.members = 0
        """How much was read."""
        self._unread: list[object] = []  # the parts that were too large, or that a thread was changing
        self._unreadable: list[object] = []  # those that hide their state
        seen = set[int]()
        queue = deque[Any]([value])
        while queue:
            each = queue.popleft()
            if not may_be_data(class_of(each), app) or id(each) in seen or id(each) in lasting:
                continue
            seen.add(id(each))
            if self.members + MEMBERS_PER_OBJECT > members_max:
                self._unread.append(value)
                break
            self.members += MEMBERS_PER_OBJECT
            try:
                self._read(each, queue)
            except Exception:  # noqa: BLE001 - it is too large, or is being changed by a thread
                self._unread.append(each)

    def _read(self, value: Any, queue: deque[Any]) -> None:
        """Note one value, and add what it holds to the ``queue``."""
        kind, nature = class_of(value), nature_of(value, self._app)
        if nature == "opaque" and is_stream(kind):
            self.streams.append(stream := Stream(value, self._app))
            queue += stream.inner
        elif kind is FunctionType:
            queue += () if is_module_level(value) else [each for _, each in named_members(value)]
        elif nature in ("function", "frozen"):
            held = bound_members(value) if nature == "function" else frozen_members(value)
            self._count(len(held))
            queue += held
        elif nature == "opaque" and kind is not CellType and not is_read_by_attributes(kind, self._app):
            self._read_opaque(value)
        elif nature != "handle":
            if nature == "container":
                self._count(len(value))
            keys, values = members = _members_of(value)
            self.parts.append(Part(value, members, is_opaque=False))
            if nature == "container" and kind.__dictoffset__:
                queue.append(vars(value))
            elif nature != "container" and kind is not CellType:
                self._count(len(keys))
                if package_of(kind) in _ARCHIVE_PACKAGES:
                    values = [each for each in values if not is_stream(class_of(each))]
            queue += () if SCALARS.issuperset(map(class_of, values)) else values

    def _count(self, members: int) -> None:
        if self.members + members > self._members_max:
            raise OverflowError
        self.members += members

    def _read_opaque(self, value: Any) -> None:
        reader = OpaqueReader(self._app, self._members_max - self.members)
        state = reader.read(value)
        self.members = self._members_max - reader.members_left
        if state is not None:
            self.parts.append(Part(value, ([], state), is_opaque=True))
        if state is None or not reader.is_complete:
            (self._unread if reader.is_too_large else self._unreadable).append(value)

    def unknown(self) -> list[object]:
        """Return the parts of which `compare` would miss a change. Telling immutable ones may copy them."""
        return self._unread + [each for each in self._unreadable if not is_immutable(each)]

    def compare(self, *, with_opaque: bool) -> None:
        """Note in each part whether it has changed since it was last read."""
        for part in self.parts:
            if not part.is_opaque:
                before = part.members
                if self._read_again(part):
                    self._note_change(part, before)
            elif with_opaque:
                state = OpaqueReader(self._app, self._members_max).read(part.value)
                part.is_changed |= not are_equal(part.members[1], state, self._app)

    def accept_changes(self) -> None:
        """Let the changes since the last `compare` count as none, except for those of opaque parts.

        The data that they have added is not read, so it becomes `unknown`."""
        for part in self.parts:
            before = part.members[1]
            if part.is_opaque or not self._read_again(part):
                continue
            part.is_changed |= bool(part.cached)  # Clearing those might undo this change.
            if not self._unread:
                known = {*map(id, before)}
                added = (each for each in part.members[1] if id(each) not in known)
                self._unread += (each for each in added if holds_mutable_data(None, [each], self._app))

    def _read_again(self, part: Part) -> bool:
        """Return whether the part holds other objects than before."""
        try:
            now = _members_of(part.value)
        except RuntimeError:  # A thread is changing it. The next comparison shows how.
            return False
        if _are_identical(now[1], part.members[1]) and _are_identical(now[0], part.members[0]):
            return False
        part.members = now
        return True

    def _note_change(self, part: Part, before: _Members) -> None:
        (old_keys, old_values), (keys, values), kind = before, part.members, class_of(part.value)
        if issubclass(kind, set):
            old_keys, keys = sorted(old_keys, key=id), sorted(keys, key=id)
            old_values, values = old_keys, keys
        elif keys and not issubclass(kind, dict):
            gained = tuple(keys[len(old_keys) :])
            if all(isinstance(getattr_static(kind, name, None), cached_property) for name in gained):
                part.cached += gained
                keys, values = keys[: len(old_keys)], values[: len(old_keys)]
        part.is_changed |= not (are_equal(old_keys, keys, self._app) and are_equal(old_values, values, self._app))


def _members_of(value: Any) -> _Members:
    """Read a part without running the application's code, such as the ``values`` of a subclass."""
    kind = class_of(value)
    if issubclass(kind, dict):
        return [*_DICT.keys(value)], [*_DICT.values(value)]
    for base in _COLLECTIONS:
        if issubclass(kind, base):
            values = [*base.__iter__(value)]
            return values if base is set else [], values
    if kind is CellType:
        try:
            return [], [value.cell_contents]
        except ValueError:  # It has no value.
            return [], [None]
    attributes = attributes_of(value)
    return [*attributes], [*attributes.values()]


def _are_identical(old: list[Any], new: list[Any]) -> bool:
    return len(old) == len(new) and all(map(is_, old, new))
