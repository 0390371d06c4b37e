"""Tells ordinary objects, whose attributes are the application's data, from clients and other *handles*.

A handle must never be copied: two copies of a pool would lend one connection twice. A library's object is one if it can
be closed or holds more than data. For the application's own classes, ``close`` says nothing, because a ticket has it
too. Their objects are data, like dataclasses, and only the handles in them are shared.
"""

# These classes are of any kind, so their members are unknown.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false, reportUnknownMemberType=false

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import lru_cache
from pathlib import PurePath
from types import FunctionType, MemberDescriptorType
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])

CLASSES_MAX = 1_000
"""Limit on the classes whose properties are cached."""
OWN_PACKAGES: set[str] = set()
"""The top-level packages of the handlers that have run agents. They are no libraries, even if they are installed."""

_HANDLE_METHODS = ("connect", "acquire", "__del__")
"""A copy would open a second connection, lend one twice, or close that of the original when it is freed."""
_RESOURCE_METHODS = (*_HANDLE_METHODS, "close", "aclose", "dispose", "shutdown", "__enter__", "__aenter__")
_PLAIN_BASES = frozenset({"builtins", "abc", "typing", "collections", "argparse"})
_HANDLE_PACKAGES = (sys.stdlib_module_names - _PLAIN_BASES) | {"holdfast", "pydantic"}
"""Their classes, such as loggers, queues and secrets, hide their state."""
_RETRIES_IN_PLACE = "_holdfast_retries_in_place"


def retried_in_place(function: F) -> F:
    """Declare that a step's function changes none of the data that it holds, except what it passes to `watch_data`."""
    vars(function)[_RETRIES_IN_PLACE] = True
    return function


def is_retried_in_place(function: object) -> bool:
    return type(function) is FunctionType and hasattr(function, _RETRIES_IN_PLACE)


def is_resource(value: object) -> bool:
    """Return whether an object can be closed or acquired, like a client, a connection or a lock."""
    return _has_method(cast("Any", type(value)), _RESOURCE_METHODS)


def is_python_class(kind: Any) -> bool:
    """Return whether a class is no handle's, and has all state in attributes, unlike a C type or a proxy."""
    if is_client_class(kind, OWN_PACKAGES):
        return False
    if any({"__call__", "__class__"} & vars(base).keys() for base in kind.__mro__[:-1]):
        return False
    return has_only_attributes(kind)


def is_own_class(kind: Any, own_packages: set[str]) -> bool:
    """Return whether a class and all its bases are the application's."""
    return _HANDLE_PACKAGES.isdisjoint(map(package_of, kind.__mro__)) and _installed_packages(kind) <= own_packages


def is_client_class(kind: Any, own_packages: set[str]) -> bool:
    """Return whether the methods of a class show that its instances are handles."""
    return _has_method(kind, _HANDLE_METHODS if is_own_class(kind, own_packages) else _RESOURCE_METHODS)


def has_only_attributes(kind: Any) -> bool:
    """Return whether no base of a class keeps state in C. This creates an instance, so it must have no finalizer."""
    if any(map(_adds_fields_in_c, kind.__mro__[:-1])):
        return False  # Freeing such an instance, whose fields were never set, can crash the process.
    try:
        object.__new__(kind)
    except TypeError:
        return False
    return kind is not object


def _adds_fields_in_c(kind: Any) -> bool:
    has_grown: bool = kind.__basicsize__ > kind.__base__.__basicsize__
    return has_grown and vars(kind).keys().isdisjoint(("__slots__", "__dict__", "__weakref__"))


def is_ordinary(kind: Any) -> bool:
    return is_python_class(kind) and _HANDLE_PACKAGES.isdisjoint(map(package_of, kind.__mro__))


def is_from_library(kind: Any) -> bool:
    """Return whether a class, or one of its bases, comes from an installed package other than the application's."""
    return not _installed_packages(kind) <= OWN_PACKAGES


def attribute_reader(kind: Any) -> Callable[[Any], dict[str, Any]]:
    """Return a function that reads an instance's ``__dict__`` and slots."""
    members = [item for base in kind.__mro__[:-1] for item in vars(base).items()]
    slots = [name for name, each in members if isinstance(each, MemberDescriptorType) and name[:2] != "__"]
    if not slots and kind.__dictoffset__:
        return vars

    def read(value: Any) -> dict[str, Any]:
        found: dict[str, Any] = {}
        for name in slots:
            try:
                found[name] = object.__getattribute__(value, name)  # For an empty slot, `getattr` calls __getattr__.
            except AttributeError:
                continue
        return found | getattr(value, "__dict__", {})

    return read


@lru_cache(maxsize=CLASSES_MAX)
def _has_method(kind: Any, names: tuple[str, ...]) -> bool:
    return any(callable(getattr(kind, name, None)) for name in names)


def package_of(kind: Any) -> str:
    return str(kind.__module__).partition(".")[0]


@lru_cache(maxsize=CLASSES_MAX)
def _installed_packages(kind: Any) -> frozenset[str]:
    def is_installed(base: Any) -> bool:
        file = getattr(sys.modules.get(base.__module__), "__file__", None) or ""
        return not {"site-packages", "dist-packages"}.isdisjoint(PurePath(file).parts)

    return frozenset(map(package_of, filter(is_installed, kind.__mro__))) - {"typing_extensions"}
