"""Serialises values whose type no annotation declares, such as the updates of a graph's state and the results of tools.

The format is JSON that keeps the order of keys. A value that JSON lacks is an object whose key ``$`` names its kind.

Data classes (dataclasses, Pydantic models, named tuples and enums) are recorded with their name. On reading, that name
only selects among the data classes of modules that the process has imported already. Nothing is imported, and neither
a constructor nor a validator runs, so recorded data can't make the process call a function of its choice.
"""

from __future__ import annotations

import dataclasses
import json
import sys
from base64 import b64decode, b64encode
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from pathlib import Path
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from pydantic import AnyHttpUrl, AnyUrl, BaseModel, HttpUrl

from holdfast import InvalidValue

CLASSES_MAX = 1_000
_TAG = "$"
_TEXT = frozenset({str})
_SCALARS = frozenset({str, int, float, bool, type(None)})
_WRITERS: dict[type, tuple[str, Callable[[Any], Any]]] = {}
_READERS: dict[str, Callable[[Any], Any]] = {}


def register(kind: type, tag: str, write: Callable[[Any], Any], read: Callable[[Any], Any]) -> None:
    """Record instances of exactly this class as ``write(value)``. Journals contain ``tag``, so it must not change."""
    _WRITERS[kind] = tag, write
    _READERS[tag] = read


def encode(value: Any) -> bytes:
    """Raises InvalidValue for a value that `decode` could not rebuild."""
    try:
        return _ENCODER.encode(_write(value)).encode(errors="surrogatepass")
    except RecursionError:
        raise InvalidValue("a value that contains itself can't be recorded") from None


def decode(content: bytes) -> Any:
    """Raises InvalidValue if the running code lacks a recorded class."""
    return _DECODER.decode(content.decode(errors="surrogatepass"))


def _write(value: Any) -> Any:
    kind: Any = value.__class__
    if kind in _SCALARS:
        return value
    if kind is list:
        return [each if each.__class__ in _SCALARS else _write(each) for each in value]
    if kind in _WRITERS:
        tag, write = _WRITERS[kind]
        return {_TAG: tag, "value": _write(write(value))}
    if issubclass(kind, dict):
        if _TAG not in value and _TEXT.issuperset(map(type, value)):
            return {key: each if each.__class__ in _SCALARS else _write(each) for key, each in value.items()}
        return {_TAG: "dict", "value": [[_write(key), _write(each)] for key, each in value.items()]}
    if _is_data_class(kind):
        return {_TAG: "object", "value": [_name_of(kind), _write(_state_of(value))]}
    for base in (str, int, float, list):  # Frameworks return subclasses that only add convenience methods.
        if issubclass(kind, base):
            return _write(base(value))
    raise InvalidValue(
        f"a value of type {kind.__module__}.{kind.__qualname__} can't be recorded: use JSON values, dataclasses, "
        "Pydantic models, enums, or common types of the standard library such as datetime and Decimal"
    )


def _read(document: dict[str, Any]) -> Any:
    if _TAG not in document:
        return document
    if (read := _READERS.get(document[_TAG])) is None:
        raise InvalidValue(f"a recorded value has the unknown kind {document[_TAG]!r}")
    return read(document["value"])


_ENCODER = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=(",", ":"))
_DECODER = json.JSONDecoder(object_hook=_read)


def _is_data_class(kind: Any) -> bool:
    return isinstance(kind, type) and _holds_data(kind)


@lru_cache(maxsize=CLASSES_MAX)
def _holds_data(kind: Any) -> bool:
    is_named_tuple = hasattr(kind, "_fields") and tuple in kind.__mro__
    return is_named_tuple or dataclasses.is_dataclass(kind) or issubclass(kind, BaseModel | Enum)


@lru_cache(maxsize=CLASSES_MAX)
def _name_of(kind: type[Any]) -> str:
    kind = getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind
    name = f"{kind.__module__}:{kind.__qualname__}"
    if _find(name) is not kind:
        raise InvalidValue(
            f"a value of type {kind.__qualname__} can't be recorded, because a replay could not find its class: "
            "define the class at the top level of a module"
        )
    return name


def _find(name: str) -> Any:
    """Return the data class with this name, or None. It reads ``__dict__``, since ``getattr`` may trigger an import."""
    module, _, path = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found if _is_data_class(found) else None


def _state_of(value: Any) -> Any:
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, BaseModel):
        given, values = value.model_fields_set, vars(value)
        fields = {
            name: values[name]
            for name, field in type(value).model_fields.items()
            if name in values and (name in given or values[name] is not field.default)
        }
        return [fields, sorted(fields.keys() - given), value.model_extra, value.__pydantic_private__]
    if hasattr(value, "_asdict"):
        return value._asdict()
    return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}


def _build(recorded: list[Any]) -> Any:
    """Rebuild an instance of a data class. A field that was added since it was recorded gets its default."""
    name, state = recorded
    if (kind := _find(name)) is None:
        raise InvalidValue(f"a recorded value has the class {name}, which no imported module defines as a data class")
    if issubclass(kind, Enum):
        return kind(state)
    if issubclass(kind, BaseModel):
        return _build_model(kind, *state)
    if hasattr(kind, "_fields"):
        return kind._make((kind._field_defaults | state)[field] for field in kind._fields)
    value = object.__new__(kind)
    for field in dataclasses.fields(kind):
        if field.name in state:
            object.__setattr__(value, field.name, state[field.name])  # The class may be frozen.
        elif field.default_factory is not dataclasses.MISSING:
            object.__setattr__(value, field.name, field.default_factory())
        elif field.default is not dataclasses.MISSING:
            object.__setattr__(value, field.name, field.default)
    return value


def _build_model(
    kind: type[BaseModel], fields: dict[str, Any], unset: list[str], extra: dict[str, Any] | None, private: Any
) -> BaseModel:
    values: dict[str, Any] = {}
    for name, field in kind.model_fields.items():
        if name in fields:
            values[name] = fields[name]
        elif not field.is_required():
            values[name] = field.get_default(call_default_factory=True, validated_data=values)
    model = object.__new__(kind)
    state = {
        "__dict__": values,
        "__pydantic_fields_set__": {*(fields.keys() & values.keys()).difference(unset), *(extra or ())},
        "__pydantic_extra__": extra,
        "__pydantic_private__": private,
    }
    BaseModel.__setstate__(model, state)
    return model


def _write_datetime(value: datetime) -> list[str | None]:
    return [value.isoformat(), value.tzinfo.key if isinstance(value.tzinfo, ZoneInfo) else None]


def _read_datetime(recorded: list[str]) -> datetime:
    value = datetime.fromisoformat(recorded[0])
    return value.astimezone(ZoneInfo(recorded[1])) if recorded[1] else value


def _items(value: dict[Any, Any]) -> list[list[Any]]:
    return [[key, each] for key, each in value.items()]


_READERS.update({"object": _build, "dict": dict})
for _collection in (tuple, set, frozenset):
    register(_collection, _collection.__name__, list, _collection)
for _text in (UUID, Decimal, AnyUrl, AnyHttpUrl, HttpUrl):
    register(_text, _text.__name__, str, _text)
register(type(Path()), "Path", str, Path)
register(bytes, "bytes", lambda value: b64encode(value).decode(), b64decode)
register(deque, "deque", lambda value: [list(value), value.maxlen], lambda parts: deque[Any](*parts))
register(OrderedDict, "OrderedDict", _items, OrderedDict)
register(Counter, "Counter", _items, lambda items: Counter(dict(items)))
register(datetime, "datetime", _write_datetime, _read_datetime)
register(date, "date", date.isoformat, date.fromisoformat)
register(time, "time", time.isoformat, time.fromisoformat)
register(timedelta, "timedelta", lambda value: [value.days, value.seconds, value.microseconds], lambda n: timedelta(*n))
