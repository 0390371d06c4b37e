"""Tells ordinary objects, whose attributes are the application's data, from clients and other *handles*.

A handle must never be copied: two copies of a pool would lend one connection twice. Classes declare this by a method
such as ``close``. A library's class often does not, so `_data` copies its instances only if they hold nothing but data.
"""

# These classes are of any kind, so their members are unknown.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false, reportUnknownMemberType=false

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import lru_cache
from pathlib import PurePath
from types import MemberDescriptorType
from typing import Any

from holdfast.agents._values import CLASSES_MAX

OWN_PACKAGES: set[str] = set()
"""The top-level packages of the handlers that have run agents. They are no libraries, even if they are installed."""

_RESOURCE_METHODS = (
    *("close", "aclose", "dispose", "shutdown", "connect", "acquire"),
    *("__enter__", "__aenter__", "__del__"),
)
_PLAIN_BASES = frozenset({"builtins", "abc", "typing", "collections", "argparse"})
_HANDLE_PACKAGES = (sys.stdlib_module_names - _PLAIN_BASES) | {"holdfast", "pydantic"}
"""Their classes, such as loggers, queues and secrets, hide their state."""


def is_resource(value: object) -> bool:
    """Return whether an object can be closed or acquired, like a client, a connection or a lock."""
    return _is_resource_class(type(value))


def is_python_class(kind: Any) -> bool:
    """Return whether a class declares no resource, and has all state in attributes, unlike a C type or a proxy."""
    if _is_resource_class(kind) or any({"__call__", "__class__"} & vars(base).keys() for base in kind.__mro__[:-1]):
        return False
    try:
        object.__new__(kind)
    except TypeError:
        return False
    return kind is not object


def is_ordinary(kind: Any) -> bool:
    return is_python_class(kind) and _HANDLE_PACKAGES.isdisjoint(map(_package_of, kind.__mro__))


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
        return {name: getattr(value, name) for name in slots if hasattr(value, name)} | getattr(value, "__dict__", {})

    return read


def _is_resource_class(kind: type) -> bool:
    return any(callable(getattr(kind, name, None)) for name in _RESOURCE_METHODS)


def _package_of(kind: Any) -> str:
    return str(kind.__module__).partition(".")[0]


@lru_cache(maxsize=CLASSES_MAX)
def _installed_packages(kind: Any) -> frozenset[str]:
    def is_installed(base: Any) -> bool:
        file = getattr(sys.modules.get(base.__module__), "__file__", None) or ""
        return not {"site-packages", "dist-packages"}.isdisjoint(PurePath(file).parts)

    return frozenset(map(_package_of, filter(is_installed, kind.__mro__))) - {"typing_extensions"}
