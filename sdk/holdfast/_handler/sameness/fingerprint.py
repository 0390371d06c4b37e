"""Tells whether the explicit arguments of a step are still as the handler passed them.

Those are the arguments of its call and of its partials, and a method's object. The variables of a closure are left out,
because parallel steps often share them on purpose.

A fingerprint is a flat list of all that an argument holds. It refers to texts and numbers instead of hashing them.
Pickling would be faster, but runs the application's code, which may query a database.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import partial
from inspect import Parameter
from io import BytesIO, IOBase, StringIO
from types import BuiltinMethodType, FunctionType, MethodType, MethodWrapperType
from typing import Any, NamedTuple

from holdfast._handler.sameness.mutable_data import (
    SCALARS,
    Nature,
    attributes_of,
    bound_members,
    frozen_members,
    nature_of,
)
from holdfast._values.annotations import signature_of
from holdfast._values.classes.handles import is_retried_in_place, package_of

BYTES_MAX = 64 * 1024
"""Limit on the fingerprint of one argument, which a parallel step pays for even if it succeeds."""
_MEMBER_BYTES, _OBJECT_BYTES = 8, 64
_MEMBERS_MAX = BYTES_MAX // _MEMBER_BYTES

Fingerprint = list[Any] | None
"""None for a value that is too large, or whose state can't be read. It always counts as changed."""


class Argument(NamedTuple):
    key: int | str  # its position or keyword
    value: Any
    fingerprint: Fingerprint


def fingerprint_arguments(
    function: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any], app: str, known: dict[int, Fingerprint]
) -> list[Argument]:
    """``known`` collects fingerprints by the id of their value, for steps that begin together and share arguments."""
    if is_retried_in_place(function):
        return []
    while issubclass(type(function), partial):
        function, args, kwargs = function.func, (*function.args, *args), {**function.keywords, **kwargs}
    named: list[tuple[int | str, Any]] = [*enumerate(args), *kwargs.items()]
    if type(function) is not FunctionType:
        is_method = type(function) in (MethodType, BuiltinMethodType, MethodWrapperType)
        named.append(("self", function.__self__ if is_method else function))
    arguments: list[Argument] = []
    for key, value in named:
        if type(value) not in SCALARS:
            if id(value) not in known:
                known[id(value)] = _fingerprint(value, app)
            arguments.append(Argument(key, value, known[id(value)]))
    return arguments


def may_have_changed(argument: Argument, app: str) -> bool:
    before, now = argument.fingerprint, _fingerprint(argument.value, app)
    if before is None or now is None or len(before) != len(now):
        return True
    return not all(old is new or _are_equal_constants(old, new, app) for old, new in zip(before, now, strict=True))


def name_of(argument: Argument, function: Any) -> str:
    """Return the name of the argument's parameter, or else its position, such as "#2"."""
    if isinstance(argument.key, str):
        return argument.key
    while issubclass(type(function), partial):
        function = function.func
    try:
        parameters = [*signature_of(function).parameters.values()]
    except (TypeError, ValueError):  # Many functions that are written in C have no signature.
        parameters = []
    names = [each.name for each in parameters if each.kind <= Parameter.POSITIONAL_OR_KEYWORD]
    return names[argument.key] if argument.key < len(names) else f"#{argument.key + 1}"


def _are_equal_constants(old: Any, new: Any, app: str) -> bool:
    """Compare values that a table creates anew for each read. Their texts are equal also for NaN."""
    if type(old) is not type(new) or nature_of(old, app) != "constant":
        return False
    return old == new if type(old) in (str, bytes, int) else repr(old) == repr(new)


def _fingerprint(argument: Any, app: str) -> Fingerprint:
    found: list[Any] = []
    pending, seen, size = [argument], set[int](), 0
    while pending:
        if id(value := pending.pop()) in seen:
            continue
        seen.add(id(value))
        try:
            nature = nature_of(value, app)
            if nature in ("constant", "handle"):
                continue
            members = _members(value, nature)
        except Exception:  # noqa: BLE001 - it has no buffer, or a thread is changing it, so it counts as changed
            return None
        if members is None:
            return None
        size += _OBJECT_BYTES + _MEMBER_BYTES * len(members)
        if nature == "opaque":
            size += sum(len(each) for each in members if type(each) is bytes)
        if size > BYTES_MAX:
            return None
        found.append(len(members))
        found += members
        if not SCALARS.issuperset(map(type, members)):
            pending += [each for each in members if type(each) not in SCALARS]
    return found


def _members(value: Any, nature: Nature) -> Collection[Any] | None:
    """Return what a value holds, or None if that is too much."""
    if nature == "container":
        if len(value) > _MEMBERS_MAX:
            return None
        return [*value, *value.values()] if issubclass(type(value), dict) else [*value]
    if nature == "object":
        attributes = attributes_of(value)
        return [*attributes, *attributes.values()]
    if nature == "frozen":
        return frozen_members(value)
    if nature == "function":
        return () if type(value) is FunctionType else bound_members(value)
    return _opaque_state(value)


def _opaque_state(value: Any) -> list[Any] | None:
    """Read a table, a file or an array. Raises TypeError for any other value, such as an iterator."""
    if package_of(type(value)) == "pandas":
        if value.size > _MEMBERS_MAX:
            return None
        labels = [repr(axis.tolist()) for axis in value.axes]
        return [*labels, *value.to_numpy(dtype=object).ravel().tolist()]
    if isinstance(value, BytesIO | StringIO):
        content = value.getvalue()
        return [value.tell(), content] if len(content) <= BYTES_MAX else None
    if isinstance(value, IOBase):
        return [value.tell()]
    with memoryview(value) as view:
        has_pointers = "O" in view.format
        return None if has_pointers or view.nbytes > BYTES_MAX else [str(view.shape), view.format, view.tobytes()]
