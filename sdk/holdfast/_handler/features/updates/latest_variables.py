"""Remembers with which variables each validator judges an update that has to wait for its turn.

A checkpoint carries them over as JSON, by the name of each update. Variables that would not come back the same are left
out, since a validator might then refuse a valid update.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextvars import Context
from functools import lru_cache
from types import UnionType
from typing import Annotated, Any, NamedTuple, Union, get_args, get_origin

from holdfast._sdk_logger import SdkLogger
from holdfast._values.annotations import signature_of
from holdfast._values.json import hints_of
from holdfast.handler import HandlerDefinition
from holdfast.serde import as_serde

logger = SdkLogger()
CARRIED_BYTES_MAX = 64 * 1024
"""Limits what the variables add to a checkpoint."""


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


def encode_latest(updates: Mapping[str, HandlerDefinition], latest: Mapping[str, Latest]) -> dict[str, list[str]]:
    """Return what a checkpoint carries of ``latest``, which may be nothing."""
    carried: dict[str, list[str]] = {}  # The names of the updates, by their variables.
    for name, (variables, _) in latest.items():
        try:
            serde = as_serde(_hint_of_variables(updates[name]))
            if len(content := serde.serialize(variables)) > CARRIED_BYTES_MAX:
                break
            if serde.deserialize(content) == variables:
                carried.setdefault(content.decode(), []).append(name)
        except Exception as error:  # noqa: BLE001 - variables need not be serialisable, and may raise anything
            logger.debug("a checkpoint can't carry the variables for the validator of %s: %s", name, type(error))
    return carried


def decode_latest(
    updates: Mapping[str, HandlerDefinition], carried: Mapping[str, list[str]], context: Context
) -> dict[str, Latest]:
    """Reverse `encode_latest`. This release may have other updates, validators and types."""
    latest: dict[str, Latest] = {}
    for text, names in carried.items():
        for update in (updates[name] for name in names if name in updates and updates[name].validator is not None):
            try:
                serde = as_serde(_hint_of_variables(update))
                variables = serde.deserialize(text.encode())
                if _content_of(serde.serialize(variables)) == _content_of(text.encode()):
                    latest[update.name] = Latest(variables, context)
            except Exception as error:  # noqa: BLE001 - as above
                logger.debug("the validator of %s can't take the checkpoint's variables: %s", update.name, type(error))
    return latest


def _content_of(encoded: bytes) -> list[int]:
    """Return the bytes of an encoding without their order, since that of a set differs between processes."""
    return sorted(encoded)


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
