"""Checks a value against the constraints of its JSON schema, for a node that must refuse it before a handler can.

Patterns are not checked, because a regular expression could keep the event loop busy.
"""

from __future__ import annotations

import json
import operator
from collections.abc import Callable
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any
from uuid import UUID

import msgspec

from holdfast_proto.endpoint_pb2 import Payload
from holdfast_proto.values.defaulted_fields import DEFAULTED_START
from holdfast_proto.values.schemas import misfit_of

CHECKS_MAX = 10_000
"""Limits the time that one value takes from the event loop. Beyond it, the handler decides."""


def _may_be_multiple(value: float, factor: float) -> bool:
    """Libraries round fractions differently, so only integers are judged."""
    return not (isinstance(value, int) and isinstance(factor, int) and factor and value % factor)


_BOUNDS: dict[type, tuple[tuple[str, Callable[[Any, Any], Any], str], ...]] = {
    float: (
        ("minimum", operator.ge, "must be at least {}"),
        ("maximum", operator.le, "must be at most {}"),
        ("exclusiveMinimum", operator.gt, "must be greater than {}"),
        ("exclusiveMaximum", operator.lt, "must be less than {}"),
        ("multipleOf", _may_be_multiple, "must be a multiple of {}"),
    ),
    str: (
        ("minLength", operator.ge, "must have at least {} characters"),
        ("maxLength", operator.le, "must have at most {} characters"),
    ),
    dict: (
        ("minProperties", operator.ge, "must have at least {} members"),
        ("maxProperties", operator.le, "must have at most {} members"),
    ),
    list: (
        ("minItems", operator.ge, "must have at least {} items"),
        ("maxItems", operator.le, "must have at most {} items"),
    ),
}
_FORMATS: dict[str, type] = {"date": date, "date-time": datetime, "time": time, "uuid": UUID, "decimal": Decimal}


def _read_day(text: str) -> object:
    """Read the date with which a text begins, or a number of seconds."""
    return date.fromisoformat(text[:10]) if text[4:5] == text[7:8] == "-" else float(text)


_LENIENT_FORMAT = "$lenientFormat"
_LENIENT_READERS: dict[str, Callable[[str], object]] = {
    "date": _read_day,
    "date-time": _read_day,
    "time": lambda text: time.fromisoformat(text[:5]),
    "uuid": UUID,
}
"""Each raises ValueError only for a text that pydantic refuses too."""


def misfit_of_input(schema: str, enforces: int, body: bytes) -> str | None:
    """Describe how a body breaks the types of a schema, or a constraint that `Payload.enforces` covers."""
    misfit = misfit_of(schema, body)
    # An SDK that marks defaults has validated the body, and a default need not meet its field's constraints.
    if misfit or enforces == Payload.TYPES or DEFAULTED_START in body:
        return misfit
    return misfit_with_constraints(schema, body, _allow_conversions if enforces == Payload.BOUNDS else None)


def _allow_conversions(part: dict[str, Any]) -> None:
    """Pydantic reads more forms of a date than its format allows, and converts the members of a tuple."""
    if part.get("format") in _LENIENT_READERS:
        part[_LENIENT_FORMAT] = part.pop("format")
    for member in part.get("prefixItems", ()):
        member.pop("type", None)


def misfit_with_constraints(schema: str, body: bytes, relax: Callable[[dict[str, Any]], None] | None) -> str | None:
    """Like `misfit_of`, with constraints. ``relax`` may change each part of the schema before it is applied."""
    checks = 0

    def check(part: Any, value: Any) -> str | None:
        nonlocal checks
        if (checks := checks + 1) > CHECKS_MAX:
            raise ValueError("the check takes too long")
        if relax is not None:
            relax(part)
        return _broken_constraint(part, value)

    return misfit_of(schema, body, check)


def _broken_constraint(schema: dict[str, Any], value: Any) -> str | None:
    allowed = [schema["const"]] if "const" in schema else schema.get("enum")
    if allowed is not None and not any(
        each == value and isinstance(each, bool) == isinstance(value, bool) for each in allowed
    ):
        return f"must be one of {json.dumps(allowed):.200}"
    kind: type = float if value.__class__ is int else value.__class__
    for keyword, holds, text in _BOUNDS.get(kind, ()):
        if keyword in schema and not holds(value if kind is float else len(value), schema[keyword]):
            return text.format(schema[keyword])
    if isinstance(value, str) and schema.get("format") in _FORMATS:
        try:
            msgspec.convert(value, _FORMATS[schema["format"]])
        except msgspec.ValidationError:
            return f"must be a {schema['format']}"
    if isinstance(value, str) and schema.get(_LENIENT_FORMAT) in _LENIENT_READERS:
        try:
            _LENIENT_READERS[schema[_LENIENT_FORMAT]](value)
        except ValueError:
            return f"must be a {schema[_LENIENT_FORMAT]}"
    return None
