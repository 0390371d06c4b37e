"""The classes of keys and the time zones of datetimes survive JSON, which stays the same for other readers."""

import json
from collections import defaultdict, deque
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any, Generic, NamedTuple, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pytest
from pydantic import BaseModel, RootModel

from holdfast._values.changes import LossyValue
from holdfast._values.unset_fields import serialize_with_unset
from holdfast.errors import InvalidValue
from holdfast.serde import serde_for, serde_of
from holdfast_proto.values.notes import with_note, without_note

T = TypeVar("T")
BERLIN, PARIS = ZoneInfo("Europe/Berlin"), ZoneInfo("Europe/Paris")
AT = datetime(2027, 3, 27, 9, tzinfo=BERLIN)
FIXED = AT.replace(tzinfo=timezone(timedelta(hours=1)))


@dataclass(frozen=True)
class Shelf:
    open: dict
    text: dict[str, int]
    at: datetime | None = None


class Meeting(BaseModel, frozen=True):
    at: datetime
    extra: dict = {}
    room: str = ""


class Opening(BaseModel):
    at: time
    visitors: dict[datetime, int]


class Slot(msgspec.Struct, frozen=True):
    at: datetime


class Stay(msgspec.Struct):
    start: datetime
    end: datetime | None


class Pair(NamedTuple):
    at: datetime
    stock: dict


class Row(TypedDict):
    at: datetime
    stock: Any


@dataclass
class Page(Generic[T]):
    items: list[T]


VALUES = [
    (dict, {7: 100}),
    (Any, [{"a": {7: {8: None}}}, {"7": 1}, 3]),
    (dict, {7: 1, "8": 2, 1.5: 3, UUID(int=1): 4, date(2027, 1, 2): 5, Decimal("1.10"): 6}),
    (dict[int | str, int], {7: 1, "a": 2}),
    (dict[str, dict] | None, {"a": {7: 1}}),
    (dict[int, dict], {1: {7: 1}, 2: {"7": 1}}),
    (dict[str, bytes | None], {"a": b"\xff"}),
    (Page[dict], Page([{7: 1}])),
    (datetime, AT),
    (datetime, datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=BERLIN)),
    (datetime, datetime(2027, 3, 28, 2, 30, tzinfo=BERLIN)),
    (datetime, datetime(2027, 1, 1, tzinfo=ZoneInfo("Europe/London"))),
    (list[datetime | None], [AT, None, AT.replace(tzinfo=PARIS), FIXED, AT]),
    (set[datetime], {AT}),
    (set[datetime], {AT, AT.replace(day=1, tzinfo=PARIS), FIXED.replace(day=2)}),
    (frozenset[Slot], frozenset({Slot(AT), Slot(FIXED.replace(day=2))})),
    (time, time(9, tzinfo=BERLIN)),
    (time, time(9, tzinfo=ZoneInfo("UTC"))),
    (list[time], [time(9, tzinfo=BERLIN), time(9), time(9, tzinfo=BERLIN)]),
    (Opening, Opening(at=time(9, tzinfo=BERLIN), visitors={AT: 1})),
    (dict[datetime, int], {AT: 1, AT.replace(day=1, tzinfo=PARIS): 2, FIXED.replace(day=2): 3}),
    (dict, {AT: {time(9, tzinfo=BERLIN): 1}, "a": 2}),
    (Decimal | str, Decimal(12)),
    (Decimal, Decimal(12)),
    (deque[datetime], deque([AT])),
    (tuple[datetime, dict], (AT, {7: 1})),
    (Shelf, Shelf({7: 1}, {"7": 1}, AT)),
    (Meeting, Meeting(at=AT, extra={7: 1})),
    (list[Meeting], [Meeting(at=AT), Meeting(at=FIXED)]),
    (Meeting | Shelf, Meeting(at=AT)),
    (RootModel[list[datetime]], RootModel[list[datetime]]([AT])),
    (Slot, Slot(AT)),
    (list[Slot], [Slot(AT), Slot(AT.replace(day=1))]),
    (list[Slot], [Slot(AT), Slot(AT.replace(tzinfo=PARIS))]),
    (list[Stay], [Stay(AT, None), Stay(AT, FIXED)]),
    (list[Shelf], [Shelf({}, {}, AT), Shelf({7: 1}, {}, AT)]),
    (Pair, Pair(AT, {7: 1})),
    (Row, {"at": AT, "stock": {7: 1}}),
]


def described(value: Any) -> Any:
    """Return a value in a form that is equal only if keys and zones are. Each library has its own fixed offsets."""
    if isinstance(value, datetime | time):
        return value.isoformat(), getattr(value.tzinfo, "key", None)
    if isinstance(value, dict):
        return [(type(key), described(key), described(member)) for key, member in value.items()]
    if isinstance(value, set | frozenset):
        return sorted(map(described, value), key=repr)
    if isinstance(value, list | tuple | deque):
        return list(map(described, value))
    if isinstance(value, msgspec.Struct):
        return described(msgspec.structs.asdict(value))
    return described(vars(value)) if hasattr(value, "__dict__") else value


@pytest.mark.parametrize(("hint", "value"), VALUES)
def test_value_comes_back_with_or_without_a_type_for_its_writer(hint, value):
    reader = serde_for(hint)
    for data in (reader.serialize(value), serialize_with_unset(reader, value), serde_of(value).serialize(value)):
        assert described(reader.deserialize(data)) == described(value)
        assert json.loads(data) == json.loads(without_note(data))


def test_declared_keys_stay_as_declared():
    data = serde_of({}).serialize({"open": {7: 1}, "text": {7: 1}, "at": AT})
    assert described(serde_for(Shelf).deserialize(data)) == described(Shelf({7: 1}, {"7": 1}, AT))
    assert serde_for(Page[dict[str, int]]).deserialize(serde_of({}).serialize({"items": [{7: 1}]})).items == [{"7": 1}]


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        (Decimal, "12"),
        (Decimal, "1e3"),
        (date, "2027-01-02"),
        (datetime, "2027-03-27T09:00:00+01:00"),
        (timedelta, "PT1S"),
        (UUID, str(UUID(int=1))),
    ],
)
def test_union_keeps_a_string_only_if_its_writer_knows_the_union(kind, text):
    reader = serde_for(kind | str | None)
    assert reader.deserialize(reader.serialize(text)) == text
    assert serde_of(text).serialize(text) == json.dumps(text).encode()
    assert isinstance(reader.deserialize(serde_of(text).serialize(text)), kind)


def test_members_of_a_list_do_not_share_their_zones_when_read_as_a_set():
    data = serde_of([]).serialize([AT, AT.replace(day=1), AT.replace(day=2, tzinfo=PARIS)])
    assert all(each.tzinfo is not BERLIN for each in serde_for(set[datetime]).deserialize(data) if each.day == 2)


def test_value_that_its_type_restores_gets_no_note():
    assert serde_for(dict[int, int]).serialize({7: 1}) == b'{"7":1}'
    assert serde_of({}).serialize({"at": FIXED}) == b'{"at":"2027-03-27T09:00:00+01:00"}'


def test_note_does_not_grow_with_uniform_members():
    data = serde_of({}).serialize(defaultdict(list, {number: [AT] for number in range(1_000)}))
    assert len(data) - len(without_note(data)) < 300


def test_keys_with_the_same_text_are_refused():
    with pytest.raises(LossyValue, match="key 7 both"):
        serde_of({}).serialize({"7": 100, 7: 1})


@pytest.mark.parametrize("zone", ["Asia/Tokyo", "No/Where", "../../etc/passwd"])
def test_datetime_keeps_its_offset_if_the_zone_does_not_fit(zone):
    data = with_note(b'"2027-03-27T09:00:00+01:00"', msgspec.msgpack.encode(zone))
    assert described(serde_for(datetime).deserialize(data)) == described(FIXED)


@pytest.mark.parametrize("note", [b"\xc1", b"zz", b"\x91\x01"])
def test_damaged_note_is_an_invalid_value(note):
    with pytest.raises(InvalidValue, match="damaged"):
        serde_for(dict).deserialize(with_note(b"{}", note))


def test_note_that_no_reader_would_unpack_is_refused(monkeypatch):
    monkeypatch.setattr("holdfast._values.notes.NOTE_BYTES_MAX", 100)
    with pytest.raises(InvalidValue, match="keys of different types"):
        serde_for(dict).serialize({"text": 0, **dict.fromkeys(range(100), 0)})
