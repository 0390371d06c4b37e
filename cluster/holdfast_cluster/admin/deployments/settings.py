"""Parses and formats the settings of services for the command line and REST, with the names of the node's settings."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

from holdfast_cluster.admin.documents import enum_name
from holdfast_proto.notation.quantity import BadQuantity, format_duration
from holdfast_proto.notation.text import strip_input

if TYPE_CHECKING:
    from google.protobuf.descriptor import FieldDescriptor

    from holdfast_proto import admin_pb2, endpoint_pb2

_SHORT_NAMES = {"enable_lazy_state": "lazy_state", "ingress_private": "private"}
_BOOLEANS = {"true": True, "false": False, "yes": True, "no": False, "on": True, "off": False}
_UNLIMITED = "unlimited"
_UNLIMITED_ATTEMPTS = 1_000_000_000
"""The largest allowed value, which SDKs send to mean "unlimited"."""


class BadSetting(ValueError):
    """A setting has an unknown name or an invalid value."""


def parse(settings: Iterable[str], duration_ms: Callable[[str], int]) -> tuple[endpoint_pb2.Options, list[str]]:
    """Parse NAME=VALUE texts. Return the options to set and the names of the fields to reset. Raises BadSetting."""
    from holdfast_proto import endpoint_pb2

    fields = {_name(field): field for field in endpoint_pb2.Options.DESCRIPTOR.fields}
    given, reset = endpoint_pb2.Options(), []
    for text in settings:
        name, equals, value = map(strip_input, text.partition("="))
        name = name.lower().replace("-", "_")
        field = fields.get(name)
        if not equals or field is None:
            raise BadSetting(f"{text!r} is not NAME=VALUE with one of the names {', '.join(fields)}")
        if not value:
            reset.append(field.name)
        elif field.is_repeated:
            getattr(given, field.name).extend(map(strip_input, value.split(",")))
        else:
            try:
                setattr(given, field.name, _parse_value(field, value, duration_ms))
            except BadQuantity as error:
                raise BadSetting(f"{name}: {error}") from error
            except (KeyError, ValueError) as error:
                raise BadSetting(f"{name}: {value!r} is not {_allowed(field)}") from error
    return given, reset


class EffectiveSetting(NamedTuple):
    handler: str
    name: str
    value: str
    set_by: str
    is_overridden: bool
    """Whether an operator has asked for a value, even one that the node's limit has replaced."""


def effective(service: admin_pb2.Service, handler: str) -> Iterator[EffectiveSetting]:
    """Yield each effective setting with its source, for one handler or for all."""
    by_code = {item.name: item.options for item in service.manifest.handlers}
    for settings in service.settings:
        if handler and settings.handler != handler:
            continue
        sources = (
            ("an operator", settings.overrides),
            ("an operator, for the service", service.overrides),
            ("the handler's code", by_code[settings.handler]),
            ("the service's code", service.manifest.options),
        )
        for field, value in settings.in_force.ListFields():
            given = ((name, getattr(options, field.name)) for name, options in sources if _is_set(options, field))
            source, requested = next(given, ("the node", value))
            if requested != value:
                source = f"the node's limit; {source} asks for {_format_value(field, requested)}"
            is_overridden = _is_set(settings.overrides, field) or _is_set(service.overrides, field)
            if _is_single_attempt(settings, field):
                source = f"the default for tasks; crashes and RetryableError get {value} attempts"
            yield EffectiveSetting(settings.handler, _name(field), _in_force(settings, field), source, is_overridden)


def changes(
    service: admin_pb2.Service, handler: str, given: endpoint_pb2.Options, reset: Iterable[str]
) -> Iterator[tuple[str, str, str, str]]:
    """Yield handler, setting, old value and new value for each change that `configure` would make."""
    for settings in service.settings:
        if handler and settings.handler != handler:
            continue
        current = {field.name: _in_force(settings, field) for field, _ in settings.in_force.ListFields()}
        for field, value in given.ListFields():
            yield settings.handler, _name(field), current.get(field.name, "nothing"), _format_value(field, value)
        for name in reset:
            field = given.DESCRIPTOR.fields_by_name[name]
            yield settings.handler, _name(field), current.get(name, "nothing"), "the value in the code"


def _is_single_attempt(settings: admin_pb2.HandlerSettings, field: FieldDescriptor) -> bool:
    return settings.fails_at_first_exception and field.name == "retry_max_attempts"


def _in_force(settings: admin_pb2.HandlerSettings, field: FieldDescriptor) -> str:
    return "1" if _is_single_attempt(settings, field) else _format_value(field, getattr(settings.in_force, field.name))


def _name(field: FieldDescriptor) -> str:
    return _SHORT_NAMES.get(field.name, field.name.removesuffix("_ms"))


def _is_set(options: endpoint_pb2.Options, field: FieldDescriptor) -> bool:
    return any(given.name == field.name for given, _ in options.ListFields())


def _format_value(field: FieldDescriptor, value: Any) -> str:
    if field.is_repeated:
        return ",".join(value)
    if field.enum_type is not None and isinstance(value, int):
        return enum_name(field.enum_type, value)
    if field.name == "retry_max_attempts" and value == _UNLIMITED_ATTEMPTS:
        return _UNLIMITED
    return format_duration(value) if field.name.endswith("_ms") and isinstance(value, int) else str(value).lower()


def _parse_value(field: FieldDescriptor, text: str, duration_ms: Callable[[str], int]) -> int | float | bool:
    """Parse the value of a field. Raise `BadQuantity`, `KeyError` or `ValueError` if it is invalid."""
    if field.name.endswith("_ms"):
        return duration_ms(text)
    if field.enum_type is not None:
        return field.enum_type.values_by_name[text.upper()].number
    if field.type == field.TYPE_BOOL:
        return _BOOLEANS[text.lower()]
    if field.name == "retry_max_attempts" and text.lower() == _UNLIMITED:
        return _UNLIMITED_ATTEMPTS
    return float(text) if field.type == field.TYPE_DOUBLE else int(text)


def _allowed(field: FieldDescriptor) -> str:
    if field.enum_type is not None:
        return " or ".join(value.name.lower() for value in field.enum_type.values if value.number)
    return "true or false" if field.type == field.TYPE_BOOL else "a number"
