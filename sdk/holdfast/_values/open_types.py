"""Finds a value that its type leaves too open to be read back: JSON does not say what a ``T`` or an enum's key was.

A step then records the value with its classes, and any other write is refused. Where neither is possible, as for a
handler's result or in a journal of earlier rules, the reader gets what JSON makes of it, and the app logs a warning.
The value is read back and compared only if it has a part that is not plain JSON.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import is_dataclass
from enum import Enum, IntEnum
from typing import Any, NamedTuple, TypeVar, cast, get_args, get_origin

import msgspec

from holdfast._sdk_logger import SdkLogger
from holdfast._values.annotations import plain_function
from holdfast._values.changes import SCALARS, LossyValue, field_names, member_hints
from holdfast._values.hints import has_open_keys
from holdfast._values.json import format_type
from holdfast._values.mode import MODE
from holdfast._values.parts import PLAIN, TEXT, container_of, is_plain_json, members_of, parts_of
from holdfast.errors import InvalidValue

logger = SdkLogger()
WARNINGS_MAX = 1_000
"""Most functions and types that a process warns about, because a program may create types without end."""
_warned: set[str] = set()
_WHOLLY_OPEN = (Any, dict, dict[Any, Any])
_NOTED_KEYS = TEXT | {int}
"""Under those types, a note restores these keys at any depth, so the value need not be read back."""


class Kept(IntEnum):
    """What a program expects to survive, beyond what the type itself ensures. Each level includes those before it."""

    NOTHING = 0
    KEYS = 1
    """The keys of dicts, for a dict whose keys have no type, or one of several."""
    VALUES = 2
    """Equality, except that a tuple may become a list; for a function without a return type hint."""
    TYPES = 3
    """The class of each part, for a type with a type variable."""


def kept_by(type_hint: Any) -> Kept:
    return max(_demands(type_hint, set(), in_class=False), default=Kept.NOTHING)


def _demands(hint: Any, seen: set[int], in_class: bool) -> Iterator[Kept]:
    """Within a class, a type variable stands for one of the class's arguments, which have been looked at."""
    kind: Any = get_origin(hint) or hint
    arguments = get_args(hint)
    if (isinstance(hint, TypeVar) and not in_class) or (not arguments and _stands_for_any_class(kind)):
        yield Kept.TYPES
    if has_open_keys(hint):
        yield Kept.KEYS
    for argument in arguments:
        yield from _demands(argument, seen, in_class)
    if id(kind) not in seen:  # A type may contain itself.
        seen.add(id(kind))
        aliased = getattr(kind, "__value__", None)  # from a `type` statement
        for member in member_hints(kind) if isinstance(kind, type) else [aliased] if aliased is not None else []:
            yield from _demands(member, seen, in_class=True)


def _stands_for_any_class(kind: Any) -> bool:
    """Return whether a class still has type variables, or is a base without fields, such as ``SQLModel`` itself."""
    if not isinstance(kind, type):
        return False
    of_pydantic = getattr(cast("Any", kind), "__pydantic_generic_metadata__", None)
    if not field_names(kind):
        return of_pydantic is not None or is_dataclass(kind) or issubclass(kind, msgspec.Struct)
    return bool(of_pydantic["parameters"] if of_pydantic else getattr(kind, "__parameters__", ()))


class Conversion(NamedTuple):
    description: str
    annotation: str
    """The type that would keep the part as it is."""
    loses_fields: bool = False


def check_kept(kept: Kept, type_hint: Any, value: Any, data: bytes, read: Callable[[bytes], Any]) -> None:
    """Raise LossyValue if reading ``data`` converts what should be ``kept`` of ``value``. If the mode tolerates losses,
    warn instead, once for each step function or type.

    Raises InvalidValue if a step's result would lose fields, which is no conversion that a program can rely on.
    The warning is logged: a filter can turn one of the `warnings` module into an error, which would fail the step.
    """
    mode = MODE.get()
    if mode.refuses_losses and type_hint in _WHOLLY_OPEN and is_plain_json(value, keys=_NOTED_KEYS):
        return
    if _is_plain(kept, value) or mode.conversions == "accept":
        return
    function, refuses = mode.step_function, mode.conversions == "refuse"
    subject = f"a value declared as {format_type(type_hint)}" if function is None else result_of(function)
    warns = subject not in _warned and len(_warned) < WARNINGS_MAX
    needs_all_fields = function is not None and kept is Kept.TYPES
    if not (warns or refuses or needs_all_fields or mode.refuses_losses):
        return
    if mode.refuses_losses and function is None:
        kept = min(kept, Kept.VALUES)  # A tuple that becomes a list is no reason to stop a program.
    try:
        conversions = list(_conversions(kept, value, read(data), "$"))
    except Exception as error:  # noqa: BLE001 - whoever reads the value reports that it does not fit its type
        if refuses:
            raise InvalidValue(f"it would not arrive unchanged, because it could not be read back: {error}") from None
        return
    for each in conversions:
        if refuses or (needs_all_fields and each.loses_fields):
            raise InvalidValue(f"it would not arrive unchanged: {each.description}. Declare it as {each.annotation}")
        if mode.refuses_losses:
            raise LossyValue(_advice(each, value, is_of_step=False))
    if conversions and warns:
        _warned.add(subject)
        logger.warning("%s is converted: %s", subject, _advice(conversions[0], value, is_of_step=function is not None))


def find_conversion(sent: Any, read: Any, place: str) -> Conversion | None:
    """Return the first part of a value that was read as another one. A tuple may become a list."""
    return None if is_plain_json(sent) else next(_conversions(Kept.VALUES, sent, read, place), None)


def result_of(function: Any) -> str:
    function = plain_function(function)
    code = getattr(function, "__code__", None)
    where = "" if code is None else f" ({code.co_filename}:{code.co_firstlineno})"
    return f"the result of {getattr(function, '__name__', 'a step')}{where}"


def _advice(conversion: Conversion, value: Any, is_of_step: bool) -> str:
    whole = _annotation_for(value)
    if not re.search(rf"\b{re.escape(conversion.annotation)}(?!\w)", whole):
        remedy = f"declare that part as `{conversion.annotation}`, in a class or a TypedDict"
    elif is_of_step:
        remedy = f"annotate the function with `-> {whole}`, or pass that type to ctx.step(type=...)"
    else:
        remedy = f"declare the value as `{whole}`"
    return f"{conversion.description}. To keep it, {remedy}. To accept the conversion, declare `Any`"


def _annotation_for(value: Any) -> str:
    kind: Any = value.__class__
    if kind is tuple and value:
        common = _common_annotation(value)
        return f"tuple[{', '.join(map(_annotation_for, value))}]" if common == "Any" else f"tuple[{common}, ...]"
    if kind in (list, set, frozenset):
        return f"{kind.__name__}[{_common_annotation(value)}]"
    if container_of(kind) is dict:
        name = kind.__name__ if kind.__name__ in ("defaultdict", "OrderedDict") else "dict"
        return f"{name}[{_common_annotation(value)}, {_common_annotation(value.values())}]"
    of_pydantic = getattr(kind, "__pydantic_generic_metadata__", None)
    if of_pydantic and of_pydantic["parameters"]:  # Its name may have a library's type variable, which users lack.
        kind = of_pydantic["origin"] or kind
    return "None" if value is None else format_type(kind)


def _common_annotation(values: Collection[Any]) -> str:
    found = set(map(_annotation_for, values))
    are_objects = all(each is None or field_names(each.__class__) for each in values)
    return " | ".join(sorted(found)) if len(found) == 1 or (found and are_objects) else "Any"


def _is_plain(kept: Kept, value: Any) -> bool:
    if is_plain_json(value):
        return True
    dicts = (part for part in parts_of(value) if issubclass(part.__class__, dict))
    return kept <= Kept.KEYS and all(TEXT.issuperset(map(type, part)) for part in dicts)


def _converted_keys(sent: Mapping[Any, Any], read: Mapping[Any, Any]) -> list[Any]:
    """A member of an IntEnum equals its number. That is no reason to refuse a write, but a step can keep the member."""
    numbers = {key for key in read if key.__class__ is int} if MODE.get().step_function is not None else set[int]()
    return [
        key
        for key in sent
        if key.__class__ is not str and (key not in read or (key in numbers and isinstance(key, Enum)))
    ]


def _conversions(kept: Kept, sent: Any, read: Any, place: str) -> Iterator[Conversion]:
    kind, read_kind = sent.__class__, read.__class__
    container = container_of(kind)
    is_alike = container is not None and container is container_of(read_kind)
    if kind is not read_kind and (read_kind in PLAIN or (field_names(kind) and not issubclass(read_kind, kind))):
        is_converted = kind not in SCALARS if kept is Kept.TYPES else not (is_alike or sent is None) and sent != read
        if kept > Kept.KEYS and is_converted:
            description = f"`{place}` is of type {format_type(kind)}, and is read as {format_type(read_kind)}"
            loses_fields = read_kind not in PLAIN and not set(field_names(kind)) <= set(field_names(read_kind))
            yield Conversion(description, _annotation_for(sent), loses_fields)
    if is_alike and container is dict:
        members = cast("Mapping[Any, Any]", sent)
        if converted := _converted_keys(members, read):
            name = format_type(converted[0].__class__)
            annotation = f"dict[{name}, {_common_annotation(members.values())}]"
            yield Conversion(f"`{place}` has a key of type {name}, which is read as a string", annotation)
        for key in members:
            if key in read:
                yield from _conversions(kept, members[key], read[key], f"{place}.{key}")
    elif is_alike or kind is read_kind:
        for (step, one), (_, other) in zip(members_of(sent), members_of(read), strict=False):
            yield from _conversions(kept, one, other, place + step)
