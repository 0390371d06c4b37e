"""The rules for reading an input that was written for another release of its handler.

A release may change the parameters while calls wait. The body alone does not tell whether it is one value or named
arguments, so the node records its *shape*; see `holdfast_proto.readings`.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

import msgspec

from holdfast._calls.parameters import Arguments, Parameters, WrapSerde
from holdfast._values.changes import field_names
from holdfast._values.fields import unread_members
from holdfast._values.json import JSON
from holdfast.errors import InvalidValue
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.readings import ONE_VALUE
from holdfast_proto.schemas import has_shape

_OBJECT = msgspec.json.Decoder(dict[str, msgspec.Raw])
_OPEN_SCHEMAS = ("", '{"type":"object"}')
"""Those of `Any` and `dict`, with which a failure handler takes the whole body of any handler."""


class OtherShape(InvalidValue):
    """A body was accepted for other parameters, and these can't take it."""


class Reading(NamedTuple):
    arguments: Arguments
    own_shape: str = ""
    """Set if the body was read in the shape of these parameters, although it was accepted for another."""


def read_in_shape(
    parameters: Parameters, body: bytes, accepted: str, wrap: WrapSerde | None, *, is_certain: bool
) -> Reading:
    """Read a body that was ``accepted`` for a shape, which is empty if it is unknown. Raises InvalidValue.

    Unless ``is_certain``, the caller may have written the body for these parameters all the same.
    """
    own = parameters.shape_for(body)
    if accepted == own or (own == ONE_VALUE and accepted.startswith(ONE_VALUE)) or not (body and own):
        return Reading(parameters.decode(body, wrap))
    arguments = None
    try:
        if accepted.startswith(ONE_VALUE) and not own.startswith(ONE_VALUE):
            arguments = _read_former_value(parameters, body, accepted, wrap, is_certain)
        elif accepted and not accepted.startswith(ONE_VALUE) and own.startswith(ONE_VALUE):
            arguments = _read_former_members(parameters, body, accepted, wrap)
    except InvalidValue as error:
        raise OtherShape(str(error)) from None
    return Reading(parameters.decode(body, wrap), own) if arguments is None else Reading(arguments)


def may_be_for_other_version(opening: ep.Open, body: bytes) -> bool:
    """Return whether the node knows of another version for which the body may have been written."""
    return opening.foreign_input or any(has_shape(each, body) for each in opening.other_inputs)


def guess_arguments(
    parameters: Parameters, body: bytes, misfit: InvalidValue, wrap: WrapSerde | None
) -> Arguments | None:
    """Read a body that does not fit as one from when the handler had only its first parameter. Return None if it can't.

    This is a guess, for a body whose shape is not recorded.
    """
    if parameters.error_name is not None or isinstance(misfit, OtherShape):
        return None
    with suppress(InvalidValue):
        return parameters.decode(body, wrap)
    declared = list(parameters.signature.parameters.values())
    if len(declared) < 2 or any(each.default is each.empty for each in declared[1:]):
        return None
    first = declared[0]
    if first.name in (_members_of(body) or ()):
        return None  # It names the parameters, so it is not the value of the first.
    with suppress(InvalidValue):
        return parameters.bind({first.name: parameters.read(first.name, "", body, wrap)})
    return None


def _read_former_value(
    parameters: Parameters, body: bytes, accepted: str, wrap: WrapSerde | None, is_certain: bool
) -> Arguments | None:
    """Give the value to the first parameter. Return None if its fields may have become the parameters."""
    first, *added = parameters.signature.parameters.values()
    if any(each.default is each.empty for each in added):
        return None
    try:
        value = parameters.read(first.name, "", body, wrap)
    except InvalidValue:
        return None
    unread = unread_members(body, value)
    if accepted != ONE_VALUE + first.name or (unread and not is_certain):
        members = _members_of(body) or {}
        is_named = first.name in members
        may_be_arguments = bool(members) and _fits(parameters, body)
        is_value = not unread and (bool(field_names(value.__class__)) or (is_certain and not is_named))
        if first.name in unread or (may_be_arguments and not is_value):
            return None
    return parameters.bind({first.name: value})


def _read_former_members(
    parameters: Parameters, body: bytes, accepted: str, wrap: WrapSerde | None
) -> Arguments | None:
    """Give the remaining parameter its member. Return None if the parameters have become its fields."""
    name, former_names, members = parameters.only_name, accepted.split(","), _members_of(body)
    if members is None or not members.keys() <= set(former_names) or parameters.content_type != JSON:
        return None
    if parameters.error_name is not None and parameters.schema() in _OPEN_SCHEMAS:
        return None
    has_remained = name in former_names
    if has_remained:
        with suppress(InvalidValue):
            return parameters.decode_members(body, wrap)
    with suppress(InvalidValue):
        value = parameters.read(name, "", body, wrap)
        is_open = has_remained and parameters.schema() in _OPEN_SCHEMAS
        if not is_open and members.keys().isdisjoint(unread_members(body, value)):
            return None
    raise InvalidValue(
        f"it was accepted with the arguments {', '.join(members)}, and the handler's only parameter is now "
        f"`{name}`, which can't take them"
    )


def _fits(parameters: Parameters, body: bytes) -> bool:
    try:
        parameters.decode(body)
    except InvalidValue:
        return False
    return True


def _members_of(body: bytes) -> Mapping[str, msgspec.Raw] | None:
    """Return the members of a JSON object, or None for any other body."""
    try:
        return _OBJECT.decode(body)
    except (msgspec.DecodeError, RecursionError):
        return None
