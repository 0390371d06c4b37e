"""Tells how the values in a step's closure and defaults have changed, part by part.

A fingerprint only says whether an argument is provably the same. That is too coarse for a closure, which holds whole
objects of which the step uses a field, and shares them with the handler and with other steps. So this module says which
*part*, such as a list or an object, has changed, and in which way. `watched` decides what that means for a retry.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterable
from enum import IntEnum, auto
from functools import partial
from inspect import getattr_static
from operator import is_
from types import CellType, FunctionType, MemberDescriptorType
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


class Change(IntEnum):
    FILLED = auto()
    """It has a new key or attribute, or a value in place of None, as a cache does after its use."""
    APPENDED = auto()
    """A sequence has grown at its end, or a set has a new member."""
    OVERWRITTEN = auto()
    """Something that it held is gone."""


class Part:
    """A container, an object, a variable's cell, or an opaque value, with what it held when it was last read."""

    __slots__ = ("change", "filled", "is_of_client", "is_opaque", "members", "value")

    def __init__(self, value: Any, members: _Members, *, is_of_client: bool, is_opaque: bool) -> None:
        self.value = value
        self.members = members
        self.is_of_client = is_of_client
        """Whether it belongs to what may be a client, such as a cache on disk, whose state changes with any use."""
        self.is_opaque = is_opaque
        """Whether it is read like a fingerprint, which is slow."""
        self.filled: tuple[Any, ...] = ()  # the keys that were FILLED
        self.change: Change | None = None
        """The worst that `Contents.compare` has found."""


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
            members = [each for each in named_members(value) if _may_be_data(class_of(each[1]), lasting.app)]
            if members and not lasting.defines(value):
                pending += members
        elif name:
            if id(value) not in lasting.near:
                found.append((name, value))
        elif issubclass(kind, partial):
            pending.append(("", value.func))
    return found


def _may_be_data(kind: Any, app: str) -> bool:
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
        plain, of_clients = deque[Any]([value]), deque[Any]()
        while queue := plain or of_clients:
            each = queue.popleft()
            if not _may_be_data(class_of(each), app) or id(each) in seen or id(each) in lasting:
                continue
            seen.add(id(each))
            if self.members + MEMBERS_PER_OBJECT > members_max:
                self._unread.append(value)
                break
            self.members += MEMBERS_PER_OBJECT
            try:
                self._read(each, queue, of_clients)
            except Exception:  # noqa: BLE001 - it is too large, or is being changed by a thread
                self._unread.append(each)

    def _read(self, value: Any, queue: deque[Any], of_clients: deque[Any]) -> None:
        """Note one value, and add what it holds to its own ``queue``, or to that for the parts of clients."""
        kind, nature = class_of(value), nature_of(value, self._app)
        if nature == "opaque" and hasattr(kind, "close") and not is_stream(kind):
            queue = of_clients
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
            self._read_opaque(value, is_of_client=queue is of_clients)
        elif nature != "handle":
            if nature == "container":
                self._count(len(value))
            keys, values = members = _members_of(value)
            self.parts.append(Part(value, members, is_of_client=queue is of_clients, is_opaque=False))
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

    def _read_opaque(self, value: Any, *, is_of_client: bool) -> None:
        reader = OpaqueReader(self._app, self._members_max - self.members)
        state = reader.read(value)
        self.members = self._members_max - reader.members_left
        if state is not None:
            self.parts.append(Part(value, ([], state), is_of_client=is_of_client, is_opaque=True))
        if state is None or not reader.is_complete:
            (self._unread if reader.is_too_large else self._unreadable).append(value)

    def keep_only_opaque(self) -> None:
        """Forget the containers and ordinary objects, and keep the streams and the values with state in C."""
        self.parts = [each for each in self.parts if each.is_opaque]
        self._unread = [each for each in self._unread if nature_of(each, self._app) == "opaque"]

    def unknown(self) -> list[object]:
        """Return the parts of which `compare` would miss a change. Telling immutable ones may copy them."""
        return self._unread + [each for each in self._unreadable if not is_immutable(each)]

    def compare(self, *, with_opaque: bool) -> None:
        """Note in each part how it has changed since it was last read."""
        for part in self.parts:
            if not part.is_opaque:
                before = part.members
                if self._read_again(part) and (change := self._change_of(part, before)) is not None:
                    part.change = max(change, part.change or change)
            elif with_opaque:
                state = OpaqueReader(self._app, self._members_max).read(part.value)
                if not are_equal(part.members[1], state, self._app):
                    part.change = Change.OVERWRITTEN

    def filled_caches(self) -> set[int]:
        """Return the ids of the parts that `compare` has found FILLED, if that looks like the use of a cache: they lie
        below a private attribute, or have gained only attributes that are private or that their class computes."""
        private, found = set[int](), set[int]()
        for part in self.parts if any(each.change is Change.FILLED for each in self.parts) else ():
            (keys, values), kind, is_private = part.members, class_of(part.value), id(part.value) in private
            is_object = not part.is_opaque and kind is not CellType and nature_of_class(kind, self._app) != "container"
            if is_private:
                private.update(map(id, values))
            elif is_object:
                private.update(id(each) for name, each in zip(keys, values, strict=True) if name.startswith("_"))
            if part.change is Change.FILLED and (
                is_private or (is_object and all(_is_cache(kind, name) for name in part.filled))
            ):
                found.add(id(part.value))
        return found

    def accept_changes(self) -> None:
        """Let the changes since the last `compare` count as none, except for those of opaque parts.

        The data that they have added is not read, so it becomes `unknown`."""
        for part in self.parts:
            before = part.members[1]
            if not part.is_opaque and self._read_again(part) and not self._unread:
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

    def _change_of(self, part: Part, before: _Members) -> Change | None:
        (old_keys, old_values), (new_keys, new_values) = before, part.members
        is_set = issubclass(class_of(part.value), set)
        old = dict(zip(map(_key_of, old_keys), old_values, strict=False) if old_keys else enumerate(old_values))
        new = dict(zip(map(_key_of, new_keys), new_values, strict=False) if new_keys else enumerate(new_values))
        if not (old.keys() <= new.keys() if is_set else [*old] == [*new][: len(old)]):
            return Change.OVERWRITTEN
        changes: list[Change] = []
        filled: list[Any] = []
        for key, value in new.items():
            if key in old and are_equal([old[key]], [value], self._app):
                continue
            if old.get(key) is not None or is_stream(class_of(value)):  # A new iterator is no cache, but is used up.
                changes.append(Change.OVERWRITTEN)
            elif is_set or (key not in old and not new_keys):
                changes.append(Change.APPENDED)
            else:
                changes.append(Change.FILLED)
                filled.append(key)
        part.filled += tuple(filled)
        return max(changes, default=None)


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


def _key_of(key: Any) -> Any:
    """Return what identifies a key without calling its ``__hash__``."""
    return key if type(key) in SCALARS else (id(key),)


def _is_cache(kind: Any, name: str) -> bool:
    """Return whether reading the object may have filled the attribute: it is private, or its class computes it."""
    computed = class_of(getattr_static(kind, name, None))
    return name.startswith("_") or (computed is not MemberDescriptorType and hasattr(computed, "__get__"))
