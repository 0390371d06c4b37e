"""Tests the recording of untyped values, and of the changes that steps make to shared objects."""

import copy
import json
import random
import sys
from collections import Counter, OrderedDict, deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any, Generic, NamedTuple, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, Field, HttpUrl, field_validator

from holdfast import InvalidValue, TerminalError
from holdfast.agents._changes import Shared
from holdfast.agents._values import decode, encode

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


SCALARS = [
    None, True, 0, 2**70, 1.5, float("inf"), "", "é\ud800", "$", b"\xff", Cabin.ECONOMY, Decimal("1.10"), UUID(int=7),
    Path("a/b"), date(2026, 1, 2), time(3, 4), timedelta(days=-1, microseconds=1), datetime(2026, 1, 2, tzinfo=UTC),
    datetime(2026, 7, 2, tzinfo=ZoneInfo("Europe/Rome")), HttpUrl("https://example.com/a"), Point(1, 2),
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
            lambda: Fare(price=1, notes=several(), unknown=several()),
        ]
    )()


@pytest.mark.parametrize("seed", range(3))
def test_values_keep_their_types_and_the_order_of_keys(seed):
    rng = random.Random(seed)
    for _ in range(300):
        value = draw(rng)
        assert repr(decode(encode(value))) == repr(value)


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
    assert decode(json.dumps({"$": "object", "value": [f"{__name__}:Leg", {"city": "Rome"}]}).encode()) == Leg("Rome")


def test_values_that_a_replay_could_not_rebuild_are_refused():
    @dataclass
    class Local:
        pass

    cyclic = []
    cyclic.append(cyclic)
    for value, reason in [(Local(), "top level"), ([object()], "builtins.object"), (cyclic, "contains itself")]:
        with pytest.raises(InvalidValue, match=reason):
            encode(value)


class Trip:
    def __init__(self, client=None):
        self.client, self.seat, self.count, self.visited = client, None, 0, []
        self.leg, self.fare, self.tags, self.prices = Leg("Rome", [[1], {"a": 1}]), Fare(price=1), {"a"}, {"x": [1]}


EDITS = [
    lambda trip: setattr(trip, "seat", "3A"),
    lambda trip: setattr(trip, "added", Point(1)),
    lambda trip: setattr(trip, "visited", [*trip.visited, "Oslo"]),
    lambda trip: setattr(trip.fare, "cents", 9),
    lambda trip: trip.visited.append({"city": "Rome"}),
    lambda trip: trip.visited.insert(0, "Bern"),
    lambda trip: trip.visited.clear(),
    lambda trip: trip.leg.stops.reverse(),
    lambda trip: trip.leg.stops.append([]),
    lambda trip: [each.clear() for each in trip.leg.stops],
    lambda trip: trip.fare.notes.append(1),
    lambda trip: trip.tags.symmetric_difference_update({"a", "b"}),
    lambda trip: trip.prices.setdefault("x", []).append(2),
    lambda trip: trip.prices.pop("x", None),
]


def test_recorded_changes_have_the_effect_of_the_changes_themselves():
    rng = random.Random(1)
    for _ in range(100):
        shared, expected = Shared(Trip(), "context"), Trip()
        for _ in range(4):
            draft, before = shared.draft(), copy.deepcopy(vars(shared.value))
            for edit in rng.choices(EDITS, k=3):
                edit(draft.value)
                edit(expected)
            assert vars(shared.value) == before
            shared.apply(decode(encode(draft.changes())), "edit")
            assert vars(shared.value) == vars(expected)


def test_a_service_in_the_context_is_not_copied():
    client = Trip()
    draft = Shared(Trip(client), "context").draft()
    assert draft.value.client is client
    assert draft.changes() == []


def in_parallel(*edits):
    shared = Shared(Trip(), "context")
    drafts = [shared.draft() for _ in edits]
    for draft, edit in zip(drafts, edits, strict=True):
        edit(draft.value)
        shared.apply(draft.changes(), "book")
    return shared.value


def test_parallel_steps_may_append_to_one_list_and_set_one_text():
    trip = in_parallel(EDITS[0], EDITS[0], EDITS[4], EDITS[4])
    assert (trip.seat, trip.visited) == ("3A", [{"city": "Rome"}] * 2)


@pytest.mark.parametrize(
    "edits", [[lambda trip: setattr(trip, "count", trip.count + 1)] * 2, [EDITS[2]] * 2, [EDITS[4], EDITS[2]]]
)
def test_a_change_that_would_undo_a_parallel_one_is_reported(edits):
    with pytest.raises(TerminalError, match=r"book changed context\.(count|visited)"):
        in_parallel(*edits)
