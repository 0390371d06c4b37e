"""Notes what JSON loses of a value, and restores it: the classes of keys, and the time zones of datetimes.

A note mirrors the value. That of a datetime is the name of its zone. That of any other part is a `_Members`, which
names members as JSON does, so that a reader may declare other classes than the writer had. A note never overrides a
declared type: under ``dict[str, int]`` the keys stay text. `holdfast_proto.values.notes` says where a note is stored.
"""

# These values have any type, so the members of a container are unknown.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false, reportUnknownMemberType=false

from __future__ import annotations

import zlib
from collections import Counter, deque
from collections.abc import Iterable, MutableMapping
from datetime import date, datetime
from decimal import Decimal
from typing import Any, TypeVar, cast
from uuid import UUID
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec

from holdfast._values.changes import SCALARS, LossyValue, cached_by_class, field_names
from holdfast._values.hints import has_open_keys, hint_of_member, inexact_fields, is_exact_hint, narrowed
from holdfast._values.mode import MODE
from holdfast._values.parts import BUILTINS, TEXT, container_of, is_plain_json
from holdfast.errors import InvalidValue
from holdfast_proto.values.notes import NOTE_ENDINGS, note_in, with_note, without_note

T = TypeVar("T")
NOTE_BYTES_MAX = 8 * 1024 * 1024
"""Limits the memory that a compressed note may take. A value whose members all have the same note needs a few bytes."""
_COMPRESSED_BYTES_MIN = 64
_COMPRESSED = b"z"
"""The first byte of a compressed note. No other begins with it."""
_KEY_CLASSES: dict[str, Any] = {"i": int, "f": float, "u": UUID, "D": Decimal, "t": datetime, "d": date}
"""By the code that notes contain. The first that a key is an instance of applies."""
_WITHOUT_NOTE = SCALARS - TEXT
"""A reader may take a string for a datetime, which must not get the zone of its neighbours."""
_SETS = (set, frozenset)


class _Members(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The note of a dict, a sequence or an object."""

    keys: str | tuple[tuple[str, str], ...] = ""
    """The code of the class of all keys, or else that of each key that is no text."""
    usual: str | _Members | None = None
    others: tuple[tuple[str, str | _Members | None], ...] = ()
    """The members whose note is not the usual one."""
    has_subclass: bool = False
    """Only for a whole message: it holds an object whose class adds fields to its base; see `subclasses`."""


_Note = str | _Members | None
_decode = msgspec.msgpack.Decoder(_Note).decode


def noted(value: Any, data: bytes, has_subclass: bool = False) -> bytes:
    """Return ``data``, the JSON of ``value``, with a note if it needs one. Raises LossyValue."""
    if not MODE.get().uses_notes:
        return data
    note = _note_of(value, set())
    if has_subclass and not isinstance(note, str):
        note = msgspec.structs.replace(note or _Members(), has_subclass=True)
    return data if note is None else _with(data, note)


def notes_subclass(data: bytes) -> bool:
    """Return whether `noted` was given ``has_subclass``. Raises InvalidValue."""
    return data.endswith(NOTE_ENDINGS) and isinstance(note := _note_in(data), _Members) and note.has_subclass


def joined(members: dict[str, bytes]) -> bytes:
    """Return the JSON object with these members, whose notes become its own. Raises LossyValue."""
    notes = tuple((name, _note_in(data)) for name, data in members.items() if data.endswith(NOTE_ENDINGS))
    body = msgspec.json.encode({name: msgspec.Raw(without_note(data)) for name, data in members.items()})
    return _with(body, _Members(others=notes)) if notes else body


def member_with_note(body: bytes, name: str, member: bytes) -> bytes:
    """Return the JSON of one member of an object with its part of the object's note. Raises InvalidValue."""
    if not body.endswith(NOTE_ENDINGS) or not isinstance(note := _note_in(body), _Members):
        return member
    own = dict(note.others).get(name, note.usual)
    return member if own is None else _with(member, own)


def _with(data: bytes, note: _Note) -> bytes:
    packed = msgspec.msgpack.encode(note)
    if len(packed) > NOTE_BYTES_MAX:
        raise LossyValue("it has too many different time zones, or keys of different types; split it")
    return with_note(data, packed if len(packed) < _COMPRESSED_BYTES_MIN else _COMPRESSED + zlib.compress(packed))


def restored(value: T, hint: Any, data: bytes) -> T:
    """Return ``value``, which was just read as ``hint``, with what the note in ``data`` says. Raises InvalidValue."""
    return cast("T", _restored(value, hint, _note_in(data))) if MODE.get().uses_notes else value


def _note_in(data: bytes) -> _Note:
    packed = note_in(data)
    try:
        if packed.startswith(_COMPRESSED):
            packed = zlib.decompressobj().decompress(packed[1:], NOTE_BYTES_MAX)
        note: _Note = _decode(packed)
    except (zlib.error, msgspec.DecodeError, RecursionError) as error:
        raise InvalidValue(f"the note in the white space after its JSON is damaged: {error}") from None
    return note


# ---------------------------------------------------------------- writing


def _note_of(value: Any, outer: set[int]) -> _Note:
    """``outer`` has the ids of the objects around the value. A field that is not written may point back."""
    kind = value.__class__
    if kind in SCALARS:
        return None
    if isinstance(value, datetime):
        return value.tzinfo.key if isinstance(value.tzinfo, ZoneInfo) else None
    if names := inexact_fields(kind):
        return None if id(value) in outer else _note_of_object(value, names, outer)
    if (container := container_of(kind)) is dict:
        return _note_of_dict(value, outer)
    if container is list:
        return None if _need_no_notes(value) else _joined("", enumerate(value), outer)
    if isinstance(value, _SETS):  # A reader can't tell the members apart by their position.
        notes = {_note_of(member, outer) for member in value}
        return _Members(usual=note) if len(notes) == 1 and (note := notes.pop()) is not None else None
    return None


def _note_of_object(value: Any, names: tuple[str, ...], outer: set[int]) -> _Note:
    fields = _fields(value, names)
    if _need_no_notes(fields.values()):
        return None
    if names == ("root",) and getattr(value, "__pydantic_root_model__", False):
        return _note_of(value.root, outer)
    return _joined("", fields.items(), outer | {id(value)})


def _need_no_notes(members: Iterable[Any]) -> bool:
    """Return True for the most common members, much faster than `_note_of`."""
    for member in members:
        kind = member.__class__
        if kind is datetime:
            if isinstance(member.tzinfo, ZoneInfo):
                return False
        elif kind not in SCALARS and not (is_plain_json(member, BUILTINS) if kind in BUILTINS else _is_exact(kind)):
            return False
    return True


@cached_by_class
def _is_exact(kind: Any) -> bool:
    return is_exact_hint(kind)


def _note_of_dict(value: Any, outer: set[int]) -> _Note:
    if TEXT.issuperset(map(type, value)):
        return None if _need_no_notes(value.values()) else _joined("", value.items(), outer)
    if {int}.issuperset(map(type, value)):
        return _Members("i") if _need_no_notes(value.values()) else _joined("i", value.items(), outer)
    codes = {_key_text(key): _key_code(key) for key in value}
    if len(codes) < len(value):
        if not MODE.get().refuses_losses:
            return None
        twice = Counter(map(_key_text, value)).most_common(1)[0][0]
        raise LossyValue(
            f"a dict has the key {twice[:60]} both as text and as another type, and JSON would keep only one. If it "
            "was read with text as its keys, declare their type, as in dict[int, int]"
        )
    distinct = set(codes.values())
    keys = distinct.pop() if len(distinct) == 1 else tuple(pair for pair in codes.items() if pair[1])
    return _joined(keys, zip(codes, value.values(), strict=True), outer)


def _joined(keys: str | tuple[tuple[str, str], ...], members: Iterable[tuple[Any, Any]], outer: set[int]) -> _Note:
    notes = {name: _note_of(member, outer) for name, member in members if member.__class__ not in _WITHOUT_NOTE}
    if not any(notes.values()):
        return _Members(keys) if keys else None
    [(usual, _)] = Counter(notes.values()).most_common(1)
    return _Members(keys, usual, tuple((_key_text(name), note) for name, note in notes.items() if note != usual))


def _key_code(key: Any) -> str:
    return next((code for code, kind in _KEY_CLASSES.items() if isinstance(key, kind)), "")


def _key_text(key: Any) -> str:
    if key.__class__ is str or key.__class__ is int:
        return str(key)
    try:
        return str(next(iter(msgspec.to_builtins({key: None}, str_keys=True))))
    except TypeError:  # Only pydantic, or a hook, can write it.
        return str(key)


def _fields(value: Any, names: Iterable[str]) -> dict[str, Any]:
    """Return the fields that are loaded. Reading another attribute of a row would query its database."""
    own = getattr(value, "__dict__", None)
    return {name: own[name] if own and name in own else _slot(value, name) for name in names}


def _slot(value: Any, name: str) -> Any:
    return None if hasattr(value, "_sa_instance_state") else getattr(value, name, None)


# ---------------------------------------------------------------- reading


def _restored(value: Any, hint: Any, note: _Note) -> Any:
    """The value is new, so its dicts and objects are changed in place."""
    kind = value.__class__
    if note is None or kind in SCALARS:
        return value
    if getattr(kind, "__pydantic_root_model__", False):
        note = _Members(usual=note)
    if isinstance(note, str):
        return _in_zone(value, note) if isinstance(value, datetime) else value
    hint, others = narrowed(hint, value), dict(note.others)

    def member(name: Any, each: Any) -> Any:
        own = others.get(_key_text(name), note.usual) if others else note.usual
        return each if own is None else _restored(each, hint_of_member(hint, name), own)

    if isinstance(value, MutableMapping):
        items = [(key, member(key, each)) for key, each in value.items()]
        if note.keys and has_open_keys(hint):
            codes = dict.fromkeys(value, note.keys) if isinstance(note.keys, str) else dict(note.keys)
            items = [(_key_of(key, codes.get(key, "")), each) for key, each in items]
            value.clear()
        for key, each in items:
            value[key] = each
    elif isinstance(value, list | deque):
        for number, each in enumerate(list(value)):
            value[number] = member(number, each)
    elif isinstance(value, (tuple, *_SETS)):
        return getattr(kind, "_make", kind)([member(number, each) for number, each in enumerate(value)])
    else:
        for name, each in _fields(value, field_names(kind)).items():
            if (changed := member(name, each)) is not each:
                _set_field(value, name, changed)
    return value


def _in_zone(value: datetime, name: str) -> datetime:
    """Keep the offset alone if the zone gives another: its rules have changed, or a validator has moved the time."""
    if value.tzinfo is None or isinstance(value.tzinfo, ZoneInfo):
        return value
    try:
        zone = ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError):  # The instant is still right.
        return value
    candidates = (value.replace(tzinfo=zone, fold=fold) for fold in (0, 1))
    return next((each for each in candidates if each.utcoffset() == value.utcoffset()), value)


def _key_of(text: Any, code: str) -> Any:
    if text.__class__ is not str or code not in _KEY_CLASSES:
        return text
    try:
        return msgspec.convert(text, _KEY_CLASSES[code], strict=False)
    except msgspec.ValidationError:  # An operator has edited the JSON.
        return text


def _set_field(value: Any, name: str, member: Any) -> None:
    """Set a field even of a frozen object, without running its validators."""
    if isinstance(value, msgspec.Struct):
        msgspec.structs.force_setattr(value, name, member)
    else:
        object.__setattr__(value, name, member)
