"""Remembers with which variables each validator judges an update that has to wait for its turn."""

from __future__ import annotations

from collections.abc import Iterable
from contextvars import Context
from functools import lru_cache
from types import UnionType
from typing import Annotated, Any, NamedTuple, Union, get_args, get_origin

from holdfast._values.annotations import signature_of
from holdfast._values.json import hints_of
from holdfast.handler import HandlerDefinition


class Latest(NamedTuple):
    """What a call of ``ctx.handle_updates`` has left when it ended."""

    variables: Any
    context: Context


def validated_with(updates: Iterable[HandlerDefinition], latest: Latest) -> dict[str, Latest]:
    """Return ``latest`` under the name of each update that has a validator for variables of this type."""
    return {
        update.name: latest
        for update in updates
        if update.validator is not None and _has_type(latest.variables, _hint_of_variables(update))
    }


@lru_cache(maxsize=1_024)
def _hint_of_variables(update: HandlerDefinition) -> Any:
    """Return the validator's type hint for the variables, or else the update's. Without either, return Any."""
    for function, position in ((update.validator, 0), (update.function, 1)):
        assert function is not None, "the update has a validator"
        names = tuple(signature_of(function).parameters)[position : position + 1]
        try:
            hints = hints_of(function, names)
        except (NameError, TypeError, AttributeError):
            continue  # The class is local, or is imported for type checkers only.
        if names and names[0] in hints:
            return hints[names[0]]
    return Any


def _has_type(variables: object, hint: Any) -> bool:
    """A hint that can't be tested, such as a protocol or a TypedDict, admits any variables."""
    origin = get_origin(hint)
    if origin is Annotated:
        return _has_type(variables, get_args(hint)[0])
    if origin in (Union, UnionType):
        return any(_has_type(variables, each) for each in get_args(hint))
    if hasattr(hint, "__value__"):  # It was declared with the `type` statement.
        return _has_type(variables, hint.__value__)
    try:
        return isinstance(variables, origin or hint)
    except TypeError:
        return True
