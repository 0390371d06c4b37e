"""Values to bytes and back, chosen by type hint.

JSON (by msgspec) unless the type says otherwise: ``bytes`` are passed as they are, ``None`` is an empty body, pydantic
models go through pydantic. Dataclasses, TypedDicts, msgspec structs, enums, dates, UUIDs, decimals and collections
of all these work as they are. A type with needs of its own gets a `Serde`, given to the handler's decorator.

The same value gives the same bytes in every process (sets and dicts are sorted), because replay compares bytes.
"""

from __future__ import annotations

import inspect
import json
import re
import types
import warnings
from collections import deque
from collections.abc import Callable, Iterator
from decimal import Decimal
from functools import lru_cache
from importlib.util import find_spec
from pathlib import PurePath
from typing import Any, Generic, Protocol, TypeVar, get_origin, runtime_checkable

import msgspec
import msgspec.inspect

from holdfast._values.json import JSON, OCTETS, check_finite, format_type, hoist_definitions
from holdfast._values.pydantic_serde import AdapterSerde, PydanticSerde, dump_model, is_pydantic, validate_model
from holdfast._values.sets import sort_sets
from holdfast.errors import InvalidValue

T = TypeVar("T")
_Defaults = dict[type, tuple[dict[str, Any], set[str]]]
"""By class: the defaults of its fields, and the fields in which there may be more of them."""
EXACT_END = 2.0**53
"""From here on a float may be another whole number than what was meant."""
TOO_DEEP = "the JSON is nested too deeply"
_HALF_A_CHARACTER = re.compile(rb"\\u[dD][89abAB][0-9a-fA-F]{2}(?!\\u[dD][c-fC-F])")
"""JSON has two escapes for what is beyond U+FFFF, such as an emoji: this is the first one without the other."""
_WHOLE_NEEDED = re.compile(r"\bint\b[^`]*`( [<>]=? .*)?, got `float`")
_BINARY = (bytes, bytearray, memoryview)
_COLLECTIONS = (list, tuple, set, frozenset)


@runtime_checkable
class Serde(Protocol[T]):
    """How values of one type are serialised. ``content_type`` is what callers over HTTP see and must send."""

    @property
    def content_type(self) -> str: ...

    def serialize(self, value: T) -> bytes:
        """Raises InvalidValue (or any ValueError or TypeError) for what can't be serialised."""
        ...

    def deserialize(self, data: bytes) -> T:
        """Raises InvalidValue (or any ValueError or TypeError) for what is not valid."""
        ...


class JsonSerde(Generic[T]):
    """JSON of any type that msgspec knows; with pydantic models anywhere inside. As `Any`, no bytes at all are None."""

    content_type = JSON

    def __init__(self, type_hint: Any = Any) -> None:
        self.type_hint = type_hint
        self._empty_is_none = type_hint is Any
        self._plain = type_hint if type_hint is int or type_hint is str else None
        try:
            decoder: Any = msgspec.json.Decoder(type_hint, dec_hook=_from_json)
            self._decode: Callable[[bytes], T] = decoder.decode
            parts = list(_parts(msgspec.inspect.type_info(type_hint), set()))
        except TypeError as error:
            raise InvalidValue(f"{format_type(type_hint)} is not a type that JSON can be read into: {error}") from None
        self._defaults = _defaults_in(parts)
        self._left_out = ", ".join(_left_out_of(parts))
        unknown = next((part.cls for part in parts if _is_unknown(part)), None)
        if unknown is not None:
            where = "" if unknown is type_hint else f" in {format_type(type_hint)}"
            raise InvalidValue(
                f"{format_type(unknown)}{where} is not a type that JSON can be read into; use a dataclass, a msgspec "
                "struct or a pydantic model, or write a Serde for it"
            )

    def serialize(self, value: T) -> bytes:
        data = _encode(value if self._plain is None or type(value) is self._plain else _as_plain(value, self._plain))
        if self._left_out and _loses(value, self.deserialize(data)):
            raise InvalidValue(f"it would not arrive as it is: JSON leaves out {self._left_out}, for its underscore")
        return data

    def deserialize(self, data: bytes) -> T:
        try:
            try:
                value: T = self._decode(data if data or not self._empty_is_none else b"null")
            except msgspec.ValidationError as error:
                if _WHOLE_NEEDED.search(str(error)) is None:
                    raise
                value = self._decode(msgspec.json.encode(_WHOLE_NUMBERS.decode(data)))
            if self._defaults:
                _fill_in(value, self._defaults)
        except msgspec.DecodeError as error:  # a ValidationError is one as well
            half = _HALF_A_CHARACTER.search(data) if "truncated" in str(error) else None
            words = _half(half[0].decode()) if half else str(error)
            raise InvalidValue(words) from None
        except RecursionError:
            raise InvalidValue(TOO_DEEP) from None
        return value

    def json_schema(self) -> dict[str, Any] | None:
        """None for types that have none."""
        try:
            return msgspec.json.schema(self.type_hint, schema_hook=_schema_of)
        except TypeError:
            return None


class BytesSerde:
    """Bytes as they are."""

    content_type = OCTETS

    def serialize(self, value: bytes) -> bytes:
        if isinstance(value, bytearray | memoryview):
            return bytes(value)
        if not isinstance(value, bytes):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise InvalidValue(f"expected bytes, got {format_type(type(value))}")
        return value

    def deserialize(self, data: bytes) -> bytes:
        return data


class NoneSerde:
    """None is an empty body; a JSON null is accepted too."""

    content_type = ""
    type_hint = None

    def serialize(self, value: None) -> bytes:
        if value is not None:  # pyright: ignore[reportUnnecessaryComparison]
            raise InvalidValue(f"expected None, got {format_type(type(value))}")
        return b""

    def deserialize(self, data: bytes) -> None:
        if data not in (b"", b"null"):
            raise InvalidValue(f"expected no body, got {len(data)} bytes")


def serde_for(type_hint: Any) -> Serde[Any]:
    """The serde of a type hint. Raises InvalidValue for types that can't travel."""
    try:
        return _cached(type_hint)
    except TypeError:  # unhashable hints, such as Annotated with a list in it
        return _choose(type_hint)


def as_serde(type_or_serde: Any) -> Serde[Any]:
    """What people give where a type is asked for may be a serde as well."""
    if not isinstance(type_or_serde, type) and hasattr(type_or_serde, "deserialize"):
        serde: Serde[Any] = type_or_serde
        return serde
    return serde_for(type_or_serde)


def serde_of(value: object) -> Serde[Any]:
    """The serde for a value whose type nobody declared."""
    return _BYTES if isinstance(value, _BINARY) else ANY


def type_name(serde: Serde[Any]) -> str:
    """What ``serde`` reads, for people; of one of the user's its own name."""
    return format_type(getattr(serde, "type_hint", type(serde)))


def schema_text(serde: Serde[Any], *, of_output: bool = False) -> str:
    """The JSON schema of what ``serde`` carries, as text; empty when there is none."""
    schema_function = getattr(serde, "json_schema", None)
    if of_output:
        schema_function = getattr(serde, "output_schema", schema_function)
    schema = schema_function() if schema_function is not None else None
    return json.dumps(hoist_definitions(schema), separators=(",", ":"), sort_keys=True) if schema else ""


def _choose(type_hint: Any) -> Serde[Any]:
    if type_hint is None or type_hint is types.NoneType:
        return _NONE
    if type_hint is bytes or type_hint is bytearray or type_hint is memoryview:
        return _BYTES
    if type_hint is Any or type_hint is object or isinstance(type_hint, TypeVar):
        return ANY
    if is_pydantic(type_hint):
        return PydanticSerde(type_hint) if hasattr(type_hint, "model_dump_json") else AdapterSerde(type_hint)
    try:
        return JsonSerde(type_hint)
    except InvalidValue as error:
        if find_spec("pydantic") is None:
            raise InvalidValue(f"{error}. With pydantic installed more types can") from None
        try:
            return AdapterSerde(type_hint)
        except InvalidValue:
            raise error from None


_cached = lru_cache(maxsize=4096)(_choose)


def _parts(node: Any, seen: set[int]) -> Iterator[Any]:
    """A type and those inside of it."""
    if id(node) in seen:  # a type may contain itself
        return
    seen.add(id(node))
    if isinstance(node, tuple):
        for member in node:  # pyright: ignore[reportUnknownVariableType]
            yield from _parts(member, seen)
    elif isinstance(node, msgspec.inspect.Type | msgspec.inspect.Field):
        yield node
        for name in node.__struct_fields__:
            yield from _parts(getattr(node, name), seen)


def _is_unknown(part: Any) -> bool:
    """Whether only a hook of ours could read it, and it can't."""
    return isinstance(part, msgspec.inspect.CustomType) and not is_pydantic(part.cls) and part.cls is not object


def _left_out_of(parts: list[Any]) -> Iterator[str]:
    """Fields of attrs' classes that msgspec takes for none."""
    for part in parts:
        if isinstance(part, msgspec.inspect.DataclassType):
            for field in getattr(part.cls, "__attrs_attrs__", ()):
                if field.init and field.name.startswith("_"):
                    yield f"{part.cls.__name__}.{field.name}"


def _loses(sent: Any, read: Any) -> bool:
    """Whether a private field of an attrs class anywhere in ``sent`` has another value in ``read``. That the rest may
    differ, a tuple that comes back as a list, is another matter."""
    kinds: set[type[Any]] = {type(sent), type(read)}
    if all(issubclass(kind, dict) for kind in kinds):
        return any(map(_loses, sent.values(), read.values()))
    if all(issubclass(kind, list | tuple) for kind in kinds):
        return any(map(_loses, sent, read))
    if len(kinds) > 1:
        return False
    fields = getattr(sent, "__attrs_attrs__", ())
    private = [field.name for field in fields if field.init and field.eq and field.name.startswith("_")]
    if any(getattr(sent, name, None) != getattr(read, name, None) for name in private):
        return True
    names = [field.name for field in fields if not field.name.startswith("_")]
    names += [*getattr(sent, "__dataclass_fields__", ()), *getattr(sent, "__struct_fields__", ())]
    return any(_loses(getattr(sent, name, None), getattr(read, name, None)) for name in names)


def _defaults_in(parts: list[Any]) -> _Defaults:
    """Empty when there are none to fill in: nearly always."""
    found: _Defaults = {}
    for part in parts:
        if isinstance(part, msgspec.inspect.DataclassType | msgspec.inspect.StructType):
            defaults, deeper = found.setdefault(get_origin(part.cls) or part.cls, ({}, set()))
            for field in part.fields:
                if isinstance(part, msgspec.inspect.DataclassType) and field.default is not msgspec.NODEFAULT:
                    defaults[field.name] = field.default
                if any(isinstance(inner, msgspec.inspect.DataclassType) for inner in _parts(field.type, set())):
                    deeper.add(field.name)
    return found if any(defaults for defaults, _ in found.values()) else {}


def _fill_in(value: Any, known: _Defaults) -> None:
    """msgspec leaves a dataclass's default to the class when the data lack it; but what it writes are the object's own
    attributes, so the field would be missing wherever the object goes."""
    found = known.get(value.__class__)
    if found is not None:
        defaults, deeper = found
        own = getattr(value, "__dict__", None)
        if own is not None:  # with slots nothing is missing
            for name, default in defaults.items():
                own.setdefault(name, default)
        for name in deeper:
            _fill_in(getattr(value, name), known)
    elif isinstance(value, dict):
        for member in value.values():  # pyright: ignore[reportUnknownVariableType]
            _fill_in(member, known)
    elif isinstance(value, _COLLECTIONS):
        for member in value:  # pyright: ignore[reportUnknownVariableType]
            _fill_in(member, known)


def _as_plain(value: Any, kind: type) -> Any:
    """What Python takes for such a value, and JSON does not: True is a whole number, and so is 2.0."""
    if kind is int and (value is True or value is False or (type(value) is float and value.is_integer())):
        return int(value)
    if kind is str and isinstance(value, bytes | bytearray | memoryview):
        # Not refused: programs live with it, and their journals hold it.
        warnings.warn("expected str, got bytes, which arrive as base64: `.decode()` makes a text of them", stacklevel=2)
    return value  # pyright: ignore[reportUnknownVariableType]


def _whole_or_as_written(number: str) -> int | msgspec.Raw:
    """Spreadsheets and JavaScript may write a 12 as 12.0, which is the same number. Others keep all their digits."""
    value = float(number)
    is_whole = value.is_integer() and abs(value) < EXACT_END and len(number) < 20 and Decimal(number) == int(value)
    return int(value) if is_whole else msgspec.Raw(number.encode())


_WHOLE_NUMBERS = msgspec.json.Decoder(float_hook=_whole_or_as_written)


def is_scalar(value: Any) -> bool:
    """Whether it is a single value of numpy's, or of what does as numpy does: the sum of a column."""
    return getattr(value, "shape", None) == () and hasattr(value, "item")


def _to_json(value: Any) -> Any:
    if is_pydantic(type(value)):
        return dump_model(value)
    if isinstance(value, str):  # of a class of its own, as templates have for safe texts
        return str.__str__(value)
    if isinstance(value, int):
        return int.__int__(value)
    if isinstance(value, float):
        return float.__float__(value)
    if is_scalar(value):
        return value.item()
    if isinstance(value, PurePath):
        return str(value)
    if isinstance(value, deque):
        return list(value)  # pyright: ignore[reportUnknownArgumentType, reportUnknownVariableType]
    if inspect.isawaitable(value):
        raise InvalidValue("it is a result that was not waited for: write `await` before it")
    raise InvalidValue(f"a value of type {format_type(type(value))} can't be written as JSON")


def _from_json(type_hint: Any, value: Any) -> Any:
    if is_pydantic(type_hint):
        return validate_model(type_hint, value)
    if type_hint is object:
        return value
    raise NotImplementedError(f"JSON can't be read into {format_type(type_hint)}")


def _schema_of(type_hint: Any) -> dict[str, Any]:
    if is_pydantic(type_hint):
        schema: dict[str, Any] = type_hint.model_json_schema()
        return schema
    raise NotImplementedError(format_type(type_hint))


ANY: JsonSerde[Any] = JsonSerde(Any)
_BYTES = BytesSerde()
_NONE = NoneSerde()
_ENCODER = msgspec.json.Encoder(enc_hook=_to_json, order="deterministic")


def _encode(value: object) -> bytes:
    try:
        try:
            data = _ENCODER.encode(value)
        except TypeError:  # keys that are not texts, such as ints, can't be sorted as they are
            data = _ENCODER.encode(_to_builtins(value))
        if data.find(b"null") >= 0 and value is not None:  # `in` takes ten times as long for bytes
            check_finite(value, _to_json)
        return data
    except InvalidValue:
        raise
    except UnicodeEncodeError as error:
        raise InvalidValue(_half(ascii(error.object[error.start])[1:-1])) from None
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise InvalidValue(str(error)) from None


def _to_builtins(value: object) -> Any:
    try:
        return msgspec.to_builtins(value, str_keys=True, order="deterministic", enc_hook=_to_json)
    except TypeError:  # nor can the members of a set that have no order, such as enums
        return sort_sets(value, msgspec.to_builtins(value, str_keys=True, enc_hook=_to_json))


def _half(character: str) -> str:
    return f"{character} is half of a character: a text was cut there"
