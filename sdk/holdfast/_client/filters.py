"""Converts the keyword arguments of a listing to the filter that the command line and the nodes use."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from datetime import datetime
from typing import Any, cast

from holdfast._registration import ServiceBase
from holdfast.handler import Handler, Keyed
from holdfast.management import InvocationFilters
from holdfast.retry_policy import point_ms, to_ms
from holdfast_proto.names.identifiers import decode_invocation_id
from holdfast_proto.notation.invocation_filter import REPEATABLE, InvalidFilter, InvocationFilter, check_times
from holdfast_proto.notation.text import attribute_text

IDS_MAX = 1_000
"""The ids become part of an SQL statement, whose length is limited."""
AGE_MS_MAX = 30 * 365 * 24 * 3600 * 1000
"""A greater age is taken for a mistake, as in ``since=time.time() - 60``, which would match everything."""


def filter_of(filters: InvocationFilters, now_ms: int) -> InvocationFilter:
    """Validate the filters. Raises TypeError and ValueError."""
    given: dict[str, Any] = dict(filters)
    for name, value in given.items():
        if name not in InvocationFilters.__annotations__:
            known = ", ".join(InvocationFilters.__annotations__)
            raise TypeError(f"there is no filter {name!r}; expected one of {known}")
        if value is None:
            raise TypeError(f"the filter {name!r} is None; give it a value, or leave it out to match everything")
    _name_targets(given)
    after_ms, before_ms = (_time_ms(name, given.pop(name, None), now_ms) for name in ("since", "until"))
    check_times(after_ms, before_ms)
    attributes = _attributes(given.pop("attributes")) if "attributes" in given else ()
    found = InvocationFilter.parse([(name, text) for name in given for text in _texts(name, given[name])], now_ms)
    if len(found.ids) > IDS_MAX:
        raise InvalidFilter(f"the filter 'id' has {len(found.ids):,} ids, the limit is {IDS_MAX:,}")
    for each in found.ids:
        decode_invocation_id(each)
    return replace(found, attributes=attributes, created_after_ms=after_ms, created_before_ms=before_ms)


def _name_targets(given: dict[str, Any]) -> None:
    """Replace service and handler objects with their names. Raises InvalidFilter if they contradict another filter."""
    if isinstance(service := given.get("service"), ServiceBase):
        given["service"] = service.name
    handler = given.get("handler")
    if not isinstance(handler, Handler | Keyed):
        return
    given["handler"] = handler.name
    for name, value in (("service", handler.service), ("key", handler.key if isinstance(handler, Handler) else None)):
        if value is not None and given.setdefault(name, value) != value:
            raise InvalidFilter(f"the filter {name!r} is {given[name]!r}, but the handler's {name} is {value!r}")


def _texts(name: str, value: object) -> list[str]:
    values = [value]
    if name in REPEATABLE and isinstance(value, Iterable) and not isinstance(value, str | bytes | Mapping):
        values = list(cast("Iterable[object]", value))
    if not values:
        raise _empty(name)
    for each in values:
        if not isinstance(each, str):
            raise TypeError(f"the filter {name!r} takes text, not {type(each).__name__}: {each!r:.80}")
    return cast("list[str]", values)


def _attributes(given: object) -> tuple[tuple[str, str], ...]:
    if not isinstance(given, Mapping):
        raise TypeError(f"the filter 'attributes' must be like {{'customer': 'c-7'}}, got {given!r:.80}")
    found: list[tuple[str, str]] = []
    for name, value in cast("Mapping[object, object]", given).items():
        if not isinstance(name, str) or not isinstance(value, str | int | float):
            raise TypeError(
                f"the attribute {name!r:.80} needs a str as its name, and a str, number or bool as its value"
            )
        found.append((name, attribute_text(value)))
    if not found:
        raise _empty("attributes")
    return tuple(found)


def _time_ms(name: str, when: Any, now_ms: int) -> int | None:
    if when is None:
        return None
    if isinstance(when, datetime):
        return point_ms(when)
    advice = f"the filter {name!r} must be an age such as '2h', or a datetime with a time zone; got {when!r:.80}"
    try:
        age_ms = to_ms(when)
    except TypeError:
        raise TypeError(advice) from None
    except ValueError:
        raise InvalidFilter(advice) from None
    if when is False or age_ms > AGE_MS_MAX:
        raise InvalidFilter(advice)
    return now_ms - age_ms


def _empty(name: str) -> InvalidFilter:
    return InvalidFilter(f"the filter {name!r} is empty; give it a value, or leave it out to match everything")
