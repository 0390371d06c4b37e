"""Serialisation of values, chosen by type hint.

The format is JSON (by msgspec), with these exceptions: ``bytes`` are passed unchanged, ``None`` is an empty body, and
pydantic models go through pydantic. Dataclasses, TypedDicts, msgspec structs, enums, dates, UUIDs, decimals and
collections of these need no configuration. For any other type, pass a `Serde` to the handler's decorator.

A value is read back with its declared type and with its dicts in their order, or it is refused when it is written.
A part without a declared type is read as plain JSON, except that its dicts keep the classes of their keys.
"""

from __future__ import annotations

import inspect
import json
import re
import types
import warnings
from collections.abc import Callable, Iterator
from decimal import Decimal
from functools import cached_property, lru_cache
from importlib.util import find_spec
from pathlib import PurePath
from typing import Any, Generic, Protocol, TypeVar, get_origin, runtime_checkable

import msgspec
import msgspec.inspect

from holdfast._values.changes import SCALARS, LossyValue, cached_by_class, check_for, rebuilds_with_code
from holdfast._values.dates import SCHEMA_FORMATS, standard_date_class
from holdfast._values.hints import is_exact_hint
from holdfast._values.json import JSON, OCTETS, check_finite, format_type, hoist_definitions
from holdfast._values.layouts import with_layout
from holdfast._values.mode import MODE, Mode, in_mode
from holdfast._values.nested_bytes import BINARY, holds_bytes
from holdfast._values.notes import Remarks, noted, remarked
from holdfast._values.open_types import Kept, check_kept, kept_by
from holdfast._values.order import Encoder
from holdfast._values.parts import BUILTINS, container_of, is_plain_json, place_of_error
from holdfast._values.pydantic_aliases import has_aliases
from holdfast._values.pydantic_serde import (
    AdapterSerde,
    PydanticSerde,
    dump_model,
    is_pydantic,
    validate_model,
)
from holdfast._values.reading import read_with_note
from holdfast._values.subclasses import check_own_fields, holds_subclass
from holdfast._values.unset_fields import MARK, read_with_unset, with_unset_noted
from holdfast.errors import InvalidValue
from holdfast_proto.values.notes import BASE64_MARK, NOTE_ENDINGS

T = TypeVar("T")
_Defaults = dict[type, tuple[dict[str, Any], set[str]]]
"""For each class: the defaults of its fields, and the fields that may contain further dataclasses."""
EXACT_FLOAT_LIMIT = 2.0**53
"""The first magnitude at which a float cannot represent every integer exactly."""
MIXED_MEMBERS_MAX = 16
"""Most members of a collection without a declared type that are inspected one by one."""
TOO_DEEP = "the JSON is nested too deeply"
_UNPAIRED_SURROGATE = re.compile(rb"\\u[dD][89abAB][0-9a-fA-F]{2}(?!\\u[dD][c-fC-F])")
"""Matches the JSON escape of a high surrogate without the low surrogate that must follow, as in a truncated emoji."""
_INT_EXPECTED = re.compile(r"\bint\b[^`]*`( [<>]=? .*)?, got `float`")
_COLLECTIONS = (list, tuple, set, frozenset)
_PLAIN = SCALARS | {dict, list}
_MAY_HOLD_DICTS = (
    msgspec.inspect.AnyType,
    msgspec.inspect.CustomType,
    msgspec.inspect.DictType,
    msgspec.inspect.TypedDictType,
)


@runtime_checkable
class Serde(Protocol[T]):
    """The interface for serialising values of one type. ``content_type`` is what HTTP callers receive and must send.

    Without a Serde of your own, Holdfast chooses the format by the type hint. These rules then apply to special values.

    **Recorded classes.** A step's result that JSON would not restore is recorded with its classes, and has the prefix
    ``classes:`` in the journal. A replay looks for the class in the function's annotation, among the subclasses of
    those classes, and in the modules that are already imported. With an annotation, you can move the class to another
    module. If the class is gone, a replay uses the declared class, provided that it has all recorded fields. Otherwise
    the invocation waits for code that has the class.

    If the step itself defines a subclass, a replay gets a class with the same name and fields, but without its own
    methods. Attributes that ``__post_init__`` or a validator derives come back only for the annotation's classes and
    their subclasses.

    A date in a field of the type ``Any`` or ``dict`` usually comes back as a string. In a result with the prefix
    ``classes:``, it stays a date in a field that a subclass has added, and in a pydantic model that has a union of
    several types or an excluded field. A value that JSON can't hold at all, such as a DataFrame, also comes back
    unchanged.

    **Keys and time zones.** If a value has a ``ZoneInfo``, or a dict whose keys are numbers, UUIDs, dates or times, its
    JSON ends in white space that notes this. HTTP callers, readers of ``bytes`` and your own Serde don't get the note.
    A datetime keeps only its offset if its zone is of another class, is unknown to the reader's system, or has changed
    its rules for that time.

    **Tables** are recorded as compressed Arrow, and the size limit applies to the compressed form. NumPy arrays, and
    pandas' columns of the types ``object`` and ``category``, are not compressed.

    **A Stripe object** keeps its data, including a ``client_secret``, and its account and API version. It loses its API
    key, ``stripe_context`` and ``last_response``, so its methods use ``stripe.api_key``. A list can't fetch further
    pages, so call ``auto_paging_iter`` inside the step.

    **A SQLModel row** comes back with the declared types of its fields. Its loaded relationships come with it, in the
    JSON member ``$related``. A relationship whose rows can't be stored, as with a secret, counts as not loaded. HTTP
    callers, streams, results typed ``Any`` and calls started over HTTP get only the row's fields.

    **Placeholders** replace the parts of a step's result that can't be recorded. A step gets none if it is a
    transaction step or an agent's, has the option ``type``, or is annotated with ``-> bytes``. It then fails with a
    TerminalError, and is not retried. If the function's annotation shows that no result could be recorded, as
    ``-> httpx.Response`` does, the step fails before it acts, unless it is a saga's undo, whose result nobody reads.

    **Pydantic.** A step's result keeps an excluded field if that is only the parsed form of another field's JSON, like
    Anthropic's ``parsed_output``.

    **Receivers without the model.** A pydantic model's JSON lists its unset fields in the member ``$defaulted``.
    Holdfast removes ``$defaulted`` and ``$related`` for a parameter such as ``dict`` or ``bytes``, and for a service on
    one of Restate's SDKs. It never changes an HTTP caller's body. For those other SDKs, the node does the removing. It
    can't if a codec has encoded the call. In that case, use ``call_by_name`` with ``model.model_dump(mode="json")``.

    **Default factories.** The values that they generate are recorded for pydantic, dataclasses, attrs and msgspec, at
    any depth. That covers inputs, signals, awakeables, promises, events, updates, results of calls, state and lists. A
    reset keeps the values. A restart and a failure handler get the values of the input.

    The values go into the journal, through your codec, and the next step waits for that write. The journal may show a
    marker named ``(generated values)``. Nothing is stored for a constant factory such as ``list``. You can add a
    factory without a patch.

    **Large values.** The app logs a warning when an input, a result or a value of state exceeds 8 MiB, a quarter of the
    limit. Each process warns once for each step or handler, and names it.
    """

    @property
    def content_type(self) -> str: ...

    def serialize(self, value: T) -> bytes:
        """Convert a value to bytes. Raises InvalidValue, or any ValueError or TypeError, if that is not possible."""
        ...

    def deserialize(self, data: bytes) -> T:
        """Convert bytes to a value. Raises InvalidValue, or any ValueError or TypeError, if they are invalid."""
        ...


class JsonSerde(Generic[T]):
    """Serialises any type that msgspec supports as JSON, including nested pydantic models. For `Any`, an empty body is
    None.
    """

    content_type = JSON

    def __init__(self, type_hint: Any = Any) -> None:
        self.type_hint = type_hint
        self._empty_is_none = type_hint is Any or isinstance(type_hint, TypeVar)
        self._plain = type_hint if type_hint is int or type_hint is str else None
        self.unchanged = tuple(kind for kind in (str, int, bool) if type_hint is kind or type_hint is Any)
        """The classes whose values are always read back unchanged."""
        try:
            read_as = Any if self._empty_is_none else type_hint
            decoder: Any = msgspec.json.Decoder(read_as, dec_hook=_from_json)
            self._decode: Callable[[bytes], T] = decoder.decode
            parts = list(_nested_types(msgspec.inspect.type_info(read_as), set()))
        except TypeError as error:
            raise InvalidValue(f"{format_type(type_hint)} is not a type that JSON can be read into: {error}") from None
        self.reads_models = any(
            isinstance(part, msgspec.inspect.CustomType) and is_pydantic(part.cls) for part in parts
        )
        encoder = _TYPED_ENCODER if self.reads_models else _ENCODER
        self._encode = encoder.in_order if any(isinstance(part, _MAY_HOLD_DICTS) for part in parts) else encoder.sorted
        self._defaults = _defaults_in(parts)
        self._change_check = check_for(type_hint)
        self._omitted_fields = ", ".join(_omitted_fields_of(parts))
        unknown = next((part.cls for part in parts if _is_unknown(part)), None)
        if unknown is not None:
            where = "" if unknown is type_hint else f" in {format_type(type_hint)}"
            raise InvalidValue(
                f"{format_type(unknown)}{where} is not a type that JSON can be read into; use a dataclass, a msgspec "
                "struct or a pydantic model, or write a Serde for it"
            )

    @cached_property
    def kept(self) -> Kept:
        """This is found lazily, when the forward references of nested models can be resolved."""
        return kept_by(self.type_hint)

    @cached_property
    def _is_exact(self) -> bool:
        return is_exact_hint(self.type_hint)

    def serialize(self, value: T) -> bytes:
        if type(value) in self.unchanged:
            try:
                return _encode_scalar(value)
            except ValueError:
                pass  # The code below explains the error.
        elif self._plain is not None:
            value = _coerce(value, self._plain)
        try:
            data, may_hold_float, is_plain = self._encode(value)
            if may_hold_float and data.find(b"null") >= 0 and value is not None:  # `in` takes ten times as long
                check_finite(value, _to_json)
        except UnicodeEncodeError as error:
            raise InvalidValue(_surrogate_message(ascii(error.object[error.start])[1:-1])) from None
        except InvalidValue:
            raise
        except TypeError as error:
            raise InvalidValue(f"{error} - at `{place_of_error(value, self._encode)}`") from None
        except (ValueError, OverflowError, RecursionError) as error:
            raise InvalidValue(str(error)) from None
        if not (is_plain or self._is_exact):
            data = self._noted(value, data)
        if self._omitted_fields:
            self._check_private_fields(value, data)
        if self._change_check is not None:
            self._change_check.check(value, data, self.deserialize)
        elif self._empty_is_none and not is_plain:
            _check_by_own_classes(value)
        if self.kept and not (is_plain and self.kept is Kept.KEYS):
            check_kept(self.kept, self.type_hint, value, data, self.deserialize)
        return data

    def _noted(self, value: T, data: bytes) -> bytes:
        return noted(value, data)

    def deserialize(self, data: bytes) -> T:
        value = read_with_unset(data, self._read) if self.reads_models and data.find(MARK) >= 0 else self._read(data)
        return read_with_note(self, value, data) if data.endswith(NOTE_ENDINGS) else value

    def _read(self, data: bytes) -> T:
        try:
            try:
                value: T = self._decode(data if data or not self._empty_is_none else b"null")
            except msgspec.ValidationError as error:
                if _INT_EXPECTED.search(str(error)) is None:
                    raise
                value = self._decode(msgspec.json.encode(_WHOLE_NUMBERS.decode(data)))
            if self._defaults:
                _fill_defaults(value, self._defaults)
        except msgspec.DecodeError as error:  # This includes ValidationError.
            half = _UNPAIRED_SURROGATE.search(data) if "truncated" in str(error) else None
            message = _surrogate_message(half[0].decode()) if half else str(error)
            raise InvalidValue(message) from None
        except RecursionError:
            raise InvalidValue(TOO_DEEP) from None
        return value

    def _check_private_fields(self, value: T, data: bytes) -> None:
        problem = f"it would not arrive unchanged: JSON omits the private field {self._omitted_fields}; make it public"
        try:
            read = self.deserialize(data)
        except InvalidValue as error:
            raise InvalidValue(f"{problem} ({error})") from None
        if _loses_private_field(value, read):
            raise InvalidValue(problem)

    def json_schema(self) -> dict[str, Any] | None:
        """Return the type's JSON schema, or None if it has none."""
        try:
            return msgspec.json.schema(Any if self._empty_is_none else self.type_hint, schema_hook=_schema_of)
        except TypeError:
            return None


def write_scalar(serde: Any, value: Any) -> bytes | None:
    """Return the JSON of a scalar that ``serde`` reads back unchanged, and that needs no check. Else return None."""
    kind: Any = type(value)  # pyright: ignore[reportUnknownVariableType]
    if type(serde) is not JsonSerde or kind not in serde.unchanged:
        return None
    if kind is int and value.bit_length() > 63:  # msgspec writes longer integers than it reads.
        return None
    try:
        return _encode_scalar(value)
    except ValueError:  # `serialize` explains it.
        return None


class _OwnClassSerde(JsonSerde[Any]):
    """Serialises a value whose type only its reader names, such as state."""

    def __init__(self, *, is_state: bool = False, notes_unset: bool = False) -> None:
        super().__init__(Any)
        self._is_state, self._notes_unset = is_state, notes_unset
        self._encode = _TYPED_ENCODER.in_order

    def _noted(self, value: Any, data: bytes) -> bytes:
        if MODE.get().refuses_losses:
            check_own_fields(value, serde_if_any, write_part)
        data = noted(value, _marked(value, data))
        if self._is_state:
            return with_layout(data, value)
        if self._notes_unset:
            data = with_unset_noted(data, value)
        return remarked(data, Remarks(has_subclass=True)) if holds_subclass(value) else data


def loss_in_own_fields(value: Any) -> str:
    """Describe what a reader that names the value's own classes would lose; empty if nothing."""
    if type(value) in SCALARS or is_plain_json(value, BUILTINS):
        return ""
    try:
        with in_mode(Mode.unchecked):
            check_own_fields(value, serde_if_any, write_part)
    except LossyValue as error:
        return str(error)
    return ""


def write_part(part: Any) -> bytes:
    """Return the JSON of a part of a value that was written without a declared type."""
    return _marked(part, _TYPED_ENCODER.in_order(part)[0])


@cached_by_class
def serde_if_any(kind: Any) -> Serde[Any] | None:
    """Return the serde for a class, or None if no reader can name it."""
    try:
        return serde_for(kind)
    except (InvalidValue, NameError):
        return None


def _marked(value: Any, data: bytes) -> bytes:
    return data + BASE64_MARK if holds_bytes(value) and not MODE.get().sorts_dicts else data


class BytesSerde:
    """Passes bytes through unchanged."""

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
    """Serialises None as an empty body. A JSON null is accepted too."""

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
    """Return the serde for a type hint. Raises InvalidValue for a type that can't be serialised."""
    try:
        return _cached(type_hint)
    except TypeError:  # unhashable hints, such as Annotated with a list in it
        return _choose(type_hint)


def as_serde(type_or_serde: Any) -> Serde[Any]:
    """Return the serde for an argument that may be either a type or a serde."""
    if not isinstance(type_or_serde, type) and hasattr(type_or_serde, "deserialize"):
        serde: Serde[Any] = type_or_serde
        return serde
    return serde_for(type_or_serde)


def serde_of(value: object) -> Serde[Any]:
    """Return the serde for a value without a declared type."""
    return _OWN_CLASS if type(value) in _PLAIN or not isinstance(value, BINARY) else _BYTES


def serde_of_message(value: object) -> Serde[Any]:
    """Like `serde_of`, for what is sent to a handler. Its reader refuses to lose the fields of a subclass."""
    return _BYTES if isinstance(value, BINARY) else _MESSAGE


def serde_of_report(value: object) -> Serde[Any]:
    """Like `serde_of_message`, for a stream's item or a step's progress. All fields of its models count as set."""
    return _BYTES if isinstance(value, BINARY) else _REPORT


def type_name(serde: Serde[Any]) -> str:
    """Return the name of the type that ``serde`` reads, for messages. For a user's serde, return its class name."""
    return format_type(getattr(serde, "type_hint", type(serde)))


def schema_text(serde: Serde[Any], *, of_output: bool = False) -> str:
    """Return the JSON schema of the serde's type as a string with sorted keys, which is empty if there is none."""
    schema = schema_of(serde, of_output=of_output)
    return json.dumps(schema, separators=(",", ":"), sort_keys=True) if schema else ""


def schema_of(serde: Serde[Any], *, of_output: bool = False) -> dict[str, Any]:
    """Return the JSON schema of the serde's type, with fields in their declared order. It is empty if there is none."""
    schema_function = getattr(serde, "json_schema", None)
    if of_output:
        schema_function = getattr(serde, "output_schema", schema_function)
    schema = schema_function() if schema_function is not None else None
    return hoist_definitions(schema) if schema else {}


def has_exact_names(serde: Serde[Any]) -> bool:
    """Return whether the serde is known to read members only under the names in its JSON schema."""
    if isinstance(serde, PydanticSerde | AdapterSerde):
        return not has_aliases(serde.type_hint)
    if not isinstance(serde, JsonSerde):
        return False
    parts = types_in(serde)
    classes = [part.cls for part in parts if isinstance(part, msgspec.inspect.CustomType)]
    return not any(is_pydantic(each) and has_aliases(each) for each in classes)


def _choose(type_hint: Any) -> Serde[Any]:
    if type_hint is None or type_hint is types.NoneType:
        return _NONE
    if type_hint is bytes or type_hint is bytearray or type_hint is memoryview:
        return _BYTES
    if type_hint is Any or type_hint is object:
        return ANY
    if is_pydantic(type_hint):
        return PydanticSerde(type_hint) if hasattr(type_hint, "model_dump_json") else AdapterSerde(type_hint)
    try:
        return JsonSerde(type_hint)
    except InvalidValue as error:
        if find_spec("pydantic") is None:
            raise InvalidValue(f"{error}. More types are supported with pydantic installed") from None
        try:
            return AdapterSerde(type_hint)
        except InvalidValue:
            raise error from None


_cached = lru_cache(maxsize=4096)(_choose)


def _check_by_own_classes(value: Any) -> None:
    """Check a value without a declared type, such as state, as if its reader named its class. Raises InvalidValue.

    A long collection is judged by its first member, so that plain data costs next to nothing.
    """
    kind: type[Any] = type(value)  # pyright: ignore[reportUnknownVariableType]
    if kind is dict or kind in _COLLECTIONS:
        members = value.values() if kind is dict else value
        if members and (len(members) <= MIXED_MEMBERS_MAX or rebuilds_with_code(type(next(iter(members))))):
            for member in members:
                if type(member) not in SCALARS:
                    _check_by_own_classes(member)
    elif rebuilds_with_code(kind) and not is_pydantic(kind):  # `dump_model` checks pydantic's classes.
        serde = serde_if_any(kind)
        if serde is not None:
            serde.serialize(value)


def types_in(serde: JsonSerde[Any]) -> Iterator[Any]:
    """Yield msgspec's descriptions of the serde's type, and of all types within it."""
    return _nested_types(msgspec.inspect.type_info(serde.type_hint), set())


def _nested_types(node: Any, seen: set[int]) -> Iterator[Any]:
    """Yield a msgspec type description and all those nested in it."""
    if id(node) in seen:  # a type may contain itself
        return
    seen.add(id(node))
    if isinstance(node, tuple):
        for member in node:  # pyright: ignore[reportUnknownVariableType]
            yield from _nested_types(member, seen)
    elif isinstance(node, msgspec.inspect.Type | msgspec.inspect.Field):
        yield node
        for name in node.__struct_fields__:
            yield from _nested_types(getattr(node, name), seen)


def _is_unknown(part: Any) -> bool:
    """Return whether neither msgspec nor our decoding hook supports this type."""
    if not isinstance(part, msgspec.inspect.CustomType):
        return False
    return not (is_pydantic(part.cls) or part.cls is object or standard_date_class(part.cls))


def _omitted_fields_of(parts: list[Any]) -> Iterator[str]:
    """Yield the private fields of attrs classes, which msgspec omits."""
    for part in parts:
        if isinstance(part, msgspec.inspect.DataclassType):
            for field in getattr(part.cls, "__attrs_attrs__", ()):
                if field.init and field.name.startswith("_"):
                    yield f"{part.cls.__name__}.{field.name}"


def _loses_private_field(sent: Any, read: Any) -> bool:
    """Return whether a private attrs field anywhere in ``sent`` has a different value in ``read``. Other differences,
    such as a tuple that comes back as a list, are ignored.
    """
    kinds: set[type[Any]] = {type(sent), type(read)}
    if all(issubclass(kind, dict) for kind in kinds):
        return any(map(_loses_private_field, sent.values(), read.values()))
    if all(issubclass(kind, list | tuple) for kind in kinds):
        return any(map(_loses_private_field, sent, read))
    if len(kinds) > 1:
        return False
    fields = getattr(sent, "__attrs_attrs__", ())
    private = [field.name for field in fields if field.init and field.eq and field.name.startswith("_")]
    if any(getattr(sent, name, None) != getattr(read, name, None) for name in private):
        return True
    names = [field.name for field in fields if not field.name.startswith("_")]
    names += [*getattr(sent, "__dataclass_fields__", ()), *getattr(sent, "__struct_fields__", ())]
    return any(_loses_private_field(getattr(sent, name, None), getattr(read, name, None)) for name in names)


def _defaults_in(parts: list[Any]) -> _Defaults:
    """Collect the dataclass defaults that `_fill_defaults` needs. The result is usually empty."""
    found: _Defaults = {}
    for part in parts:
        if isinstance(part, msgspec.inspect.DataclassType | msgspec.inspect.StructType):
            defaults, deeper = found.setdefault(get_origin(part.cls) or part.cls, ({}, set()))
            for field in part.fields:
                if isinstance(part, msgspec.inspect.DataclassType) and field.default is not msgspec.NODEFAULT:
                    defaults[field.name] = field.default
                if any(isinstance(inner, msgspec.inspect.DataclassType) for inner in _nested_types(field.type, set())):
                    deeper.add(field.name)
    return found if any(defaults for defaults, _ in found.values()) else {}


def _fill_defaults(value: Any, known: _Defaults) -> None:
    """Copy dataclass defaults into the decoded instances.

    For a field that the data lacks, msgspec leaves the default on the class. It encodes only instance attributes, so
    the field would be missing when the object is serialised again.
    """
    found = known.get(value.__class__)
    if found is not None:
        defaults, deeper = found
        own = getattr(value, "__dict__", None)
        if own is not None:  # Instances with slots have all their fields.
            for name, default in defaults.items():
                own.setdefault(name, default)
        for name in deeper:
            _fill_defaults(getattr(value, name), known)
    elif isinstance(value, dict):
        for member in value.values():  # pyright: ignore[reportUnknownVariableType]
            _fill_defaults(member, known)
    elif isinstance(value, _COLLECTIONS):
        for member in value:  # pyright: ignore[reportUnknownVariableType]
            _fill_defaults(member, known)


def _coerce(value: Any, kind: type) -> Any:
    """Convert a value that Python treats as a ``kind`` but JSON does not, such as True or 2.0 for an int."""
    if kind is int and (value is True or value is False or (type(value) is float and value.is_integer())):
        return int(value)
    if kind is str and isinstance(value, bytes | bytearray | memoryview):
        problem = "expected str, got bytes, which arrive as base64; call `.decode()` on them"
        if MODE.get().refuses_losses:
            raise LossyValue(problem)
        if not MODE.get().uses_notes:
            warnings.warn(problem, stacklevel=2)
    return value  # pyright: ignore[reportUnknownVariableType]


def _whole_or_as_written(number: str) -> int | msgspec.Raw:
    """Parse a whole float such as 12.0, as spreadsheets and JavaScript write it, as an int. Other numbers retain all
    their digits.
    """
    value = float(number)
    is_whole = (
        value.is_integer() and abs(value) < EXACT_FLOAT_LIMIT and len(number) < 20 and Decimal(number) == int(value)
    )
    return int(value) if is_whole else msgspec.Raw(number.encode())


_WHOLE_NUMBERS = msgspec.json.Decoder(float_hook=_whole_or_as_written)


def is_scalar(value: Any) -> bool:
    """Return whether the value is a numpy scalar or behaves like one, such as the sum of a column."""
    return getattr(value, "shape", None) == () and hasattr(value, "item")


def _to_json(value: Any) -> Any:
    if is_pydantic(type(value)):
        return dump_model(value)
    if value is None or value.__class__ in (bool, tuple, frozenset):  # msgspec asks about these only for keys.
        raise TypeError(
            f"a key of type {format_type(value.__class__)} can't be written as JSON; use strings or numbers"
        )
    if isinstance(value, str):  # A subclass, such as a template engine's safe string.
        return str.__str__(value)
    if isinstance(value, int):
        return int.__int__(value)
    if isinstance(value, float):
        return float.__float__(value)
    if is_scalar(value):
        return value.item()
    if isinstance(value, PurePath):
        return str(value)
    if (container := container_of(value.__class__)) is not None:  # A deque, or the row of a query.
        return container(value)
    if (standard := standard_date_class(value.__class__)) is not None:
        return standard.fromisoformat(value.isoformat())
    if inspect.isawaitable(value):
        raise InvalidValue("the value is an awaitable; write `await` before it")
    raise TypeError(f"a value of type {format_type(type(value))} can't be written as JSON")


def _to_typed_json(value: Any) -> Any:
    """Like `_to_json`, for a reader that will build the value's class, and so can restore a row's relationships."""
    if is_pydantic(value.__class__):
        return dump_model(value, with_related=True)
    return _to_json(value)


def _from_json(type_hint: Any, value: Any) -> Any:
    if is_pydantic(type_hint):
        return validate_model(type_hint, value)
    if type_hint is object:
        return value
    if (standard := standard_date_class(type_hint)) is not None:
        return msgspec.convert(value, standard)
    raise NotImplementedError(f"JSON can't be read into {format_type(type_hint)}")


def _schema_of(type_hint: Any) -> dict[str, Any]:
    if is_pydantic(type_hint):
        schema: dict[str, Any] = type_hint.model_json_schema()
        return schema
    if (standard := standard_date_class(type_hint)) is not None:
        return {"type": "string", "format": SCHEMA_FORMATS[standard.__name__]}
    raise NotImplementedError(format_type(type_hint))


_ENCODER, _TYPED_ENCODER = Encoder(_to_json), Encoder(_to_typed_json)
_encode_scalar = msgspec.json.Encoder().encode
ANY: JsonSerde[Any] = JsonSerde(Any)
_OWN_CLASS, _MESSAGE, _REPORT = _OwnClassSerde(is_state=True), _OwnClassSerde(notes_unset=True), _OwnClassSerde()
_BYTES = BytesSerde()
_NONE = NoneSerde()


def _surrogate_message(character: str) -> str:
    return f"{character} is half of a character (an unpaired surrogate); the string was probably truncated"
