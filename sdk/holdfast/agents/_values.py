"""Serialises values whose type no annotation declares, such as the updates of a graph's state and the results of tools.

The format is JSON that keeps the order of keys. A value that JSON lacks is an object whose key ``$`` names its kind.

A value comes back with its class, or is refused. Data classes (dataclasses, attrs classes, msgspec structs, Pydantic
models, SQLAlchemy rows, enums and subclasses of built-in types) are recorded with their name. On reading, that name
only selects among the data classes of modules that the process has imported already. Nothing is imported, and neither
a constructor nor a validator runs, so recorded data can't make the process call a function of its choice.
"""

# These values have any type, so the members of a container are unknown.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false, reportUnknownMemberType=false

from __future__ import annotations

import dataclasses
import json
import sys
from base64 import b64decode, b64encode
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property, lru_cache, partial
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import Path, PurePosixPath
from types import MappingProxyType, MemberDescriptorType
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
from pydantic import AnyHttpUrl, AnyUrl, BaseModel, HttpUrl

from holdfast import InvalidValue
from holdfast.adapters import began_on_earlier_sdk
from holdfast.agents._rows import fill_row, is_row_class, new_row, state_of_row

AGENT_RULES = 3
"""The first of the SDK's rules under which a value keeps its class. Pass it to `began_on_earlier_sdk`."""
CLASSES_MAX = 1_000
_TAG = "$"
_TEXT = frozenset({str})
_SCALARS = frozenset({str, int, float, bool, type(None)})
_WRITERS: dict[type, tuple[str, Callable[[Any], Any]]] = {}
_READERS: dict[str, Callable[[Any], Any]] = {}
_DECLARED: ContextVar[Mapping[str, type]] = ContextVar("holdfast_declared_classes", default=MappingProxyType({}))
_BUILT_IN = (OrderedDict, defaultdict, dict, list, set, frozenset, tuple, str, bytes, int, float)
"""The types whose subclasses are recorded. Each comes before its own bases."""
_FACTORIES: dict[str, Any] = {
    kind.__name__: kind for kind in (*_BUILT_IN, bool, Decimal, timedelta, deque, Counter)
} | {"None": None}
"""The factories that a recorded ``defaultdict`` may have. It calls its factory, so data must not name any other."""
_FLATTENED: tuple[Any, ...] = (dict, list, str, int, float)
"""The types whose subclasses earlier rules recorded as plain values."""
_NUMPY_SCALARS = ("numpy:float64", "numpy:str_")
"""Subclasses of built-in types that only their own constructor can create."""
_ADDRESSES = (IPv4Address, IPv6Address, IPv4Network, IPv6Network)
_ATTRS_HASH = "_attrs_cached_hash"

_Rows = dict[int, Any]
"""The rows that one value holds, each of which is recorded once, because relationships form cycles."""


class _RefusedError(InvalidValue):
    fields: tuple[str, ...] = ()
    """The keys and attributes that lead to the refused value, outermost first."""


def register(kind: type, tag: str, write: Callable[[Any], Any], read: Callable[[Any], Any]) -> None:
    """Record instances of exactly this class as ``write(value)``. Journals contain ``tag``, so it must not change."""
    _WRITERS[kind] = tag, write
    _READERS[tag] = read


@contextmanager
def declaring(classes: Iterable[type]) -> Generator[None]:
    """Within this block, also record the classes that a schema names, such as local ones and ``Page[Order]``."""
    token = _DECLARED.set({_full_name(kind): kind for kind in classes})
    try:
        yield
    finally:
        _DECLARED.reset(token)


def encode(value: Any) -> bytes:
    """Raises InvalidValue, and no other exception, for a value that `decode` could not rebuild."""
    try:
        return _ENCODER.encode(_write(value, {})).encode(errors="surrogatepass")
    except RecursionError:
        raise InvalidValue("a value that contains itself can't be recorded") from None
    except _RefusedError as error:
        raise InvalidValue(f"{error} - at `{'.'.join(error.fields)}`" if error.fields else str(error)) from None
    except Exception as error:  # Callers must not retry a function that has returned.
        raise InvalidValue(f"a value can't be recorded, because reading it raised {error!r}") from error


def decode(content: bytes) -> Any:
    """Raises InvalidValue if the running code lacks a recorded class."""
    return json.loads(content.decode(errors="surrogatepass"), object_hook=partial(_read, {}))


def _write(value: Any, rows: _Rows | None) -> Any:
    """Without ``rows``, objects with attributes are refused."""
    kind: Any = value.__class__
    if kind in _SCALARS:
        return value
    if kind is list:
        return [each if each.__class__ in _SCALARS else _write(each, rows) for each in value]
    if kind is dict:
        if _TAG not in value and _TEXT.issuperset(map(type, value)):
            return _write_fields(value, rows)
        return {_TAG: "dict", "value": _write(_items(value), rows)}
    try:
        if kind in _WRITERS:
            tag, write = _WRITERS[kind]
            return {_TAG: tag, "value": _write(write(value), rows)}
        return _write_object(value, rows)
    except _RefusedError:
        # Earlier rules recorded any such subclass as its base, and the invocations that they began must finish.
        base = next((each for each in _FLATTENED if issubclass(kind, each)), None)
        if base is None or not began_on_earlier_sdk(AGENT_RULES):
            raise
        return _write(base(value), rows)


def _write_fields(fields: dict[str, Any], rows: _Rows | None) -> dict[str, Any]:
    written: dict[str, Any] = {}
    for name, each in fields.items():
        try:
            written[name] = each if each.__class__ in _SCALARS else _write(each, rows)
        except _RefusedError as error:
            error.fields = (name, *error.fields)
            raise
    return written


def _write_object(value: Any, rows: _Rows | None) -> Any:
    kind: Any = value.__class__
    if not _is_data_class(kind) or (rows is None and not issubclass(kind, Enum)):
        raise _RefusedError(
            f"a value of type {kind.__module__}.{kind.__qualname__} can't be recorded: use JSON values, dataclasses, "
            "Pydantic models, enums, or common types of the standard library such as datetime and Decimal"
        )
    name = _full_name(kind) if _DECLARED.get().get(_full_name(kind)) is kind else _name_of(kind)
    if rows is None or not is_row_class(kind):
        return {_TAG: "object", "value": [name, _write(_state_of(value), rows)]}
    if id(value) in rows:
        return {_TAG: "row", "value": [name, rows[id(value)]]}
    number = rows[id(value)] = len(rows)
    try:
        state = state_of_row(value)
    except InvalidValue as error:
        raise _RefusedError(str(error)) from None
    fields = _write_fields(state.pop("fields"), rows)
    return {_TAG: "row", "value": [name, number, {"fields": fields} | _write_fields(state, rows)]}


def _read(rows: _Rows, document: dict[str, Any]) -> Any:
    if _TAG not in document:
        return document
    if document[_TAG] == "row":
        name, number, *state = document["value"]
        if number not in rows:
            rows[number] = new_row(_class_named(name))
        if state:
            fill_row(rows[number], **state[0])
        return rows[number]
    if (read := _READERS.get(document[_TAG])) is None:
        raise InvalidValue(f"a recorded value has the unknown kind {document[_TAG]!r}")
    return read(document["value"])


_ENCODER = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=(",", ":"))


def _is_data_class(kind: Any) -> bool:
    return isinstance(kind, type) and _holds_data(kind)


@lru_cache(maxsize=CLASSES_MAX)
def _holds_data(kind: Any) -> bool:
    if dataclasses.is_dataclass(kind) or issubclass(kind, BaseModel | Enum | msgspec.Struct) or is_row_class(kind):
        return True
    if hasattr(kind, "__del__"):  # Recorded data would choose the attributes on which it runs.
        return False
    if (base := _built_in_base(kind)) is None:
        return hasattr(kind, "__attrs_attrs__")
    try:
        base.__new__(kind)
    except TypeError:  # A class of an extension module has state that its attributes don't show.
        return f"{kind.__module__}:{kind.__qualname__}" in _NUMPY_SCALARS
    return True


@lru_cache(maxsize=CLASSES_MAX)
def _built_in_base(kind: Any) -> Any:
    return next((base for base in _BUILT_IN if issubclass(kind, base)), None)


@lru_cache(maxsize=CLASSES_MAX)
def _name_of(kind: type[Any]) -> str:
    kind = getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind
    name = _full_name(kind)
    if _find(name) is not kind:
        raise _RefusedError(
            f"a value of type {kind.__qualname__} can't be recorded, because a replay could not find its class: "
            "define the class at the top level of a module"
        )
    return name


def _full_name(kind: Any) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def _find(name: str) -> Any:
    """Return the data class with this name, or None."""
    return found if _is_data_class(found := find_global(name)) else None


def find_global(name: str) -> Any:
    """Return what an imported module has under this name, or None. Unlike ``getattr``, this triggers no import."""
    module, _, path = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found


def _class_named(name: str) -> Any:
    kind: Any = _DECLARED.get().get(name) or _find(name)
    if not _is_data_class(kind):
        raise InvalidValue(
            f"a recorded value has the class {name}, which no imported module defines as a data class: import its "
            "module when the app starts"
        )
    return kind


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
    kind = value.__class__
    if _is_named_tuple(kind):
        return value._asdict()
    if (base := _built_in_base(kind)) is not None:
        factory = _factory_name(value) if base is defaultdict else None
        is_own_dict = getattr(kind, "__dictoffset__", 0) and vars(value) is value
        return [_content_of(value, base), None if is_own_dict else attributes_of(value), factory]
    if isinstance(value, msgspec.Struct):
        return {name: getattr(value, name) for name in value.__struct_fields__}
    state = {name: getattr(value, name) for name in _defaults_of(kind) if hasattr(value, name)}
    for name, each in attributes_of(value).items():
        if name == _ATTRS_HASH:  # A hash differs between processes.
            state[name] = None
        elif name not in state:  # An undeclared attribute may hold a client, a lock or the object's owner, which stay.
            with suppress(InvalidValue, RecursionError):
                _write(each, None)
                state[name] = each
    return state


def _is_named_tuple(kind: Any) -> bool:
    return issubclass(kind, tuple) and hasattr(kind, "_fields")


def _content_of(value: Any, base: Any) -> Any:
    """Return what the built-in base of an object holds, whatever methods the subclass overrides."""
    if issubclass(base, dict):
        return dict(base.items(value))
    return base.__getnewargs__(value)[0] if base in (str, bytes, int, float) else list(base.__iter__(value))


def attributes_of(value: Any) -> dict[str, Any]:
    """Return the attributes in an object's ``__dict__`` and slots, except cached properties."""
    state: Any = object.__getstate__(value)
    parts: Any = state if state.__class__ is tuple else [state]
    found: dict[str, Any] = {name: each for part in parts if part for name, each in part.items()}
    kind = value.__class__
    return {name: each for name, each in found.items() if not isinstance(getattr(kind, name, None), cached_property)}


def _factory_name(value: defaultdict[Any, Any]) -> str:
    for name, factory in _FACTORIES.items():
        if value.default_factory is factory:
            return name
    raise _RefusedError(
        f"a defaultdict with the factory {getattr(value.default_factory, '__qualname__', 'that it has')} can't be "
        "recorded: use a built-in type such as list or int as its factory, or convert it with dict()"
    )


def _factory_named(name: Any) -> Any:
    if name not in _FACTORIES:
        raise InvalidValue(f"a recorded defaultdict has the unknown factory {name!r}")
    return _FACTORIES[name]


@lru_cache(maxsize=CLASSES_MAX)
def _defaults_of(kind: Any) -> dict[str, Callable[[], Any] | None]:
    """Return the fields of a dataclass or an attrs class, each with the function that gives its default."""

    def default(value: Any, factory: Any, missing: Any) -> Callable[[], Any] | None:
        return factory if factory is not missing else None if value is missing else lambda: value

    if dataclasses.is_dataclass(kind):
        return {f.name: default(f.default, f.default_factory, dataclasses.MISSING) for f in dataclasses.fields(kind)}
    nothing = sys.modules["attr"].NOTHING
    return {
        f.name: None
        if getattr(f.default, "takes_self", False)
        else default(f.default, getattr(f.default, "factory", nothing), nothing)
        for f in kind.__attrs_attrs__
    }


def _build(recorded: list[Any]) -> Any:
    """Rebuild an instance of a data class. A field that was added since it was recorded gets its default."""
    name, state = recorded
    kind = _class_named(name)
    if issubclass(kind, Enum):
        return kind(state)
    if is_row_class(kind):  # Earlier rules recorded only the fields of a row.
        fields = vars(_build_model(kind, *state)) if issubclass(kind, BaseModel) else state
        fill_row(row := new_row(kind), fields, is_stored=False, changed=dict.fromkeys(fields, ()), given=list(fields))
        return row
    if issubclass(kind, BaseModel):
        return _build_model(kind, *state)
    if _is_named_tuple(kind):
        return kind._make((kind._field_defaults | state)[field] for field in kind._fields)
    if _built_in_base(kind) is not None:
        return kind(state[0]) if name in _NUMPY_SCALARS else _build_subclass(kind, *state)
    if issubclass(kind, msgspec.Struct):
        value = _without_validator(kind)(**{name: state[name] for name in kind.__struct_fields__ if name in state})
        vars(object)["__class__"].__set__(value, kind)  # The class may be frozen.
        return value
    added = {field: make() for field, make in _defaults_of(kind).items() if field not in state and make is not None}
    return with_attributes(object.__new__(kind), state | added)


@lru_cache(maxsize=CLASSES_MAX)
def _without_validator(struct: Any) -> Any:
    """Return a class with the struct's layout whose constructor only stores the fields. msgspec has no other way."""
    if not hasattr(struct, "__post_init__"):
        return struct
    return struct.__class__(struct.__name__, (struct,), {"__post_init__": id})


def _build_subclass(kind: Any, content: Any, attributes: dict[str, Any] | None, factory: str | None) -> Any:
    """``attributes`` is None for a dict that is its own ``__dict__``."""
    base = _built_in_base(kind)
    value = base.__new__(kind, content)
    if base is OrderedDict:  # Its constructor would call the subclass's ``__setitem__``.
        for key, each in content.items():
            base.__setitem__(value, key, each)
    elif base is defaultdict:
        base.__init__(value, _factory_named(factory), content)
    elif base in (dict, list, set):
        base.__init__(value, content)
    if attributes is None:
        object.__setattr__(value, "__dict__", value)
    return with_attributes(value, attributes or {})


def with_attributes(value: Any, attributes: dict[str, Any]) -> Any:
    """Set attributes without calling a setter. The class may be frozen, or have lost a slot since it was recorded."""
    kind = value.__class__
    for name, each in attributes.items():
        if isinstance(slot := getattr(kind, name, None), MemberDescriptorType):
            slot.__set__(value, each)
        elif kind.__dictoffset__:
            vars(value)[name] = each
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
for _text in (UUID, Decimal, complex, PurePosixPath, AnyUrl, AnyHttpUrl, HttpUrl, *_ADDRESSES):
    register(_text, _text.__name__, str, _text)
register(type(Path()), "Path", str, Path)
register(bytes, "bytes", lambda value: b64encode(value).decode(), b64decode)
register(deque, "deque", lambda value: [list(value), value.maxlen], lambda parts: deque[Any](*parts))
register(OrderedDict, "OrderedDict", _items, OrderedDict)
register(
    defaultdict,
    "defaultdict",
    lambda value: [_factory_name(value), dict(value)],
    lambda parts: defaultdict[Any, Any](_factory_named(parts[0]), parts[1]),
)
register(Counter, "Counter", _items, lambda items: Counter(dict(items)))
register(datetime, "datetime", _write_datetime, _read_datetime)
register(date, "date", date.isoformat, date.fromisoformat)
register(time, "time", time.isoformat, time.fromisoformat)
register(timedelta, "timedelta", lambda value: [value.days, value.seconds, value.microseconds], lambda n: timedelta(*n))
