"""Remembers with which variables each validator judges an update that has to wait for its turn.

A checkpoint carries them over as JSON, by the name of each update. Variables that would not come back the same are
carried field by field, with a placeholder for each that would not. A validator that uses one gives no verdict,
since it might otherwise refuse a valid update.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextvars import Context
from functools import lru_cache
from types import UnionType
from typing import Annotated, Any, NamedTuple, Union, cast, get_args, get_origin

import msgspec

from holdfast._sdk_logger import SdkLogger
from holdfast._values.annotations import signature_of
from holdfast._values.changes import field_names
from holdfast._values.classes.results import ClassSerde
from holdfast._values.json import hints_of
from holdfast._values.layouts import model_fields
from holdfast._values.placeholder import Placeholder
from holdfast._values.type_names import class_named, full_name_of
from holdfast.errors import InvalidValue
from holdfast.handler import HandlerDefinition
from holdfast.serde import as_serde

logger = SdkLogger()
CARRIED_BYTES_MAX = 64 * 1024
"""Limits what the variables add to a checkpoint."""
PARTS_MAX = 100
"""A dict with more items is data, of which each would cost an encoding."""
NOT_CARRIED = "the checkpoint could not keep this part of the run's variables"
"""The message of a placeholder among the variables."""
_IN_PARTS = "parts:"
"""Begins the text of variables that are carried by field. No JSON does."""
_Parts = tuple[str, dict[str, str | None]]
"""The full name of a class, and the encoding of each field that comes back the same. A dict has items instead."""


class Latest(NamedTuple):
    """What a call of ``ctx.handle_updates`` has left when it ended."""

    variables: Any
    context: Context
    is_partial: bool = False
    """Whether the variables may have placeholders."""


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
    for name, (variables, _, is_partial) in latest.items():
        hint = _hint_of_variables(updates[name])
        text = None if is_partial else _encoded(as_serde, hint, variables)
        if text := text or _encoded_parts(variables):
            carried.setdefault(text, []).append(name)
    return carried


def _encoded(serde_of: Callable[[Any], Any], hint: Any, value: object) -> str | None:
    """Return the encoding of a value if it is small enough, and comes back the same."""
    try:
        content: bytes = (serde := serde_of(hint)).serialize(value)
        return content.decode() if len(content) <= CARRIED_BYTES_MAX and serde.deserialize(content) == value else None
    except Exception as error:  # noqa: BLE001 - variables need not be serialisable, and may raise anything
        logger.debug("a checkpoint can't carry a %s among the run's variables: %s", type(value), type(error))
        return None


def _encoded_parts(variables: Any) -> str | None:
    """Return None for variables without fields, and for those that would act when a copy is discarded.

    Other attributes and excluded fields are not stored, since they may be secret."""
    kind = cast("Any", type(variables))
    fields = (name for name in field_names(kind) if hasattr(variables, name))
    members: dict[Any, Any] = variables if kind is dict else {name: getattr(variables, name) for name in fields}
    if not 0 < len(members) <= PARTS_MAX or hasattr(kind, "__del__") or set(map(type, members)) != {str}:
        return None
    excluded = {name for name, field in model_fields(kind).items() if field.exclude}
    parts: dict[str, str | None] = dict.fromkeys(getattr(variables, "__dict__", ()))
    parts |= {name: None if name in excluded else _encoded(ClassSerde, kind, each) for name, each in members.items()}
    while len(content := msgspec.json.encode((full_name_of(kind), parts))) > CARRIED_BYTES_MAX:
        if parts[largest := max(parts, key=lambda name: len(parts[name] or ""))] is None:
            return None
        parts[largest] = None
    return _IN_PARTS + content.decode()


def decode_latest(
    updates: Mapping[str, HandlerDefinition], carried: Mapping[str, list[str]], context: Context
) -> dict[str, Latest]:
    """Reverse `encode_latest`. This release may have other updates, validators and types."""
    latest: dict[str, Latest] = {}
    for text, names in carried.items():
        for update in (updates[name] for name in names if name in updates and updates[name].validator is not None):
            hint, is_partial = _hint_of_variables(update), text.startswith(_IN_PARTS)
            try:
                variables = _decoded_parts(hint, text) if is_partial else _decoded(as_serde(hint), text)
                latest[update.name] = Latest(variables, context, is_partial)
            except Exception as error:  # noqa: BLE001 - as above
                logger.debug("the validator of %s can't take the checkpoint's variables: %s", update.name, type(error))
    return latest


def _decoded(serde: Any, text: str) -> Any:
    value = serde.deserialize(text.encode())
    if _content_of(serde.serialize(value)) != _content_of(text.encode()):
        raise InvalidValue("their type has changed")
    return value


def _decoded_parts(hint: Any, text: str) -> Any:
    """Build a copy without running its constructor. Raises TypeError if its class is gone, or is built in."""
    name, parts = msgspec.json.decode(text.removeprefix(_IN_PARTS), type=_Parts)
    kind: Any = hint if isinstance(hint, type) and full_name_of(hint) == name else class_named(name)
    serde = ClassSerde(kind)
    members = {key: Placeholder(NOT_CARRIED) if each is None else _decoded(serde, each) for key, each in parts.items()}
    variables: Any = members if kind is dict else object.__new__(kind)
    for key, member in () if kind is dict else members.items():
        object.__setattr__(variables, key, member)
    if not (_has_type(variables, hint) and members.keys() >= set(field_names(kind))):
        raise InvalidValue("their type has changed")
    return variables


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
