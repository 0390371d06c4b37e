"""Preserves what a step changes in an object that it shares with the handler, such as an agent's run context.

A replay does not run the step, so the changes must be part of its result. The step works on a `Draft`, a copy whose
differences are recorded, and the handler applies them to the original. A failed execution therefore changes nothing.

Only data is copied: lists, dicts, sets, tuples, dataclasses, Pydantic models, and the attributes of the outermost
object. Any other object is taken for a service, such as a client, and is not copied.
"""

from __future__ import annotations

import copy
import dataclasses
import operator
from collections.abc import Iterator
from functools import lru_cache
from types import SimpleNamespace
from typing import Any, Generic, TypeAlias, TypeVar, cast

from pydantic import BaseModel

from holdfast import TerminalError
from holdfast.agents._errors import FRAMEWORK_ERROR_CODE

T = TypeVar("T")

Change: TypeAlias = list[Any]
"""An operation, the path of keys, indexes and attribute names to what it changes, and a value. Journals contain it."""
Changes: TypeAlias = list[Any]
"""The number of changes that a step's draft already included, followed by each `Change`. Empty if there are none."""

CLASSES_MAX = 1_000
_CONTAINERS: tuple[type, ...] = (list, dict, set, BaseModel, SimpleNamespace)
_SEQUENCES: tuple[type, ...] = (list, tuple)
_MERGEABLE = ("extend", "members")
"""The operations that parallel steps may apply to the same object."""


class Shared(Generic[T]):
    """An object of the handler that steps may change."""

    def __init__(self, value: T, name: str, opaque: tuple[type, ...] = ()) -> None:
        """``name`` is for messages. Instances of the classes in ``opaque`` are not copied, even if they are data."""
        self.value = value
        self._name = name
        self._opaque = opaque
        self._applied: list[Change] = []

    def draft(self) -> Draft[T]:
        """Return a copy for one execution of a step."""
        return Draft(self.value, len(self._applied), self._opaque)

    def apply(self, changes: Changes, step: str) -> None:
        """Apply a step's recorded changes. Raises TerminalError if that would undo a change of a parallel step."""
        if not changes:
            return
        unseen = self._applied[changes[0] :]
        for change in changes[1:]:
            place = ".".join(map(str, [self._name, *change[1]]))
            if any(_conflicts(change, other) for other in unseen):
                raise TerminalError(
                    f"{step} changed {place}, but so did a step that ran in parallel, and one change would be lost: "
                    "let parallel steps append to a list, or change different fields",
                    code=FRAMEWORK_ERROR_CODE,
                )
            try:
                _apply(self.value, *change)
            except (LookupError, TypeError, AttributeError) as error:
                raise TerminalError(
                    f"{step} changed {place}, which the handler has removed or replaced", code=FRAMEWORK_ERROR_CODE
                ) from error
            self._applied.append(change)


class Draft(Generic[T]):
    """A copy of a `Shared` object, in ``value``."""

    def __init__(self, original: T, version: int, opaque: tuple[type, ...]) -> None:
        self._version = version
        before: dict[int, Any] = {}
        after: dict[int, Any] = {}
        is_plain = _is_plain_object(original) and not isinstance(original, opaque)
        self._before = _copy(original, opaque, before, is_plain)
        self.value: T = _copy(original, opaque, after, is_plain) if before else original
        self._twins = {id(each): after[key] for key, each in before.items()}  # from `_before` to its part of `value`

    def changes(self) -> Changes:
        """Return the changes that were made to ``value``, for `Shared.apply`."""
        changes = [] if self.value is self._before else list(self._compare(self._before, self.value, [], set()))
        return [self._version, *changes] if changes else []

    def _compare(self, before: Any, after: Any, path: list[Any], seen: set[int]) -> Iterator[Change]:
        """Yield the differences between the two copies of one object."""
        if id(after) in seen:
            return
        seen.add(id(after))
        kind: Any = after.__class__
        if issubclass(kind, set):
            if before != after:
                yield ["members", path, [list(after - before), list(before - after)]]
            return
        if issubclass(kind, list):
            if len(after) == len(before) and all(map(operator.is_, before, after)):
                return
            if len(after) != len(before):
                if len(after) < len(before) or not all(map(self._is_kept, before, after)):
                    yield ["replace", path, after]
                    return
                yield ["extend", path, after[len(before) :]]
                after = after[: len(before)]
        old, new = _members(before), _members(after)
        yield from (["delete", [*path, key], None] for key in old if key not in new)
        for key, value in new.items():
            if key not in old or not self._is_kept(old[key], value):
                yield ["set", [*path, key], value]
            elif old[key] is not value:
                yield from self._compare(old[key], value, [*path, key], seen)

    def _is_kept(self, before: Any, after: Any) -> bool:
        return self._twins.get(id(before), before) is after


def copy_data(value: T, opaque: tuple[type, ...] = ()) -> T:
    """Return a deep copy that shares services, and instances of the classes in ``opaque``, with the original."""
    return cast("T", _copy(value, opaque, {}))


def _copy(value: Any, opaque: tuple[type, ...], copies: dict[int, Any], is_data: bool = False) -> Any:
    kind: Any = value.__class__
    if not (is_data or _is_data(kind, opaque)):
        return value
    if id(value) in copies:
        return copies[id(value)]
    if kind is tuple:
        return copies.setdefault(id(value), tuple(_copy(each, opaque, copies) for each in value))
    twin = copies[id(value)] = copy.copy(value)
    if issubclass(kind, set):
        return twin
    kinds: set[Any] = set(map(type, value if issubclass(kind, list) else _members(value).values()))
    if data := {each for each in kinds if _is_data(each, opaque)}:
        for key, each in _members(value).items():
            if type(each) in data:
                _store(twin, key, _copy(each, opaque, copies))
    return twin


def _conflicts(change: Change, other: Change) -> bool:
    (operation, path, value), (other_operation, other_path, other_value) = change, other
    if any(mine != theirs for mine, theirs in zip(path, other_path, strict=False)):
        return False
    if len(path) != len(other_path):
        return (operation if len(path) < len(other_path) else other_operation) not in _MERGEABLE
    if operation != other_operation:
        return True
    is_repeated = isinstance(value, str | bool | None) and value == other_value  # Equal numbers may be two increments.
    return operation not in _MERGEABLE and not is_repeated


def _apply(target: Any, operation: str, path: list[Any], value: Any) -> None:
    for key in path[:-1] if operation in ("set", "delete") else path:
        target = _members(target)[key]
    if operation == "extend":
        target.extend(value)
    elif operation == "replace":
        target[:] = value
    elif operation == "members":
        target.update(value[0])
        target.difference_update(value[1])
    elif operation == "delete":
        cast("dict[Any, Any]", target if isinstance(target, dict) else vars(target)).pop(path[-1], None)
    else:
        _store(target, path[-1], value)
        if isinstance(target, BaseModel) and path[-1] in type(target).model_fields:
            target.model_fields_set.add(path[-1])


@lru_cache(maxsize=CLASSES_MAX)
def _is_data(kind: Any, opaque: tuple[type, ...]) -> bool:
    if issubclass(kind, opaque):
        return False
    return dataclasses.is_dataclass(kind) or kind is tuple or issubclass(kind, _CONTAINERS)


def _is_plain_object(value: Any) -> bool:
    """Return whether a copy of an object is harmless. The finalizer of a copy could close the original's resources."""
    return hasattr(value, "__dict__") and not callable(value) and not hasattr(value, "__del__")


def _members(value: Any) -> dict[Any, Any]:
    kind: Any = value.__class__
    if issubclass(kind, dict):
        return cast("dict[Any, Any]", value)
    if issubclass(kind, _SEQUENCES):
        return dict(enumerate(cast("list[Any]", value)))
    if issubclass(kind, BaseModel):
        return {**vars(value), **(value.model_extra or {}), **(value.__pydantic_private__ or {})}
    if hasattr(value, "__dict__"):
        return cast("dict[Any, Any]", vars(value))
    return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}


def _store(owner: Any, key: Any, value: Any) -> None:
    if isinstance(owner, dict | list):
        owner[key] = value
    elif isinstance(owner, BaseModel) and key not in vars(owner):
        setattr(owner, key, value)  # An extra or private attribute.
    else:
        object.__setattr__(owner, key, value)  # The class may be frozen.
