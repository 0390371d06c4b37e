"""Takes a step's function and arguments apart, one level at a time.

A step gets values in two ways: as arguments, and bound into its function. Each of them may hold further values::

    ctx.run(function, *args, **kwargs)
            │          └─ a value ── members_of ──▶ the items of a container, or the fields of a model
            └─ bindings_of ──▶ a partial's arguments, a method's object, or a function's defaults and variables

Only *data* is opened: containers, and *models*, which are dataclasses, structs, attrs classes and pydantic models. Any
other object, such as a client, is a leaf. `detached` alone goes on to compare the attributes of a leaf.

The callers descend by themselves, because each stops by another rule: after a number of parts, after one level, at a
cycle, or at the first difference. A visitor would cost a call for each value of each step.
"""

from __future__ import annotations

import dis
from collections import deque
from collections.abc import Collection, Mapping, Set
from decimal import Decimal
from functools import lru_cache, partial
from itertools import chain, repeat
from types import CodeType, FunctionType, MethodType, NoneType
from typing import Any, Literal, cast
from uuid import UUID

import msgspec

from holdfast._values.changes import cached_by_class, field_names

Shape = Literal["leaf", "sequence", "set", "mapping", "model"]
"""How a value holds others. These are no enum, whose members take a call to read in Python 3.11."""
UNBOUND = object()
"""Stands for a variable that has no value yet."""
_RECORDED_CONTAINERS: dict[type, Shape] = {list: "sequence", tuple: "sequence", dict: "mapping"}
_BOUND_SCALARS = frozenset((str, bytes, NoneType, int, float, bool, UUID, Decimal))


# ---------------------------------------------------------------- values


@cached_by_class
def shape_of(kind: Any) -> Shape:
    """Return the shape of a class's instances."""
    if issubclass(kind, Mapping):
        return "mapping"
    if issubclass(kind, list | tuple | deque):
        return "sequence"
    if issubclass(kind, Set):
        return "set"
    return "model" if field_names(kind) else "leaf"


@cached_by_class
def recorded_shape_of(kind: Any) -> Shape:
    """Like `shape_of`, for the checksums in journals. Their only containers are exactly list, tuple and dict."""
    return _RECORDED_CONTAINERS.get(kind) or ("model" if field_names(kind) else "leaf")


def members_of(value: Any, shape: Shape) -> Collection[Any]:
    """Return what a value other than a leaf holds, in its own order. A mapping holds pairs of a key and a value."""
    if shape == "model":
        return field_values(value)
    members: Collection[Any] = value.items() if shape == "mapping" else value
    return members


def field_values(value: object) -> list[object]:
    """Return the values of a model's fields; none for any other object."""
    return [*map(getattr, repeat(value), field_names(type(value)), repeat(None))]


# ---------------------------------------------------------------- functions


class Bindings(msgspec.Struct):
    """The values that a partial, a method or a function adds to the arguments of its call."""

    kind: Literal["partial", "method", "function"]
    target: Any
    """What gets them: the function inside a partial or a method, or the code of a function."""
    positional: tuple[Any, ...]
    """A partial's arguments, a method's object, or a function's defaults."""
    named: Mapping[str, Any] | None = None
    """A partial's keywords, or a function's keyword-only defaults."""
    variables: Collection[Any] = ()
    """The values of a closure's variables, in the order of ``co_freevars``."""


def bindings_of(function: Any) -> Bindings | None:
    """Return None for any other kind of object. A decorator's proxy counts as what its ``__class__`` claims."""
    match function:
        case partial():
            bound = cast("Any", function)
            return Bindings("partial", bound.func, bound.args, bound.keywords)
        case MethodType():
            return Bindings("method", function.__func__, (function.__self__,))
        case FunctionType():
            variables: list[Any] = []
            for cell in function.__closure__ or ():
                try:
                    variables.append(cell.cell_contents)
                except ValueError:
                    variables.append(UNBOUND)
            defaults = function.__defaults__ or ()
            return Bindings("function", function.__code__, defaults, function.__kwdefaults__, variables)
        case _:
            return None


def bound_values(function: Any) -> list[Any]:
    """Return the bound values that the checksums in journals count among a step's arguments.

    Those of a partial are arguments like any others. Of the rest, only scalars and models count, because steps often
    collect their results in a list or a dict. A closure that assigns to any of its variables counts without them all.
    """
    bindings = bindings_of(function)
    if bindings is None:
        return []
    values = bindings.positional
    if bindings.kind == "partial":
        keywords = chain.from_iterable(sorted(bindings.named.items())) if bindings.named else ()
        return [*bound_values(bindings.target), *values, *keywords]
    if bindings.kind == "method":
        return [*values] if field_names(type(values[0])) else []
    if bindings.variables and not assigned_variables(bindings.target):
        values = (*values, *bindings.variables)
    return [value for value in values if type(value) in _BOUND_SCALARS or field_names(type(value))]


@lru_cache(maxsize=4_096)
def assigned_variables(code: CodeType) -> frozenset[str]:
    """Return the variables of enclosing functions that the code assigns to, with ``nonlocal``."""
    stored = {each.argval for each in dis.get_instructions(code) if each.opname == "STORE_DEREF"}
    return frozenset(stored.intersection(code.co_freevars))


@lru_cache(maxsize=4_096)
def rebound_variables(code: CodeType) -> frozenset[str]:
    """Like `assigned_variables`, on which stored checksums depend, but also for ``del`` and inner functions."""
    own = {each.argval for each in dis.get_instructions(code) if each.opname in ("STORE_DEREF", "DELETE_DEREF")}
    inner = (rebound_variables(each) for each in code.co_consts if type(each) is CodeType)
    return frozenset(own.union(*inner).intersection(code.co_freevars))
