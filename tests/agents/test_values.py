"""Tests the recording of untyped values."""

import json
import random
import re
import sqlite3
import sys
import time as time_module
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from contextlib import closing
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from ipaddress import IPv4Interface
from pathlib import Path
from typing import Annotated, Any, Generic, NamedTuple, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pytest
from pydantic import BaseModel, Field, FileUrl, HttpUrl, NameEmail, PlainSerializer, PlainValidator, field_validator
from sqlmodel import Field as Column
from sqlmodel import Relationship, Session, SQLModel, create_engine, select

from holdfast import InvalidValue
from holdfast.agents._recording.values import decode, encode

T = TypeVar("T")


class Cabin(str, Enum):  # noqa: UP042
    ECONOMY = "economy"


class Point(NamedTuple):
    x: int
    y: int = 0


@dataclass(frozen=True, slots=True)
class Leg:
    city: str
    stops: list = field(default_factory=list)


class Fare(BaseModel, extra="allow"):
    cents: int = Field(alias="price")
    notes: list[Any] = []

    @field_validator("cents")
    @classmethod
    def add_tax(cls, cents):
        return cents + 1


class Box(BaseModel, Generic[T]):
    content: T


@attrs.frozen(cache_hash=True)
class Seat:
    row: int = attrs.field(converter=lambda row: row + 1)
    _holder: Any = None


class Bag(msgspec.Struct, frozen=True):
    grams: int
    content: Any = None

    def __post_init__(self):
        msgspec.structs.force_setattr(self, "grams", self.grams + 500)


@dataclass
class Total:
    cents: int

    def __post_init__(self):
        self.taxed, self.owner = self.cents * 2, self


class Named:
    def __repr__(self):
        return f"{type(self).__name__}({super().__repr__()}, {getattr(self, 'note', None)})"


SUBCLASSES = {
    base: type(f"My_{base.__name__}", (Named, base), {"__module__": __name__})
    for base in (dict, OrderedDict, defaultdict, Counter, list, tuple, set, frozenset, str, bytes, int, float)
}
globals().update({kind.__name__: kind for kind in SUBCLASSES.values()})


def noted(base, *arguments):
    value = SUBCLASSES[base](*arguments)
    value.note = Decimal(1)
    return value


class Crew(SQLModel, table=True):
    id: int | None = Column(default=None, primary_key=True)
    pilots: list["Pilot"] = Relationship(back_populates="crew")


class Pilot(SQLModel, table=True):
    id: int | None = Column(default=None, primary_key=True)
    wage: Decimal = Decimal(12)
    crew_id: int | None = Column(default=None, foreign_key="crew.id")
    crew: Crew | None = Relationship(back_populates="pilots")


SCALARS = [
    None, True, 0, 2**70, 1.5, float("inf"), "", "é\ud800", "$", b"\xff", Cabin.ECONOMY, Decimal("1.10"), UUID(int=7),
    Path("a/b"), date(2026, 1, 2), time(3, 4), timedelta(days=-1, microseconds=1), datetime(2026, 1, 2, tzinfo=UTC),
    datetime(2026, 7, 2, tzinfo=ZoneInfo("Europe/Rome")), HttpUrl("https://example.com/a"), Point(1, 2),
    Seat(1), noted(str, "a"), noted(bytes, b"a"), noted(int, 7), noted(float, 0.5), noted(frozenset, "a"),
    Fraction(1, 3), range(3), re.compile("a+", re.I), IPv4Interface("10.0.0.1/8"), ZoneInfo("UTC"), FileUrl("file:///a"),
]  # fmt: skip


def draw(rng, depth=3):
    def several():
        return [draw(rng, depth - 1) for _ in range(rng.randrange(4))]

    if depth == 0:
        return rng.choice(SCALARS)
    return rng.choice(
        [
            several,
            lambda: rng.choice(SCALARS),
            lambda: tuple(several()),
            lambda: deque(several(), 5),
            lambda: {rng.choice(SCALARS)},
            lambda: {rng.choice(SCALARS): each for each in several()},
            lambda: {rng.choice(["z", "a", "$", "value"]): each for each in several()},
            lambda: OrderedDict(b=several(), a=Counter("aab")),
            lambda: Leg("Rome", several()),
            lambda: Seat(1, several()),
            lambda: Bag(1, several()),
            lambda: defaultdict(rng.choice([list, int, set, Decimal, Counter, None]), b=several(), a=1),
            lambda: noted(rng.choice([dict, OrderedDict]), {"b": several(), 1: 2}),
            lambda: noted(defaultdict, list, {"b": several()}),
            lambda: noted(rng.choice([list, tuple]), several()),
            lambda: noted(rng.choice([set, Counter]), "aa"),
            lambda: Fare(price=1, notes=several(), unknown=several()),
        ]
    )()


@pytest.mark.parametrize("seed", range(3))
def test_values_keep_their_types_and_the_order_of_keys(seed):
    rng = random.Random(seed)
    for _ in range(300):
        value = draw(rng)
        assert repr(decode(encode(value))) == repr(value)


class ObjectId:
    def __init__(self, text):
        self.text = text

    def __eq__(self, other):
        return self.text == other.text

    def __hash__(self):
        return hash(self.text)


class Document(BaseModel):
    id: Annotated[ObjectId, PlainValidator(ObjectId), PlainSerializer(lambda each: each.text[:3])]
    fare: Any = None


def test_a_field_that_only_its_serialiser_can_write_is_recorded_if_it_comes_back_equal():
    document = Document(id="abc", fare=Decimal(1))
    assert decode(encode(document)) == document
    with pytest.raises(InvalidValue, match="ObjectId"):
        encode(Document(id="abcd"))


def test_the_rows_of_queries_keep_the_names_of_their_columns():
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.row_factory = sqlite3.Row
        row = connection.execute('SELECT 1 AS "a"", 2", count(*)').fetchone()
    assert dict(decode(encode(row))) == {'a", 2': 1, "count(*)": 1}
    generated = namedtuple("Pandas", "Index cents")(0, Decimal(3))
    twice = decode(encode(decode(encode(generated))))
    assert (repr(twice), twice.cents) == (repr(generated), 3)


def test_recorded_data_does_not_run_the_validators_of_a_class_without_serialisers():
    notes = {"restored": ["cents"], "json": '{"price": 1}'}
    with pytest.raises(InvalidValue, match="serialiser"):
        decode(json.dumps({"$": "object", "value": [f"{__name__}:Fare", [{}, [], None, None], notes]}).encode())


@pytest.mark.parametrize(
    "value",
    [
        time_module.gmtime(0),
        namedtuple("Pandas", "a")(1),
        range(3),
        memoryview(b"a"),
        NameEmail("Ada", "a@example.com"),
        Document(id="a"),
    ],
)
def test_a_run_under_earlier_rules_refuses_the_values_that_it_always_has(value, monkeypatch):
    assert decode(encode(value)) == value
    monkeypatch.setattr("holdfast.agents._recording.values.began_on_earlier_sdk", lambda rules: rules > 4)
    with pytest.raises(InvalidValue, match="can't be recorded"):
        encode(value)


def test_a_model_is_rebuilt_without_running_its_validators_again():
    fare = decode(encode(Fare(price=1)))
    assert (fare.cents, fare.model_fields_set) == (2, {"cents"})
    assert decode(encode(Box[int](content=1))) == Box[int](content=1)


@pytest.mark.parametrize("name", ["os:system", "subprocess:Popen", "this:s", "builtins:eval", f"{__name__}:draw"])
def test_a_recorded_name_selects_only_a_data_class_that_is_already_imported(name):
    with pytest.raises(InvalidValue, match="no imported module"):
        decode(json.dumps({"$": "object", "value": [name, {}]}).encode())
    assert "this" not in sys.modules


def test_a_field_that_was_added_later_gets_its_default():
    assert decode(json.dumps({"$": "object", "value": [f"{__name__}:Seat", {"row": 2}]}).encode()) == Seat(1)
    assert decode(json.dumps({"$": "object", "value": [f"{__name__}:Leg", {"city": "Rome"}]}).encode()) == Leg("Rome")


def test_values_that_a_replay_could_not_rebuild_are_refused():
    @dataclass
    class Local:
        pass

    cyclic = []
    cyclic.append(cyclic)
    for value, reason in [
        (Local(), "top level"),
        ({"trip": Leg("Rome", [object()])}, "builtins.object.*at `trip.stops`"),
        (cyclic, "contains itself"),
        (type("Scores", (dict,), {})(), "Scores.*top level"),
        (defaultdict(lambda: 1), "defaultdict with the factory.*lambda"),
        (sys.flags, "flags"),
        (10**5_000, "ValueError"),
    ]:
        with pytest.raises(InvalidValue, match=reason):
            encode(value, exact=True)


def test_a_subclass_that_a_replay_could_not_rebuild_becomes_its_json_type():
    scores = type("Scores", (dict,), {})(ada=1)
    assert repr(decode(encode([scores, defaultdict(lambda: 1, bob=2)]))) == "[{'ada': 1}, {'bob': 2}]"


@pytest.mark.parametrize("factory", ["exit", "os:system", f"{__name__}:Leg"])
def test_recorded_data_can_not_choose_the_factory_of_a_defaultdict(factory):
    subclass = {"$": "object", "value": [f"{__name__}:My_defaultdict", [{}, {}, factory]]}
    for document in ({"$": "defaultdict", "value": [factory, {}]}, subclass):
        with pytest.raises(InvalidValue, match="unknown factory"):
            decode(json.dumps(document).encode())


def test_a_rebuilt_object_has_its_hash_and_the_data_that_its_constructor_has_computed():
    seat = Seat(1)
    assert {seat: 1, Bag(1): 2} == decode(encode({seat: 1, Bag(1): 2}))
    assert vars(decode(encode(Total(2)))) == {"cents": 2, "taxed": 4}


@pytest.fixture
def database():
    engine = create_engine("sqlite://")
    SQLModel.metadata.create_all(engine, [Crew.__table__, Pilot.__table__])
    yield engine
    engine.dispose()


def test_rebuilt_rows_keep_their_relationships_and_what_a_session_has_yet_to_save(database):
    def save(row):
        with Session(database, expire_on_commit=False) as session:
            session.add(row)
            session.commit()
            return [(each.id, each.wage, each.crew_id) for each in session.exec(select(Pilot))]

    first, second = decode(encode(list(Crew(pilots=[Pilot(), Pilot()]).pilots)))
    assert [id(each) for each in first.crew.pilots] == [id(first), id(second)]
    assert (first.wage * 2, first.model_dump(exclude_unset=True)) == (24, {})
    assert save(first) == [(1, 12, 1), (2, 12, 1)]
    crew = decode(encode(first.crew))
    crew.pilots[0].wage += 1
    crew.pilots[1:] = [Pilot()]
    assert save(decode(encode(crew))) == [(1, 13, 1), (2, 12, None), (3, 12, 1)]


def test_a_row_whose_values_have_expired_is_refused(database):
    with Session(database) as session:
        session.add(pilot := Pilot())
        session.commit()
    with pytest.raises(InvalidValue, match=r"Pilot.*session\.refresh.*at `pilot`"):
        encode({"pilot": pilot})


def test_a_row_that_was_recorded_as_a_model_is_usable(database):
    recorded = {"$": "object", "value": [f"{__name__}:Pilot", [{"id": 5}, [], None, None]]}
    pilot = decode(json.dumps(recorded).encode())
    assert pilot.model_dump() == {"id": 5, "wage": 12, "crew_id": None}
    with Session(database) as session:
        session.add(pilot)
        assert session.exec(select(Pilot.id)).all() == [5]
