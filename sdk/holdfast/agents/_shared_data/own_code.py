"""Finds the application's functions and objects inside a framework's, such as a tool, a node or a chain of middleware.

No working copy covers what they hold, so that is compared before a retry. Each framework keeps them in other private
attributes and closures. A list of those would miss some, so the framework's objects are searched.
"""

from __future__ import annotations

import gc
import sys
from functools import lru_cache, partial
from pathlib import PurePath
from types import BuiltinMethodType, CellType, FunctionType, MethodType
from typing import Any, cast

from holdfast._values.classes.handles import CLASSES_MAX, OWN_PACKAGES, is_from_library, package_of
from holdfast.adapters import is_in_step, retry_by_replay, watch_data

SEARCHED_MAX = 50_000
"""Most values that one search visits, in about 30 ms. A tool has a few dozen."""
_FRAMEWORKS = ("agents", "langchain", "langgraph", "pydantic_ai")
_RUNNERS = frozenset(("AbstractAgent", "AgentBase", "Model", "Runnable"))
"""The frameworks' bases of agents and models. One in a closure fills caches, so it is searched instead of compared."""
_HOLDERS = frozenset((list, tuple, dict, set, frozenset, CellType, MethodType, classmethod, staticmethod))


def watch_code(*roots: object, skip: tuple[type, ...] = ()) -> None:
    """In a step: note what the application's code in these objects holds, before that code runs.

    Instances of the classes in ``skip`` are left out, unless they are roots. The step does not run their code."""
    pending: list[tuple[Any, tuple[type, ...]]] = [(root, skip) for root in roots] if is_in_step() else []
    seen = set[int]()
    for position, (each, skipped) in enumerate(pending):  # It grows meanwhile.
        if position > SEARCHED_MAX:
            retry_by_replay(_name_of(roots[0]))
            return
        if id(each) in seen or (position >= len(roots) and issubclass(_class_of(each), skipped)):
            continue
        seen.add(id(each))
        if _is_own_function(each):  # It may run all of an agent that it holds.
            pending += ((runner, ()) for runner in _watch_function(each))
        else:
            pending += ((member, skipped) for member in _visit(each) if type(member) is not str)


def _is_own_function(value: Any) -> bool:
    function = value.func if _class_of(value) is partial else value
    return type(function) is FunctionType and _is_own(function.__globals__.get("__name__", ""))


def _watch_function(function: Any) -> list[Any]:
    """Return the agents and models in its closure."""
    variables = gc.get_referents(*getattr(function, "__closure__", None) or ())
    runners = [each for each in variables if _is_runner(_class_of(each))]
    watch_data(_name_of(getattr(function, "func", function)), function, without=runners)
    return runners


def _visit(value: Any) -> list[Any]:
    """Watch an object if it is the application's. Return the values in it that may hold further code."""
    kind = _class_of(value)
    if kind in _HOLDERS:
        return gc.get_referents(value)
    if kind is partial:
        return [value.func, value.args, value.keywords]
    if kind is FunctionType:
        return [value.__closure__, value.__defaults__, value.__kwdefaults__]
    if kind is BuiltinMethodType:
        watch_data(_name_of(value), value.__self__)
    elif issubclass(kind, type):  # The methods of a class that the handler defines may have closures.
        return (
            [*cast("dict[str, Any]", vars(value)).values(), *value.__bases__]
            if "<locals>" in value.__qualname__
            else []
        )
    elif _is_own(kind.__module__):  # With a framework's base class, the object itself may look like a client.
        attributes = getattr(value, "__dict__", None) if is_from_library(kind) else None
        watch_data(kind.__name__, value, compared=[value, attributes])
        return [kind]
    elif _is_of_framework(kind):
        return gc.get_referents(value)
    return []


def _class_of(value: object) -> Any:
    return type(value)


def _name_of(value: object) -> str:
    return str(getattr(value, "__name__", type(value).__name__))


def _is_own(module: str) -> bool:
    package = module.partition(".")[0]
    return package in OWN_PACKAGES or not (package == "holdfast" or _is_library(package))


@lru_cache(maxsize=CLASSES_MAX)
def _is_library(package: str) -> bool:
    module = sys.modules.get(package)
    paths: list[str] = [getattr(module, "__file__", None) or "", *getattr(module, "__path__", ())]
    is_installed = any(not {"site-packages", "dist-packages"}.isdisjoint(PurePath(each).parts) for each in paths)
    return is_installed or package in sys.stdlib_module_names


@lru_cache(maxsize=CLASSES_MAX)
def _is_runner(kind: Any) -> bool:
    return any(base.__name__ in _RUNNERS and package_of(base).startswith(_FRAMEWORKS) for base in kind.__mro__)


@lru_cache(maxsize=CLASSES_MAX)
def _is_of_framework(kind: Any) -> bool:
    """An adapter's subclass is not, because it leads to all that the run holds."""
    return package_of(kind) != "holdfast" and any(package_of(base).startswith(_FRAMEWORKS) for base in kind.__mro__)
