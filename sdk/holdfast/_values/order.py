"""Encodes a value with its dicts in their own order, and its sets sorted.

The order of a set differs between processes, and replay compares a command's value with the recorded one. msgspec
sorts either both sets and dicts or neither, so a value that has sets is converted both ways, and the two are merged.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Generator
from contextlib import contextmanager
from copy import deepcopy
from typing import Any, cast

import msgspec

from holdfast._values.mode import MODE, Mode, in_mode
from holdfast._values.parts import parts_of, survey
from holdfast._values.sets import sort_sets

_SETS = (set, frozenset)


@contextmanager
def sorting_dicts() -> Generator[None]:
    """Make serdes write the bytes that release 0.4 wrote, for values that are compared byte for byte."""
    with in_mode(Mode.sorted):
        yield


class Encoder:
    """A JSON encoder. ``convert`` returns plain data for the classes that msgspec does not know.

    Its methods return the JSON, whether the value may hold a float, which could have become null, and whether it is
    known to be plain JSON.
    """

    def __init__(self, convert: Callable[[Any], Any]) -> None:
        self._convert = convert
        self._unsorted = msgspec.json.Encoder(enc_hook=convert).encode
        self._sorted = msgspec.json.Encoder(enc_hook=convert, order="deterministic").encode

    def in_order(self, value: Any) -> tuple[bytes, bool, bool]:
        if MODE.get().sorts_dicts:
            return self.sorted(value)
        data = self._unsorted(value)
        has_only_builtins, may_hold_float, is_plain = survey(value)
        if has_only_builtins:
            return data, may_hold_float, is_plain
        has_sets = is_rearranged = False
        for part in parts_of(value):
            if issubclass(kind := part.__class__, _SETS):
                has_sets = True
            elif issubclass(kind, OrderedDict):  # msgspec does not see the effect of `move_to_end`, but a copy does.
                is_rearranged |= list(part) != list(cast("Any", dict).keys(part))
        if not (has_sets or is_rearranged):
            return data, True, False
        value = deepcopy(value) if is_rearranged else value
        return self._unsorted(_with_order_of(self._plain(value), self._sorted_plain(value))), True, False

    def sorted(self, value: Any) -> tuple[bytes, bool, bool]:
        """Sort dicts too. For a value without any, this is the same as `in_order`, and faster."""
        try:
            return self._sorted(value), True, False
        except TypeError:  # msgspec can't sort keys that are not strings, such as ints.
            return self._sorted(self._sorted_plain(value)), True, False

    def _plain(self, value: Any) -> Any:
        return msgspec.to_builtins(value, str_keys=True, enc_hook=self._convert)

    def _sorted_plain(self, value: Any) -> Any:
        try:
            return msgspec.to_builtins(value, str_keys=True, order="deterministic", enc_hook=self._convert)
        except TypeError:  # msgspec can't sort sets of unordered members, such as enums.
            return sort_sets(value, self._plain(value))


def _with_order_of(model: Any, made: Any) -> Any:
    """Return ``made`` with the keys of its dicts in the order that they have in ``model``."""
    kinds: set[type[Any]] = {model.__class__, made.__class__}
    if kinds == {dict} and model.keys() == made.keys():
        return {key: _with_order_of(member, made[key]) for key, member in model.items()}
    if kinds <= {list, tuple} and len(model) == len(made):
        return list(map(_with_order_of, model, made))
    return made
