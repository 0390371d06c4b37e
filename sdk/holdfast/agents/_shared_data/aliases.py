"""Keeps a record from turning one part into two, as when a tool sets ``deps.current = deps.orders[0]``.

In the values of a record, an `Alias` stands for a part that the object already holds, or that occurs more than once.
The record lists the *targets* of its aliases: ``{"path": ...}`` for the first kind, ``{"value": ...}`` for the second.
"""

# These values have any type, so the members of a container are unknown.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from functools import reduce
from typing import Any

from holdfast.agents._recording.values import register
from holdfast.agents._shared_data.data import (
    content_of,
    fill,
    is_data,
    is_tuple,
    map_tuple,
    member,
    parts_among,
    shallow_copy,
    values_in,
)


class Alias:
    def __init__(self, target: int) -> None:
        self.target = target


register(Alias, "alias", lambda alias: alias.target, Alias)


def occurrences(
    values: Iterable[Any], opaque: tuple[type, ...], is_held: Callable[[int], bool], contents: Mapping[int, Any]
) -> Counter[int]:
    """Count the parts in some values by id, without looking into those that the object already holds.

    ``contents`` has, by id, what some parts are recorded with instead of their present content."""
    counts: Counter[int] = Counter()
    waiting = parts_among(values, opaque)
    while waiting:
        counts[key := id(part := waiting.pop())] += 1
        if counts[key] == 1 and not is_held(key):
            waiting += parts_among(values_in(contents[key] if key in contents else content_of(part)), opaque)
    return counts


class AliasWriter:
    """Replaces parts by aliases in the values of one record."""

    def __init__(
        self,
        counts: Counter[int],
        paths: Mapping[int, list[Any]],
        opaque: tuple[type, ...],
        contents: Mapping[int, Any],
    ) -> None:
        """``counts`` are the `occurrences` in those values, and ``paths`` lead to the parts that the object holds."""
        self.targets: list[dict[str, Any]] = []
        self._paths = paths
        self._opaque = opaque
        self._contents = {key: contents[key] for key in contents if key in counts}
        self._aliased = {key for key, count in counts.items() if count > 1 or key in paths}
        self._aliases: dict[int, Alias] = {}

    def write(self, value: Any) -> Any:
        if not (self._aliased or self._contents) or not is_data(type(value), self._opaque):
            return value
        if is_tuple(value):
            return map_tuple(self.write, value)
        if (key := id(value)) not in self._aliased:
            return self._copy(value) if parts_among([value], self._opaque) else value
        if key not in self._aliases:
            self._aliases[key] = Alias(len(self.targets))
            self.targets.append(target := {})
            if key in self._paths:
                target["path"] = self._paths[key]
            else:
                target["value"] = self._copy(value)
        return self._aliases[key]

    def _copy(self, part: Any) -> Any:
        twin = shallow_copy(part)
        if id(part) in self._contents:
            fill(twin, self._contents[id(part)])
        return _filled(twin, self.write)


def resolved(root: Any, targets: list[dict[str, Any]], values: list[Any]) -> list[Any]:
    """Return the values of a record without aliases. Call it before any change. Raises LookupError and TypeError."""
    found: dict[int, Any] = {}

    def read(value: Any) -> Any:
        if is_tuple(value):
            return map_tuple(read, value)
        if type(value) is not Alias:
            return _filled(value, read) if is_data(type(value), ()) else value
        if value.target not in found:
            target = targets[value.target]
            found[value.target] = reduce(member, target["path"], root) if "path" in target else target["value"]
            read(target.get("value"))
        return found[value.target]

    return list(map(read, values))


def _filled(part: Any, replace: Callable[[Any], Any]) -> Any:
    content = content_of(part)
    if type(content) is dict:
        fill(part, {key: replace(each) for key, each in content.items()})
    elif type(content) is list:
        fill(part, list(map(replace, content)))
    return part
