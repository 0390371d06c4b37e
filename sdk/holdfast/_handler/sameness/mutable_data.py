"""Finds the mutable data that a step holds, which a failed execution may have left half changed.

The types decide, because copying every step's arguments would be slow, and would break ``ctx.run(done.append, x)``.
A type that is not known to be constant or a *handle*, such as a client, counts as data: a needless replay only costs
time. ``app`` is always the top-level package of the handler, whose classes are no library's even if it is installed.
"""

from __future__ import annotations

import gc
import sys
from collections import deque
from collections.abc import Callable, Collection, Iterable
from datetime import date, time, timedelta, tzinfo
from enum import Enum
from functools import lru_cache, partial
from io import BufferedIOBase
from numbers import Number
from pathlib import PurePath
from re import Pattern
from types import (
    BuiltinMethodType,
    FunctionType,
    MappingProxyType,
    MethodType,
    MethodWrapperType,
    ModuleType,
    NoneType,
    SimpleNamespace,
)
from typing import Any, Literal
from uuid import UUID

from holdfast._handler.sameness.walk import bindings_of, field_values, rebound_variables
from holdfast._values.changes import field_names
from holdfast._values.classes.handles import (
    attribute_reader,
    has_only_attributes,
    is_client_class,
    is_own_class,
    is_retried_in_place,
    package_of,
)
from holdfast._values.classes.rows import is_row_class

Nature = Literal[
    "constant", "handle", "client", "frozen", "function", "container", "object", "library object", "opaque"
]
"""A frozen value and a function can't change, but may hold data. Opaque data has state outside of its attributes.
Only a class is a "client" or a "library object": the attributes of each instance decide what that is."""
SCALARS: frozenset[type] = frozenset((str, bytes, int, float, bool, NoneType))
_CONSTANTS: tuple[type, ...] = (
    *SCALARS,
    Number,
    Enum,
    date,
    time,
    timedelta,
    tzinfo,
    UUID,
    PurePath,
    Pattern,
    range,
    type,
    ModuleType,
)
_CACHED_FUNCTION: type = type(lru_cache(len))
_FUNCTIONS = (FunctionType, MethodType, BuiltinMethodType, MethodWrapperType, partial, _CACHED_FUNCTION)
_HANDLE_PACKAGES = frozenset((
    "_asyncio", "_contextvars", "_queue", "_thread", "anyio", "asyncio", "concurrent", "holdfast", "logging", "mock",
    "multiprocessing", "queue", "ssl", "threading", "unittest", "weakref",
))  # fmt: skip
_DATA_PROTOCOLS = (
    ("__array__",), ("__array_interface__",), ("read", "seek"), ("__iter__", "__next__"), ("__aiter__", "__anext__"),
)  # fmt: skip
"""Tables, images, files and iterators are data, although many can be closed like a client."""


def holds_mutable_data(
    function: object, arguments: Iterable[object], app: str, lasting: Collection[object] = ()
) -> bool:
    """Return whether a step's arguments, or the values that are bound into its function, include mutable data.

    A replay would not renew what a function holds that is defined in a module, or is among the ``lasting`` values."""
    if is_retried_in_place(function):
        return False
    pending: list[Any] = [function, *arguments]
    seen: dict[int, object] = {}  # It holds the values, so that their ids are not used again.
    while pending:
        if type(value := pending.pop()) in SCALARS or id(value) in seen:
            continue
        seen[id(value)] = value
        nature = nature_of(value, app)
        if nature == "frozen":
            pending += frozen_members(value)
        elif type(value) is FunctionType:
            if is_module_level(value) or any(each is value for each in lasting):
                continue
            if rebound_variables(value.__code__):
                return True
            pending += bound_members(value)
        elif nature == "function":
            pending += bound_members(value)
        elif nature not in ("constant", "handle"):
            return True
    return False


def nature_of(value: Any, app: str) -> Nature:
    """Classify a value. A library's object that refers to a handle is a part of that, like ``client.invoices``.

    What looks like a client but wraps a file, such as a ``ZipFile`` or an upload, is data."""
    nature = nature_of_class(class_of(value), app)
    if nature == "client":
        return "object" if wraps_file(value) else "handle"
    if nature != "library object":
        return nature
    natures = {nature_of_class(class_of(each), app) for each in attributes_of(value).values()}
    return "object" if natures.isdisjoint(("handle", "client")) else "handle"


def wraps_file(value: Any) -> bool:
    """Return whether an attribute is a binary or temporary file. The sockets and pipes of a client can't seek."""
    try:
        files = [each for each in attributes_of(value).values() if _is_file(class_of(each))]
        return any(each.closed or each.seekable() for each in files)
    except Exception:  # noqa: BLE001 - it is a proxy that has no target outside of the step
        return False


def _is_file(kind: Any) -> bool:
    return issubclass(kind, BufferedIOBase) or (package_of(kind) == "tempfile" and hasattr(kind, "close"))


class_of: Callable[[Any], Any] = type


@lru_cache(maxsize=4_096)
def nature_of_class(kind: Any, app: str) -> Nature:
    if kind is object or issubclass(kind, _CONSTANTS) or (package_of(kind), kind.__name__) == ("pandas", "NAType"):
        return "constant"
    if issubclass(kind, _FUNCTIONS):
        return "function"
    if issubclass(kind, tuple | frozenset | MappingProxyType):
        return "frozen"
    if issubclass(kind, list | dict | set | deque):
        return "container"
    if field_names(kind) and not str(kind.__module__).startswith("holdfast._"):
        return "frozen" if _is_frozen_model(kind) else "object"
    return _nature_of_other_class(kind, app)


def _nature_of_other_class(kind: Any, app: str) -> Nature:
    if not _HANDLE_PACKAGES.isdisjoint(map(package_of, kind.__mro__)):
        return "opaque" if _has_all(kind, ("read", "seek")) else "handle"  # anyio has files too.
    if package_of(kind) == "tempfile" or any(_has_all(kind, names) for names in _DATA_PROTOCOLS):
        return "opaque"
    is_collection = _has_all(kind, ("__iter__", "__getitem__"))  # such as a workbook
    if is_client_class(kind, {app}):
        return "opaque" if is_collection else "client"
    if not has_only_attributes(kind) and kind is not SimpleNamespace:
        is_compiled_function = any("__call__" in vars(base) for base in kind.__mro__)
        return "constant" if is_compiled_function else "opaque"
    is_plain = is_collection or kind is SimpleNamespace or package_of(kind) == app or is_own_class(kind, {app})
    return "object" if is_plain or is_row_class(kind) else "library object"


def _has_all(kind: Any, names: tuple[str, ...]) -> bool:
    return all(getattr(kind, name, None) is not None for name in names)


def _is_frozen_model(kind: Any) -> bool:
    if hasattr(kind, "__pydantic_fields__") and hasattr(kind, "model_config"):
        config = kind.model_config
        return bool(config.get("frozen")) and config.get("extra") != "allow" and not kind.__private_attributes__
    options = getattr(kind, "__dataclass_params__", None) or getattr(kind, "__struct_config__", None)
    return options is not None and bool(options.frozen)


def is_module_level(function: FunctionType) -> bool:
    return getattr(sys.modules.get(function.__module__), "__dict__", {}).get(function.__name__) is function


def named_members(function: FunctionType) -> list[tuple[str, Any]]:
    """Return a function's defaults and variables, without scalars. For a variable that it assigns to, that is the cell.

    A new value that the handler gives to any other variable, as in a loop, is no change: a replay gives it too."""
    code = function.__code__
    members = [*(function.__kwdefaults__ or {}).items()]
    if defaults := function.__defaults__:
        members += zip(reversed(code.co_varnames[: code.co_argcount]), reversed(defaults), strict=False)
    if cells := function.__closure__:
        assigned = rebound_variables(code)
        for name, cell in zip(code.co_freevars, cells, strict=True):
            try:
                members.append((name, cell if name in assigned else cell.cell_contents))
            except ValueError:  # It has no value yet.
                continue
    return [each for each in members if type(each[1]) not in SCALARS]


def frozen_members(value: Any) -> list[Any]:
    kind = class_of(value)
    if kind is MappingProxyType:
        return [*value.values()]
    return [*value] if issubclass(kind, tuple | frozenset) else field_values(value)


def bound_members(function: Any) -> list[Any]:
    """Return the values in a partial, a method or a closure, with the function that a partial calls.

    A function under ``functools.cache`` holds its results, but a replay would not renew those of a module's."""
    if class_of(function) is _CACHED_FUNCTION:
        return [] if hasattr(function, "__name__") and is_module_level(function) else gc.get_referents(function)
    if (bindings := bindings_of(function)) is None:
        return [function.__self__]  # It is written in C.
    inner = (bindings.target,) if bindings.kind == "partial" else ()
    return [*inner, *bindings.positional, *(bindings.named or {}).values(), *bindings.variables]


def attributes_of(value: Any) -> dict[str, Any]:
    """Return a copy of an object's attributes, without calling its properties."""
    return _attribute_copier(class_of(value))(value)


@lru_cache(maxsize=4_096)
def _attribute_copier(kind: Any) -> Callable[[Any], dict[str, Any]]:
    read = attribute_reader(kind)
    if hasattr(kind, "__pydantic_private__"):
        return lambda model: {**read(model), **(model.__pydantic_extra__ or {}), **(model.__pydantic_private__ or {})}
    return lambda value: {**read(value)}
