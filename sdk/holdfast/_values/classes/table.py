"""The classes that steps and agents record under a tag instead of their name. Journals contain the tags."""

# These values have any type, so the members of a container are unknown.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false, reportUnknownMemberType=false

from __future__ import annotations

import re
from base64 import b64decode, b64encode
from collections import Counter, OrderedDict, defaultdict, deque
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from functools import partial
from importlib import import_module
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address, IPv6Interface, IPv6Network
from pathlib import Path, PurePosixPath
from time import struct_time
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from holdfast._values.classes.arrays import register_arrays
from holdfast._values.classes.objects import factory_name, factory_named
from holdfast._values.classes.query_rows import named_tuple, sqlalchemy_row, sqlite_row
from holdfast._values.classes.stripe_objects import register_stripe
from holdfast._values.classes.tags import Records, Tags
from holdfast._values.placeholder import PLACEHOLDER_TAG, Placeholder


def _pydantic(name: str, *arguments: Any) -> Any:
    """Call a class of pydantic, which is optional. ``name`` must be a constant, never recorded data."""
    return getattr(import_module("pydantic"), name)(*arguments)


def _write_datetime(value: datetime) -> list[str | None]:
    return [value.isoformat(), value.tzinfo.key if isinstance(value.tzinfo, ZoneInfo) else None]


def _read_datetime(recorded: list[str]) -> datetime:
    value = datetime.fromisoformat(recorded[0])
    return value.astimezone(ZoneInfo(recorded[1])) if recorded[1] else value


def _items(value: dict[Any, Any]) -> list[list[Any]]:
    return [[key, each] for key, each in value.items()]


TAGS = Tags()

_basic = partial(TAGS.register, records=Records.STEP | Records.AGENT | Records.BASIC)
_basic(dict, "dict", _items, dict)
for _url in ("AnyUrl", "AnyHttpUrl", "HttpUrl"):
    _basic(f"pydantic.{_url}", _url, str, partial(_pydantic, _url))
_basic("pydantic_core.Url", "AnyUrl", str, TAGS.readers["AnyUrl"])  # Every URL, before pydantic 2.10.
for _collection in (tuple, set, frozenset):
    _basic(_collection, _collection.__name__, list, _collection)
for _text in (UUID, Decimal, complex, PurePosixPath, IPv4Address, IPv6Address, IPv4Network, IPv6Network):
    _basic(_text, _text.__name__, str, _text)
_basic(type(Path()), "Path", str, Path)
_basic(bytes, "bytes", lambda value: b64encode(value).decode(), b64decode)
_basic(deque, "deque", lambda value: [list(value), value.maxlen], lambda parts: deque[Any](*parts))
_basic(OrderedDict, "OrderedDict", _items, OrderedDict)
_basic(
    defaultdict,
    "defaultdict",
    lambda value: [factory_name(value), dict(value)],
    lambda parts: defaultdict[Any, Any](factory_named(parts[0]), parts[1]),
)
_basic(Counter, "Counter", _items, lambda items: Counter(dict(items)))
_basic("datetime.datetime", "datetime", _write_datetime, _read_datetime)
_basic("datetime.date", "date", date.isoformat, date.fromisoformat)
_basic(time, "time", time.isoformat, time.fromisoformat)
_basic(timedelta, "timedelta", lambda value: [value.days, value.seconds, value.microseconds], lambda n: timedelta(*n))

register_arrays(TAGS)
register_stripe(TAGS)
TAGS.readers[PLACEHOLDER_TAG] = Placeholder  # Only `last_resort` writes it.
TAGS.register(bytearray, "bytearray", bytes, lambda data: bytearray(memoryview(data)))
TAGS.register(range, "range", lambda each: [each.start, each.stop, each.step], lambda parts: range(*parts))
TAGS.register(Fraction, "Fraction", lambda each: list(each.as_integer_ratio()), lambda n: Fraction(n[0], n[1]))
TAGS.register("sqlalchemy.Row", "Row", lambda row: [list(row._fields), list(row)], sqlalchemy_row)
TAGS.register(
    "sqlalchemy.RowMapping",
    "RowMapping",
    lambda row: [list(row), list(row.values())],
    lambda parts: sqlalchemy_row(parts)._mapping,
)
TAGS.register("sqlalchemy.InstrumentedList", "list", list, list)
for _name in ("quoted_name", "_truncated_label"):  # The names of columns.
    TAGS.register(f"sqlalchemy.{_name}", "str", str.__str__, str)

# A step records these as JSON, which an annotation may restore.
_annotated = partial(TAGS.register, records=Records.AGENT)
for _text_class in (IPv4Interface, IPv6Interface, ZoneInfo):
    _annotated(_text_class, _text_class.__name__, str, _text_class)
for _url in ("AnyWebsocketUrl", "WebsocketUrl", "FileUrl", "FtpUrl"):
    _annotated(f"pydantic.{_url}", _url, str, partial(_pydantic, _url))
_annotated("pydantic.NameEmail", "NameEmail", lambda to: [to.name, to.email], lambda to: _pydantic("NameEmail", *to))
_annotated("re.Pattern", "Pattern", lambda each: [each.pattern, each.flags], lambda parts: re.compile(*parts))
_annotated(memoryview, "memoryview", bytes, memoryview)
_annotated(struct_time, "struct_time", lambda each: [*each, each.tm_zone, each.tm_gmtoff], struct_time)
_annotated("sqlite3.Row", "sqlite3.Row", lambda row: [row.keys(), list(row)], sqlite_row)
TAGS.readers["namedtuple"] = named_tuple  # Agents write it for a class that they can't name.
