"""Reads JSON again with the values that default factories generated when it was first read.

A generated value is added to the JSON, as if the sender had given it. So its factory does not run again, validators
derive the same things from it, and a later release may change the field's type::

    received    {"sku": "tea"}
    recorded    id: "5f0c…"
    read again  {"sku": "tea", "id": "5f0c…"}

A given value is validated, and a default is not. So the first reading tries its record out. Whatever comes back
differently is also recorded with its class, and is assigned after the reading.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any

import msgspec

from holdfast._values.changes import SCALARS
from holdfast._values.classes.results import ClassSerde
from holdfast._values.factories import (
    Generated,
    Nested,
    Path,
    TypedKeys,
    fields_of,
    flattened,
    generated_parts,
    holds_secret,
    parts_by_step,
    typed_keys_in,
)
from holdfast._values.parts import container_of
from holdfast.errors import InvalidValue
from holdfast_proto.values.notes import trailer_of

_UNSET = object()
_parse = msgspec.json.Decoder(float_hook=lambda number: msgspec.Raw(number.encode())).decode


class Part(msgspec.Struct, frozen=True, array_like=True):
    """How to restore one part of a value. Journals contain this, so fields are only added."""

    path: Path
    is_unset: bool = False  # pydantic counts the field as not set.
    member: Path = ()  # If not empty, `json` is added to the received JSON there.
    json: bytes = b""
    exact: bytes = b""  # If not empty, the value with its classes, which is assigned after the reading.


def read_with(parts: Sequence[Part], data: bytes, serde: Any) -> tuple[Any, list[Part]]:
    """Read ``data`` with the ``parts`` that earlier readings generated. Return the value, and its new parts.

    ``serde`` has a ``type_hint``. Raises InvalidValue, and what the validators of that type raise.
    """
    keys = _typed_keys(serde)
    try:
        value = _restored(parts, data, serde) if parts else serde.deserialize(data)
    except InvalidValue:
        if not parts:
            raise
        # A release may have removed a generated field from a class that refuses unknown members.
        remaining = {each.path for each in generated_parts(serde.deserialize(data), _plain(data), keys)}
        parts = [part for part in parts if not part.member or part.path in remaining]
        value = _restored(parts, data, serde)
    known = {part.path for part in parts}
    found = [each for each in generated_parts(value, _plain(data), keys) if each.path not in known]
    return value, _parts_for(found, value, serde, lambda new: _restored([*parts, *new], data, serde))


@lru_cache(maxsize=4_096)
def _with_classes(serde: Any) -> ClassSerde:
    return ClassSerde(serde.type_hint)


@lru_cache(maxsize=4_096)
def _typed_keys(serde: Any) -> TypedKeys:
    return typed_keys_in(serde.type_hint)


def _plain(data: bytes) -> Any:
    """Return None for what only pydantic takes as JSON, such as NaN."""
    try:
        return _parse(data)
    except msgspec.DecodeError:
        return None


# ---------------------------------------------------------------- recording


def _parts_for(found: list[Generated], value: Any, serde: Any, restore: Callable[[list[Part]], Any]) -> list[Part]:
    """Return the parts from which ``restore`` gives ``value``, as far as it can be stored."""
    parts = [part for each in found for part in _as_member(each) or _as_exact(each.path, each.value, serde)]
    if not parts:
        return []
    try:
        again = restore(parts)
    except Exception:  # noqa: BLE001 - a validator may refuse, with any error, a field that senders must leave out
        parts = [part for each in found for part in _as_exact(each.path, each.value, serde)]
        again = restore(parts)
    unstorable = set[Path]()
    for path, first in flattened(_differences(value, again, (), _typed_keys(serde), set())):
        if first is _UNSET:
            parts.append(Part(path, is_unset=True))
        elif exact := _as_exact(path, first, serde):
            parts += exact
        else:
            unstorable.update(path[: length + 1] for length in range(len(path)))
    return [part for part in parts if part.path not in unstorable]


def _as_member(found: Generated) -> list[Part]:
    if not found.member:
        return []
    owner, name = found.owner, found.path[-1]
    try:
        if hasattr(owner, "__pydantic_serializer__"):
            [plain] = _model_to_plain(owner, include={name}).values()
        else:
            plain = found.value
        text = msgspec.json.encode(plain, enc_hook=_model_to_plain)
    except (TypeError, ValueError, AttributeError, OverflowError, RecursionError):
        return []
    is_unset = name not in getattr(owner, "__pydantic_fields_set__", (name,))
    return [Part(found.path, is_unset, found.member, text)]


def _model_to_plain(model: Any, include: Any = None) -> Any:
    return model.__pydantic_serializer__.to_python(model, mode="json", by_alias=True, include=include, warnings=False)


def _as_exact(path: Path, value: Any, serde: Any) -> list[Part]:
    """Return nothing for a secret, and for what can't be stored, such as a lock. Each reading generates those anew."""
    try:
        return [] if holds_secret(value) else [Part(path, exact=_with_classes(serde).serialize(value))]
    except Exception:  # noqa: BLE001 - the value's own code may raise anything, and the reading has succeeded
        return []


def _differences(first: Any, again: Any, path: Path, keys: TypedKeys, seen: set[int]) -> Nested[tuple[Path, Any]]:
    """Yield the innermost parts of ``first`` that a program could tell from those of ``again``.

    For a field that only ``again`` counts as set, the part is `_UNSET`.
    """
    kind: Any = first.__class__
    if kind is not again.__class__ or (kind not in SCALARS and _outline(first) != _outline(again)):
        yield path, first
    elif not (fields_of(kind) or container_of(kind)):
        if (first == again) is not True:
            yield path, first
    elif id(first) not in seen:  # A field may point back to its owner.
        seen.add(id(first))
        for (step, one), (_, other) in zip(parts_by_step(first, keys), parts_by_step(again, keys), strict=True):
            yield _differences(one, other, (*path, step), keys, seen)
        if hasattr(first, "__pydantic_fields_set__"):
            for name in sorted(again.__pydantic_fields_set__ - first.__pydantic_fields_set__):
                yield (*path, name), _UNSET


def _outline(value: Any) -> Any:
    """Return what a comparison of the value's parts, or ``==``, would miss."""
    if (container := container_of(value.__class__)) is dict:
        return list(value), getattr(value, "default_factory", None)
    if container is list:
        return len(value), getattr(value, "maxlen", None)
    return value.tzinfo.__class__ if hasattr(value, "tzinfo") else None


# ---------------------------------------------------------------- restoring


def _restored(parts: Sequence[Part], data: bytes, serde: Any) -> Any:
    if members := [part for part in parts if part.member]:
        plain = _parse(data)
        for part in members:
            holder = plain
            for key in part.member[:-1]:
                holder = holder[key]
            holder[part.member[-1]] = msgspec.Raw(part.json)
        data = msgspec.json.encode(plain) + trailer_of(data)
    value = serde.deserialize(data)
    keys: _Keys = {}
    for part in parts:
        with suppress(LookupError):  # A release has removed the field.
            if part.exact:
                value = _replaced(value, part.path, _with_classes(serde).deserialize(part.exact), keys)
            elif part.is_unset:
                owner = value
                for step in part.path[:-1]:
                    owner = _part_at(owner, step, keys)
                getattr(owner, "__pydantic_fields_set__", set[Any]()).discard(part.path[-1])
    return value


_Keys = dict[int, tuple[Any, list[Any]]]
"""By its id, a mapping and its keys. Listing them for each item would take quadratic time."""


def _key_at(container: Any, step: str | int, keys: _Keys) -> Any:
    if isinstance(step, str) or container_of(container.__class__) is not dict:
        return step
    if id(container) not in keys:
        keys[id(container)] = container, list(container)
    return keys[id(container)][1][step]


def _part_at(value: Any, step: str | int, keys: _Keys) -> Any:
    """Raises LookupError."""
    if isinstance(step, str) and any(each.name == step for each in fields_of(value.__class__)):
        return getattr(value, step, None)
    if (container := container_of(value.__class__)) is dict or (container is list and isinstance(step, int)):
        return value[_key_at(value, step, keys)]
    raise LookupError(step)


def _replaced(value: Any, path: Path, new: Any, keys: _Keys) -> Any:
    """Return ``value`` with ``new`` at ``path``, even if it is frozen. Raises LookupError."""
    chain = [value]
    for step in path:
        chain.append(_part_at(chain[-1], step, keys))
    for step in reversed(path):
        if new is chain.pop():
            return value
        new = _with_part(chain[-1], step, new, keys)
    return new


def _with_part(value: Any, step: str | int, part: Any, keys: _Keys) -> Any:
    """Assign the part and return ``value``, or else return a copy of it with that part."""
    kind = value.__class__
    if isinstance(step, str) and fields_of(kind):
        (msgspec.structs.force_setattr if issubclass(kind, msgspec.Struct) else object.__setattr__)(value, step, part)
    elif hasattr(kind, "__setitem__"):
        value[_key_at(value, step, keys)] = part
    elif isinstance(step, str):
        return kind({**value, step: part})
    else:
        return getattr(kind, "_make", kind)((*value[:step], part, *value[step + 1 :]))
    return value
