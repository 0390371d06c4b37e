"""Tells whether a file or an iterator has been used, without reading from it."""

from __future__ import annotations

import gc
from collections.abc import AsyncIterator, Iterator
from functools import lru_cache
from inspect import GEN_CREATED, getgeneratorstate
from io import IOBase, TextIOWrapper
from operator import is_
from types import AsyncGeneratorType, CellType, FrameType, GeneratorType
from typing import Any

from holdfast._handler.sameness.mutable_data import class_of
from holdfast._values.classes.handles import is_own_class, package_of

_COUNTING_PACKAGES = ("builtins", "collections", "_collections")
"""Their iterators over collections know exactly how many members are left."""


@lru_cache(maxsize=4_096)
def is_stream(kind: Any) -> bool:
    """Return whether a class is that of a file, of an iterator, or of a wrapper that is read like a file."""
    if issubclass(kind, IOBase | Iterator | AsyncIterator):
        return True
    return hasattr(kind, "close") if package_of(kind) == "tempfile" else hasattr(kind, "read") and hasattr(kind, "seek")


class Stream:
    """A file or an iterator, and how far it had got when this was created."""

    __slots__ = ("_position", "_variables", "hides_use", "inner", "value")

    def __init__(self, value: Any, app: str) -> None:
        self.value = value
        self._position = _position_of(value)
        kind = class_of(value)
        held = _held_by(value) if self._position is None or not issubclass(kind, IOBase | GeneratorType) else []
        has_code = kind in (GeneratorType, AsyncGeneratorType) or is_own_class(kind, {app})
        self._variables = held if has_code and self._position is None else None
        self.inner = [each for each in held if is_stream(class_of(each))]
        """The streams from which it reads, as a CSV reader does from its file."""
        is_input = not issubclass(kind, IOBase) or _is_readable(value)
        shows_use = self._position is not None or (bool(self.inner) and not issubclass(kind, TextIOWrapper))
        self.hides_use = is_input and not shows_use
        """Whether reading may show neither in it nor in `inner`, as in a text file that is being iterated."""

    @property
    def has_moved(self) -> bool:
        if _position_of(self.value) != self._position:
            return True
        if self._variables is None:
            return False
        now = _held_by(self.value)
        return len(now) != len(self._variables) or not all(map(is_, now, self._variables))


def _position_of(value: Any) -> object:
    """Return None if it is hidden. A wrapper is not asked, because that would run the application's code."""
    kind = class_of(value)
    if kind is GeneratorType:
        return GEN_CREATED if getgeneratorstate(value) == GEN_CREATED else None
    if issubclass(kind, IOBase):
        try:
            return "closed" if value.closed else value.tell()
        except Exception:  # noqa: BLE001 - it is a pipe, or its lines are being iterated
            return None
    if package_of(kind) == "_csv":
        return value.line_num
    if package_of(kind) in _COUNTING_PACKAGES and hasattr(kind, "__length_hint__"):
        return value.__length_hint__()
    return None


def _is_readable(file: Any) -> bool:
    try:
        return bool(file.readable())
    except Exception:  # noqa: BLE001 - it is closed
        return False


def _held_by(value: Any) -> list[Any]:
    """Return the attributes of an object, the variables of a generator, or what an iterator in C refers to."""
    if class_of(value).__dictoffset__:
        vars(value)  # Python creates this dict on its first use, which changes the referents.
    held: list[Any] = []
    for each in gc.get_referents(value):
        if type(each) in (tuple, dict, CellType):
            held += gc.get_referents(each)
        elif type(each) is not FrameType:  # Likewise.
            held.append(each)
    return held
