"""Names a class in a record, and finds the class again. A recorded name never causes an import."""

# These values have any type, so the members of a container are unknown.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false, reportUnknownMemberType=false

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Iterable
from functools import lru_cache
from typing import Any

from holdfast._values.classes.objects import declared_fields, full_name, is_data_class, is_model
from holdfast._values.classes.rows import is_row_class
from holdfast.errors import InvalidValue


def find_global(name: str) -> Any:
    """Return what an imported module has under this name, or None. Unlike ``getattr``, this triggers no import."""
    module, _, path = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found


def find_class(name: str) -> Any:
    """Return the data class with this name, or None."""
    return found if is_data_class(found := find_global(name)) else None


def generic_origin(kind: Any) -> Any:
    """Return ``Page`` for pydantic's ``Page[Order]``, and any other class as it is."""
    return getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind


def global_name(kind: Any) -> str:
    """Return the name under which `find_class` finds a class. Raises InvalidValue."""
    kind = generic_origin(kind)
    if find_class(name := full_name(kind)) is not kind:
        raise InvalidValue(
            f"a value of type {kind.__qualname__} can't be recorded, because a replay could not find its class: "
            "define the class at the top level of a module"
        )
    return name


def missing_class(name: str) -> InvalidValue:
    advice = "define it at the top level of a module" if "<locals>" in name else "import its module when the app starts"
    return InvalidValue(
        f"a recorded value has the class {name}, which no imported module defines as a data class: {advice}"
    )


def allows_stand_in(base: Any) -> bool:
    return base is not None and (is_model(base) or dataclasses.is_dataclass(base)) and not is_row_class(base)


@lru_cache(maxsize=1_024)
def stand_in(name: str, base: Any, fields: tuple[str, ...]) -> Any:
    """Return a subclass of ``base`` with these fields, for a class that only exists once a step has defined it."""
    added = [field for field in fields if field not in declared_fields(base)]
    if any(field.startswith("__") for field in added):
        raise missing_class(name)
    if is_model(base):
        hints: dict[str, Any] = dict.fromkeys(added, (Any, ...))
        kind = sys.modules["pydantic"].create_model(short_name(name), __base__=base, **hints)
    else:
        frozen = base.__dataclass_params__.frozen
        kind = dataclasses.make_dataclass(short_name(name), added, bases=(base,), frozen=frozen, kw_only=True)
    kind.__module__ = __name__
    return kind


def short_name(name: str) -> str:
    """Return ``Page`` for ``shop.models:Page[shop.Order]``."""
    return name.partition(":")[2].partition("[")[0].rpartition(".")[2]


def with_subclasses(classes: Iterable[Any]) -> list[Any]:
    """Return these classes and all that derive from them. Among siblings, the newest comes first."""
    found = list(classes)
    seen = set(found)
    for kind in found:  # The list grows.
        children = [each for each in reversed(type.__subclasses__(kind)) if each not in seen]
        found += children
        seen.update(children)
    return found


class DeclaredClasses:
    """The classes in an annotation, which also lead to local classes and to classes that have moved."""

    def __init__(self, classes: Iterable[Any]) -> None:
        self.classes = list(classes)
        self._by_name = {full_name(kind): kind for kind in self.classes if is_data_class(kind)}

    def name_of(self, kind: Any) -> str:
        """Raises InvalidValue if no name leads to the class."""
        if self._by_name.get(name := full_name(kind)) is kind:
            return name
        # Libraries wrap a program's model in a subclass of the same name, which they create at run time.
        for each in (origin := generic_origin(kind)).__mro__:
            is_namesake = each.__name__ == origin.__name__ and self._exactly(full_name(each)) is each
            if is_namesake and (declared_fields(each) or not declared_fields(origin)):  # An empty base would lose all.
                return full_name(each)
        return full_name(origin) if self.is_local_subclass(kind) else global_name(kind)

    def is_local_subclass(self, kind: Any) -> bool:
        """Return whether neither a module nor the annotation holds a class, for which a `stand_in` can be made."""
        origin, base = generic_origin(kind), self.base_of(kind)
        if origin in self.classes or find_class(full_name(origin)) is origin or not allows_stand_in(base):
            return False
        return is_model(kind) == is_model(base) and not is_row_class(kind)

    def base_of(self, kind: Any) -> Any:
        """Return the nearest declared class that ``kind`` is or derives from, or None."""
        return next((each for each in kind.__mro__ if each in self.classes), None)

    def find(self, name: str) -> Any:
        """Return the class with this name, or the only one that has its name in another module, or None."""
        if (kind := self._exactly(name) or self._exactly(name.partition("[")[0])) is not None:
            return kind
        wanted = short_name(name)
        for candidates in (self.classes, with_subclasses(self.classes)):
            names = {full_name(each) for each in candidates if each.__name__ == wanted and is_data_class(each)}
            names.discard(f"{__name__}:{wanted}")  # a stand-in
            if len(names) == 1:
                return self._exactly(names.pop())
        return None

    def _exactly(self, name: str) -> Any:
        if (kind := self._by_name.get(name) or find_class(name)) is not None:
            return kind
        related = with_subclasses(self.classes)
        return next((each for each in related if full_name(each) == name and is_data_class(each)), None)
