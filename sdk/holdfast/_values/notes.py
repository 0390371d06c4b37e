"""Notes what JSON loses of a value, and restores it: the classes of keys, and the time zones of datetimes and times.

A note mirrors the value. That of a datetime or a time is the name of its zone. That of any other part is a `_Members`,
which names members as JSON does, so that a reader may declare other classes than the writer had. A note never overrides
a declared type: under ``dict[str, int]`` the keys stay text. `holdfast_proto.values.notes` says where a note is stored.

The note of a whole value may also carry `Remarks`, on which `reading` acts.
"""

# These values have any type, so the members of a container are unknown.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false, reportUnknownMemberType=false

from __future__ import annotations

import zlib
from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator, MutableMapping
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from itertools import repeat
from operator import attrgetter, itemgetter
from typing import Any, TypeVar, cast
from uuid import UUID
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec

from holdfast._values.changes import SCALARS, LossyValue, cached_by_class, field_names
from holdfast._values.hints import has_open_keys, hint_of_member, inexact_fields, is_exact_hint, narrowed
from holdfast._values.mode import MODE
from holdfast._values.nested_bytes import mark_of
from holdfast._values.parts import BUILTINS, TEXT, container_of, is_plain_json
from holdfast.errors import InvalidValue
from holdfast_proto.values.notes import NOTE_ENDINGS, note_in, with_note, without_note

T = TypeVar("T")
NOTE_BYTES_MAX = 8 * 1024 * 1024
"""Limits the memory that a compressed note may take. A value whose members all have the same note needs a few bytes."""
_COMPRESSED_BYTES_MIN = 64
_COMPRESSED = b"z"
"""The first byte of a compressed note. No other begins with it."""
_KEY_CLASSES: dict[str, Any] = {"i": int, "f": float, "u": UUID, "D": Decimal, "t": datetime, "d": date, "T": time}
"""By the code that notes contain. The first that a key is an instance of applies."""
_WITHOUT_NOTE = SCALARS - TEXT
"""A reader may take a string for a datetime, which must not get the zone of its neighbours."""
_SETS = (set, frozenset)
_ZONED = (datetime, time)
_ROUNDING_MAX = timedelta(seconds=30)
_tzinfo = attrgetter("tzinfo")
_ByKey = str | tuple[tuple[str, str], ...]
"""What all keys of a dict have in common, or else the text of each key with what it has."""


class Unset(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The fields that were not set in a JSON object's model, and in the models among its members."""

    names: tuple[str, ...] = ()
    usual: Unset | None = None
    others: tuple[tuple[str, Unset | None], ...] = ()
    """By their names in JSON or their positions, the members for which the usual is not true."""


class Remarks(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """What a Python writer says about a whole value."""

    is_text: bool = False
    """It is a string, although a union may take it for something else; see `unions`."""
    has_subclass: bool = False
    """It holds an object whose class adds fields to its base; see `subclasses`."""
    loss: str = ""
    """Why a reader would not get the value back. Only what must not be refused is written with a loss."""
    declared: str = ""
    """The name of the type under which that happens. If this is empty, it happens under any type with a class."""
    layout: str = ""
    """What the JSON of its objects does not show of their classes; see `layouts`."""
    missing: str = ""
    """Why this null stands in for a task's result; see `lost_results`."""
    declaration: str = ""
    """The classes of a handler's result; see `_calls.results`."""
    unset: Unset | None = None
    """The fields of its pydantic models that were not set; see `unset_fields`."""


class _Members(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The note of a dict, a sequence or an object."""

    keys: _ByKey = ""
    """The codes of the classes of the keys that are no text."""
    usual: str | _Members | None = None
    others: tuple[tuple[str, str | _Members | None], ...] = ()
    """The members whose note is not the usual one. Those of a set are named by their text."""
    key_zones: _ByKey = ""
    remarks: Remarks | None = None


_Note = str | _Members | None
_decode = msgspec.msgpack.Decoder(_Note).decode


def noted(value: Any, data: bytes) -> bytes:
    """Return ``data``, the JSON of ``value``, with a note if it needs one. Raises LossyValue."""
    if not MODE.get().uses_notes:
        return data
    note = _note_of(value, set())
    return data if note is None else _with(data, note)


def remarked(data: bytes, remarks: Remarks) -> bytes:
    """Return JSON, which may have a note already, with these remarks too."""
    if not MODE.get().uses_notes:
        return data
    if not data.endswith(NOTE_ENDINGS):
        return _with(data, _Members(remarks=remarks))
    return _with(without_note(data) + mark_of(data), _with_remarks(_note_in(data), remarks))


def trailer_with(remarks: Remarks) -> bytes:
    """Return what `remarked` appends to JSON that has no note."""
    return _with(b"", _Members(remarks=remarks))


def remarks_in(data: bytes) -> Remarks:
    """Return the remarks of JSON that a serde has read."""
    note = _note_in(data) if data.endswith(NOTE_ENDINGS) else None
    return note.remarks if isinstance(note, _Members) and note.remarks is not None else Remarks()


def _with_remarks(note: _Note, remarks: Remarks) -> _Members:
    members = note if isinstance(note, _Members) else _Members(usual=note)
    given = {name: each for name, each in msgspec.structs.asdict(remarks).items() if each}
    return msgspec.structs.replace(members, remarks=msgspec.structs.replace(members.remarks or Remarks(), **given))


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
    if (whole := note.remarks) is not None and (whole.has_subclass or whole.unset):
        unset = whole.unset and dict(whole.unset.others).get(name, whole.unset.usual)
        own = _with_remarks(own, Remarks(has_subclass=whole.has_subclass, unset=unset))
    return member if own is None else _with(member, own)


def _with(data: bytes, note: _Note) -> bytes:
    packed = msgspec.msgpack.encode(note)
    if len(packed) > NOTE_BYTES_MAX:
        raise LossyValue("it has too many different time zones, or keys of different types; split it")
    return with_note(data, packed if len(packed) < _COMPRESSED_BYTES_MIN else _COMPRESSED + zlib.compress(packed))


def restored(value: T, hint: Any, data: bytes) -> tuple[T, Remarks | None]:
    """Return ``value``, which was just read as ``hint``, with what the note in ``data`` says. Raises InvalidValue."""
    if not MODE.get().uses_notes:
        return value, None
    note = _note_in(data)
    remarks = note.remarks if isinstance(note, _Members) else None
    if remarks is not None and note == _Members(remarks=remarks):
        return value, remarks
    return cast("T", _restored(value, hint if _has_keys(note) else None, note)), remarks


def missing_in(data: bytes) -> str:
    """Return the remark `Remarks.missing` of a value, which is usually empty. Raises InvalidValue."""
    if not (data.startswith(b"null") and data.endswith(NOTE_ENDINGS) and MODE.get().uses_notes):
        return ""
    note = _note_in(data)
    return note.remarks.missing if isinstance(note, _Members) and note.remarks is not None else ""


def as_plain_json(data: bytes) -> bytes:
    """Return JSON without its note. Any other bytes stay as they are, even if they end like a note."""
    if not (data.endswith(NOTE_ENDINGS) and MODE.get().uses_notes):
        return data
    try:
        _note_in(data)
        msgspec.json.decode(data, type=msgspec.Raw)
    except (InvalidValue, msgspec.DecodeError, RecursionError):
        return data
    return without_note(data) + mark_of(data)


def for_reader(serde: Any, data: bytes) -> bytes:
    """Return what to give a serde of a value that another may have written. Only our JSON serdes know notes."""
    return data if hasattr(serde, "reads_models") else as_plain_json(data)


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
    if isinstance(value, _ZONED):
        return _zone_of(value) or None
    if names := inexact_fields(kind):
        return None if id(value) in outer else _note_of_object(value, names, outer)
    if (container := container_of(kind)) is dict:
        return _note_of_dict(value, outer)
    if container is list:
        return _note_of_list(value, outer)
    return _note_of_set(value, outer) if isinstance(value, _SETS) and not _need_no_notes(value) else None


def _note_of_list(value: Any, outer: set[int]) -> _Note:
    if not _are_alike(value, ()):
        return None if _need_no_notes(value) else _joined("", enumerate(value), outer)
    return None if (usual := _note_of(value[0], outer)) is None else _Members(usual=usual)


def _are_alike(members: Collection[Any], owners: tuple[Any, ...]) -> bool:
    """Return True if all members surely have one note. Comparing objects field by field spares a call for each."""
    kinds = set(map(type, members))
    if len(kinds) != 1:
        return False
    kind = kinds.pop()
    if kind in _ZONED:
        zones = list(map(_tzinfo, members))
        if len(set(map(id, zones))) == 1:
            return True
        classes = set(map(type, zones))
        if classes <= {timezone, type(None)}:
            return not any(map(_name_of, set(zones)))
        return not any(issubclass(each, ZoneInfo | timezone) for each in classes)
    if not (names := inexact_fields(kind)) or kind in owners or hasattr(kind, "_sa_class_manager"):
        return False
    columns = (list(map(getattr, members, repeat(name), repeat(None))) for name in names)
    return all(
        _are_alike(each, (*owners, kind)) or (len(set(map(type, each))) == 1 and _need_no_notes(each))
        for each in columns
    )


def _note_of_set(value: Any, outer: set[int]) -> _Note:
    """A reader can't tell the members apart by their position, so different notes are kept by the members' text."""
    notes = {member: _note_of(member, outer) for member in value}
    if len(distinct := set(notes.values())) == 1:
        return None if (usual := distinct.pop()) is None else _Members(usual=usual)
    others = [(text, notes[member]) for text, member in _by_text(value) if notes[member] is not None]
    return _Members(others=tuple(sorted(others, key=itemgetter(0))))


def _zone_of(value: Any) -> str:
    return _name_of(value.tzinfo) if isinstance(value, _ZONED) else ""


def _name_of(zone: Any) -> str:
    """A fixed offset is named by its seconds if JSON would round it to minutes."""
    if zone.__class__ is timezone:
        seconds = zone.utcoffset(None).total_seconds()
        return f"{seconds:+}" if seconds % 60 else ""
    return (zone.key or "") if isinstance(zone, ZoneInfo) else ""


def _by_text(members: Iterable[Any]) -> Iterator[tuple[str, Any]]:
    """Name the members of a set by their JSON, which is the same before and after their notes are applied."""
    return ((msgspec.json.encode(each, enc_hook=_written_by_hook).decode(), each) for each in members)


def _written_by_hook(part: Any) -> Any:
    """Return the fields of a model. Any other class has no note, and its text may differ between processes."""
    return _fields(part, field_names(part.__class__))


def _note_of_object(value: Any, names: tuple[str, ...], outer: set[int]) -> _Note:
    fields = _fields(value, names)
    if _need_no_notes(fields.values()):
        return None
    if names == ("root",) and getattr(value, "__pydantic_root_model__", False):
        return _note_of(value.root, outer)
    return _joined("", fields.items(), outer | {id(value)})


def _need_no_notes(members: Collection[Any]) -> bool:
    """Return True for the most common members, much faster than `_note_of`."""
    if SCALARS.issuperset(map(type, members)):
        return True
    for member in members:
        kind = member.__class__
        if kind is datetime:
            if (zone := member.tzinfo) is not None and zone is not UTC and _name_of(zone):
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
    codes = {key_text(key): _key_code(key) for key in value}
    if len(codes) < len(value):
        if not MODE.get().refuses_losses:
            return None
        twice = Counter(map(key_text, value)).most_common(1)[0][0]
        raise LossyValue(
            f"a dict has the key {twice[:60]} both as text and as another type, and JSON would keep only one. If it "
            "was read with text as its keys, declare their type, as in dict[int, int]"
        )
    note = _joined(_by_key(codes), zip(codes, value.values(), strict=True), outer)
    zones = _by_key(dict(zip(codes, map(_zone_of, value), strict=True)))
    return msgspec.structs.replace(note, key_zones=zones) if note is not None and zones else note


def _by_key(texts: dict[str, str]) -> _ByKey:
    distinct = set(texts.values())
    return distinct.pop() if len(distinct) == 1 else tuple(pair for pair in texts.items() if pair[1])


def _joined(keys: _ByKey, members: Iterable[tuple[Any, Any]], outer: set[int]) -> _Members | None:
    notes = {name: _note_of(member, outer) for name, member in members if member.__class__ not in _WITHOUT_NOTE}
    if not any(notes.values()):
        return _Members(keys) if keys else None
    [(usual, _)] = Counter(notes.values()).most_common(1)
    return _Members(keys, usual, tuple((key_text(name), note) for name, note in notes.items() if note != usual))


def _key_code(key: Any) -> str:
    return next((code for code, kind in _KEY_CLASSES.items() if isinstance(key, kind)), "")


def key_text(key: Any) -> str:
    """Return the name that a key has in JSON."""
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
    """The value is new, so its dicts and objects are changed in place. ``hint`` is None if no key needs it."""
    kind = value.__class__
    if note is None or kind in SCALARS:
        return value
    if isinstance(value, _ZONED):
        zone = note if isinstance(note, str) else note.usual
        return _in_zone(value, zone) if isinstance(zone, str) else value
    if _is_root_model(kind):
        note = _Members(usual=note)
    if isinstance(note, str):
        return value
    if hint is not None:
        hint = narrowed(hint, value)
    if names := inexact_fields(kind):
        for name, each in _fields(value, names).items():
            own = dict(note.others).get(name, note.usual) if note.others else note.usual
            if (changed := _restored(each, _member_hint(hint, name), own)) is not each:
                _set_field(value, name, changed)
    elif isinstance(value, MutableMapping):
        _restore_dict(value, hint, note)
    elif isinstance(value, list | deque):
        members = _restored_members(enumerate(value), hint, note)
        value.clear()
        value.extend(members)
    elif isinstance(value, tuple):
        return getattr(kind, "_make", kind)(_restored_members(enumerate(value), hint, note))
    elif isinstance(value, _SETS):  # The usual note of a list's members says nothing about the others.
        return kind(_restored_members(_by_text(value), hint, _Members(others=note.others) if note.others else note))
    return value


def _restored_members(members: Iterable[tuple[Any, Any]], hint: Any, note: _Members) -> list[Any]:
    others, usual = dict(note.others), note.usual
    notes = ((name, each, others.get(key_text(name), usual) if others else usual) for name, each in members)
    return [_restored(each, _member_hint(hint, name), own) for name, each, own in notes]


def _member_hint(hint: Any, name: Any) -> Any:
    return None if hint is None else hint_of_member(hint, name)


def _restore_dict(value: Any, hint: Any, note: _Members) -> None:
    if note.usual is not None or note.others:
        for key, member in zip(list(value), _restored_members(value.items(), hint, note), strict=True):
            value[key] = member
    keys = _converted_keys(value, note.keys) if note.keys and has_open_keys(hint) else None
    if note.key_zones:
        usual, zones = (note.key_zones, {}) if isinstance(note.key_zones, str) else (None, dict(note.key_zones))
        keys = [_restored(key, None, usual or zones.get(key_text(key))) for key in keys or value]
    if keys is not None:
        members = dict(zip(keys, value.values(), strict=True))
        value.clear()
        value.update(members)


def _converted_keys(keys: Collection[Any], codes: _ByKey) -> list[Any]:
    if not isinstance(codes, str):
        by_text = dict(codes)
        return [_key_of(key, by_text.get(key, "")) for key in keys]
    if codes == "i" and TEXT.issuperset(map(type, keys)):
        with suppress(ValueError):  # `_key_of` leaves a key that is no number.
            return list(map(int, keys))
    return [_key_of(key, codes) for key in keys]


@cached_by_class
def _is_root_model(kind: Any) -> bool:
    return bool(getattr(kind, "__pydantic_root_model__", False))


def _has_keys(note: _Note) -> bool:
    if not isinstance(note, _Members):
        return False
    return bool(note.keys) or _has_keys(note.usual) or any(_has_keys(each) for _, each in note.others)


def _in_zone(value: datetime | time, name: str) -> datetime | time:
    """Keep the offset alone if the zone gives another: its rules have changed, or a validator has moved the time.

    A time has an offset only in a zone that never changes it. JSON rounds that of a local mean time to minutes."""
    if isinstance(value.tzinfo, ZoneInfo):
        return value
    try:
        zone = timezone(timedelta(seconds=float(name))) if name.startswith(("+", "-")) else ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError, OverflowError):  # The instant is still right.
        return value
    offset = value.utcoffset()
    for fold in (0, 1):
        own = (candidate := value.replace(tzinfo=zone, fold=fold)).utcoffset()
        if own == offset or (own is not None and offset is not None and abs(own - offset) <= _ROUNDING_MAX):
            return candidate
    return value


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
