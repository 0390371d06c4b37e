"""Tests the recording of untyped values."""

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

from holdfast import InvalidValue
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
