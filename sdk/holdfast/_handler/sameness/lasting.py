"""Finds the values that outlive a handler's replay. A retry gains nothing by waiting for a replay because of those."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable
from functools import cached_property
from inspect import unwrap
from types import AsyncGeneratorType, CoroutineType, FrameType, FunctionType, GeneratorType, ModuleType
from typing import Any, cast

from holdfast._handler.sameness.mutable_data import SCALARS, bound_members, class_of, is_module_level, nature_of_class
from holdfast._handler.sameness.walk import bindings_of
from holdfast._values.classes.handles import package_of

SEARCHED_MAX = 100_000
"""Most values that `LastingValues.may_hold` visits in each of two passes, in about 50 ms. An attempt searches once,
before a retry waits."""
_RUNNING_CODE = (FrameType, CoroutineType, GeneratorType, AsyncGeneratorType)


class LastingValues:
    """Those of one attempt. Its dicts map ids to the values, so that no id is used again."""

    def __init__(self, handler: Callable[..., Any]) -> None:
        self._handler = handler
        self._module: str = getattr(handler, "__module__", None) or ""
        self.app = self._module.partition(".")[0]
        """The handler's top-level package."""

    @cached_property
    def around_handler(self) -> list[object]:
        """What is bound into the handler, and into the functions among that: objects, variables and their cells."""
        found: list[Any] = [self._handler, unwrap(self._handler)]
        seen = set[int]()
        for each in found:  # It grows meanwhile.
            if id(each) not in seen and (bindings := bindings_of(each)) is not None:
                seen.add(id(each))
                found += (bindings.target, *bindings.positional, *bindings.variables)
                found += getattr(each, "__closure__", None) or ()
        return found

    @cached_property
    def near(self) -> dict[int, object]:
        """Those, and the variables of its module. They are few enough to list for steps that may never fail."""
        return _by_id(self.around_handler + _variables_of(self._module))

    @cached_property
    def known(self) -> dict[int, object]:
        """Those, and the variables of `sys`, of the modules among them, and of the other modules of its package."""
        names, prefix = [*sys.modules], f"{self.app}."
        own = [each for name in names if name.startswith(prefix) for each in _variables_of(name)]
        modules = [each for each in (sys, *self.near.values()) if type(each) is ModuleType]
        return self.near | _by_id(own + [each for module in modules for each in [*vars(module).values()]])

    def includes(self, value: object) -> bool:
        """Return whether the value is `known`, or is now a variable of the handler's module or of its class's."""
        variables = _variables_of(self._module) + _variables_of(type(value).__module__)
        return id(value) in self.known or any(each is value for each in variables)

    def may_hold(self, value: object) -> bool:
        """Return whether a lasting value refers to this one, as a registry or a cache does. A replay may still renew
        it, if the handler has put it there."""
        return id(value) in self._reachable

    @cached_property
    def _reachable(self) -> dict[int, object]:
        """The other modules of a large application must not use up the search for what is `near`."""
        found: dict[int, object] = {}
        for roots in (self.near, self.known):
            pending = [*roots.values()]
            for each in pending:  # It grows meanwhile.
                if type(each) not in SCALARS and id(each) not in found:
                    found[id(each)] = each
                    if len(pending) < SEARCHED_MAX:
                        pending += self._referents(each)[:SEARCHED_MAX]
        return found

    def _referents(self, value: Any) -> list[Any]:
        """Leave out the ways that lead to running handlers, and to the libraries."""
        kind = class_of(value)
        if kind is FunctionType:
            return bound_members(value)
        if issubclass(kind, type):
            return [*cast("dict[str, Any]", vars(value)).values()] if package_of(value) == self.app else []
        is_agent = str(kind.__module__).startswith("holdfast.agents.")  # A durable one leads to its tools.
        is_handle = not is_agent and nature_of_class(kind, self.app) == "handle"
        if is_handle or issubclass(kind, (ModuleType, *_RUNNING_CODE)):
            return []
        return gc.get_referents(value)

    def defines(self, function: FunctionType) -> bool:
        """Return whether a replay would call this very function, instead of defining it again."""
        return is_module_level(function) or id(function) in self.near


def _by_id(values: list[object]) -> dict[int, object]:
    return dict(zip(map(id, values), values, strict=True))


def _variables_of(module: str) -> list[object]:
    return [*getattr(sys.modules.get(module), "__dict__", {}).values()]
