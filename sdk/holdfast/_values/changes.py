"""Refuses a value that would be read back as another one.

A reader builds the declared class from JSON. So an instance of a subclass loses its own fields, and the code that the
class runs on construction runs a second time: a validator that converts dollars to cents turns 500 into 50,000. Reading
back costs as much as writing, so it is done only for types that have subclasses or such code.
"""

from __future__ import annotations

import warnings
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import fields as dataclass_fields
from dataclasses import is_dataclass
from functools import lru_cache
from types import NoneType, UnionType
from typing import Any, TypeVar, Union, cast, get_args, get_origin, get_type_hints

import msgspec

from holdfast._values.json import format_type
from holdfast._values.mode import MODE, Mode, in_mode
from holdfast.errors import InvalidValue

T = TypeVar("T")
SCALARS = frozenset((str, int, float, bool, NoneType))
CONSTRUCTION_HOOKS = ("__post_init__", "__attrs_post_init__")
PYDANTIC_VALIDATORS = ("field_validators", "model_validators", "validators", "root_validators")
_SEQUENCES = (list, tuple, deque)


class LossyValue(InvalidValue):
    """A reader would get another value. A handler that writes one is paused, because only other code can help."""


def cached_by_class(function: Callable[[Any], T]) -> Callable[[Any], T]:
    """`lru_cache` for a function of a class. mypy does not know that every class is hashable."""
    return lru_cache(maxsize=4_096)(function)


class ChangeCheck:
    """The check for the values of one type."""

    __slots__ = ("_classes", "_rivals", "_runs_code")

    def __init__(self, classes: list[type], runs_code: bool, rivals: frozenset[type]) -> None:
        """``rivals`` are the classes that share a union with another one."""
        self._classes = classes
        self._rivals = rivals
        self._runs_code = runs_code

    @property
    def has_subclasses(self) -> bool:
        """Any import may change this."""
        return any(map(type.__subclasses__, self._classes))

    @property
    def may_read_other_class(self) -> bool:
        return bool(self._rivals) or self.has_subclasses

    def subclass_with(self, field: str) -> type | None:
        """Return a subclass that adds this field to one of the type's classes, if there is one."""
        pending = [kind for kind in self._classes if field not in field_names(kind)]
        for kind in pending:  # The list grows.
            if field in field_names(kind):
                return kind
            pending += type.__subclasses__(kind)
        return None

    def check_subclasses(self, value: Any, restored: Any) -> None:
        """Raise LossyValue if ``restored`` lacks the fields of a subclass in ``value``, or confuses two classes."""
        with in_mode(Mode.keeping_subclasses):
            for change in _changes(value, restored, "$", compares_values=False, rivals=self._rivals):
                raise LossyValue(change)

    def check(self, value: Any, data: bytes, read: Callable[[bytes], Any]) -> None:
        """Raise InvalidValue if reading ``data`` loses or changes a part of ``value``."""
        if not (self._runs_code or any(map(type.__subclasses__, self._classes))) or not MODE.get().checks_changes:
            return
        try:
            restored = read(data)
        except Exception:  # noqa: BLE001 - whoever reads the value reports that it does not fit its type
            return
        for change in _changes(value, restored, "$", self._runs_code):
            raise InvalidValue(f"it would not arrive unchanged: {change}")


def check_for(type_hint: Any) -> ChangeCheck | None:
    """Return the check for a type, or None if it has no classes with fields and no validators."""
    parts = list(type_parts(type_hint, set()))
    classes = [part for part in parts if isinstance(part, type) and field_names(part)]
    runs_code = any(map(runs_own_code, parts))
    return ChangeCheck(classes, runs_code, frozenset(_rivals(type_hint, classes))) if classes or runs_code else None


def _rivals(type_hint: Any, classes: list[type]) -> Iterator[type]:
    pending = [type_hint, *(hint for kind in classes for hint in member_hints(kind))]
    for hint in pending:  # The list grows.
        pending += (arguments := get_args(hint))
        if get_origin(hint) in (Union, UnionType):
            members = [each for each in arguments if isinstance(each, type) and field_names(each)]
            yield from members if len(members) > 1 else ()


@cached_by_class
def rebuilds_with_code(kind: type) -> bool:
    """Return whether constructing this class, or that of one of its fields, runs code that may change a value."""
    return bool(field_names(kind)) and any(map(runs_own_code, type_parts(kind, set())))


def type_parts(hint: Any, seen: set[type]) -> Iterator[Any]:
    """Yield a type, and the types and annotations that it is made of."""
    kind: Any = get_origin(hint) or hint
    for argument in get_args(hint):
        yield from type_parts(argument, seen)
    if not isinstance(kind, type):
        yield hint
    elif kind not in seen:  # A type may contain itself.
        seen.add(kind)
        yield kind
        for member in member_hints(kind):
            yield from type_parts(member, seen)


def member_hints(kind: Any) -> list[Any]:
    if (fields := getattr(kind, "__pydantic_fields__", None)) is not None:
        return [part for field in fields.values() for part in (field.annotation, *field.metadata)]
    if not (field_names(kind) or issubclass(kind, dict | tuple)):  # TypedDict and NamedTuple have fields too.
        return []
    try:
        return list(get_type_hints(cast("Any", kind), include_extras=True).values())
    except (NameError, TypeError):  # The serde reports a hint that it needs and can't resolve.
        return []


def runs_own_code(part: Any) -> bool:
    if not isinstance(part, type):
        return type(part).__name__.endswith("Validator")  # pydantic's AfterValidator and the like, in Annotated
    decorators = getattr(part, "__pydantic_decorators__", None)
    return (
        any(hasattr(part, hook) for hook in CONSTRUCTION_HOOKS)
        or any(getattr(decorators, name, None) for name in PYDANTIC_VALIDATORS)
        or bool(getattr(part, "__pydantic_post_init__", None) or getattr(part, "__pydantic_custom_init__", None))
        or any(field.converter for field in getattr(part, "__attrs_attrs__", ()))
    )


@cached_by_class
def field_names(kind: Any) -> tuple[str, ...]:
    """Return the fields of a dataclass, a struct, an attrs class or a pydantic model; none for other classes."""
    if issubclass(kind, type):  # The value is a class. The metaclass of structs has descriptors under these names.
        return ()
    if is_dataclass(kind):
        return tuple(field.name for field in dataclass_fields(kind))
    attrs = [field.name for field in getattr(kind, "__attrs_attrs__", ())]
    return tuple(getattr(kind, "__pydantic_fields__", None) or getattr(kind, "__struct_fields__", None) or attrs)


@cached_by_class
def uncompared_fields(kind: Any) -> frozenset[str]:
    """Return a dataclass's fields with ``compare=False``. If one is None, a reader may fill it without any loss."""
    return frozenset(
        field.name for field in (dataclass_fields(kind) if is_dataclass(kind) else ()) if not field.compare
    )


def _changes(sent: Any, read: Any, place: str, compares_values: bool, rivals: Container[type] = ()) -> Iterator[str]:
    """Describe the parts that differ. Another container, or another type with the same JSON, is no difference.

    Equal scalars are passed over without a call. Comparing whole values first would be faster still, but a class's own
    ``==`` may ignore the field that has changed.
    """
    kind, read_kind = cast("Any", type(sent)), cast("Any", type(read))
    if (names := field_names(read_kind)) and isinstance(sent, read_kind):
        if kind is not read_kind:
            yield from _lost_fields(kind, read, place)
        for name in names:
            one, other = getattr(sent, name, None), getattr(read, name, None)
            if one is None and name in uncompared_fields(read_kind):
                continue
            if type(one) not in SCALARS or type(other) not in SCALARS or one != other:
                yield from _changes(one, other, f"{place}.{name}", compares_values, rivals)
    elif kind in rivals and read_kind in rivals:
        yield (
            f"`{place}` is a {format_type(kind)}, and would be read as a {format_type(read_kind)}. Give each class of "
            "the union a discriminator field, such as `kind: Literal[...]`"
        )
    elif isinstance(sent, _SEQUENCES) and isinstance(read, _SEQUENCES) and _has_same_length(sent, read):
        for number, (one, other) in enumerate(zip(cast("list[Any]", sent), cast("list[Any]", read), strict=True)):
            if type(one) not in SCALARS or type(other) not in SCALARS or one != other:
                yield from _changes(one, other, f"{place}[{number}]", compares_values, rivals)
    elif isinstance(sent, Mapping) and isinstance(read, Mapping):
        for name in cast("Iterable[Any]", sent):
            if name in read:
                yield from _changes(sent[name], read[name], f"{place}.{name}", compares_values, rivals)
    elif compares_values and _is_comparable(kind, read_kind) and _differs(sent, read):
        yield (
            f"reading `{place}` runs a validator or a post-init method again, which changes it. Let that code leave a "
            "converted value as it is, or convert the value before you construct the class"
        )


def _has_same_length(one: Any, other: Any) -> bool:
    return len(one) == len(other)


def _is_comparable(kind: type, read_kind: type) -> bool:
    """An object under `Any` is read as a dict, and a dict or a list may stand for a declared class or a set."""
    has_no_fields = not (field_names(kind) or field_names(read_kind))
    return has_no_fields and issubclass(kind, set | frozenset) == issubclass(read_kind, set | frozenset)


def _differs(sent: Any, read: Any) -> bool:
    try:
        if sent == read:
            return False
        texts = {msgspec.json.encode(each, enc_hook=str, order="deterministic").strip(b'"') for each in (sent, read)}
    except (TypeError, ValueError):  # An array has no truth value, and some sets have no order.
        return False
    return len(texts) > 1


def _lost_fields(kind: Any, read: Any, place: str) -> Iterator[str]:
    problem = f"`{place}` is a {format_type(kind)}, and would be read as a {format_type(type(read))}"
    if lost := [name for name in field_names(kind) if not hasattr(read, name)]:
        yield f"{problem}, without {', '.join(lost)}. Declare that class, or a union of the classes that may occur"
    elif not (MODE.get().keeps_subclasses or getattr(kind, "__pydantic_generic_metadata__", {}).get("origin")):
        # No data is lost, and programs that only add methods in a subclass rely on this.
        warnings.warn(f"{problem}; declare that class if the reader needs it", RuntimeWarning, stacklevel=2)
