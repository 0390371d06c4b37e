"""Generated values of each supported library pass through each place that stores one, and come back the same."""

import dataclasses
import enum
import itertools
import random
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import NamedTuple, get_args, get_origin
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest

from holdfast._values.changes import field_names
from tests.durations import short_and_long
from tests.sdk.values.places import PLACES, arrivals
from tests.sdk.values.tables import Customer, Line, Order

DEPTH_MAX = 3


class Size(enum.Enum):
    SMALL = "small"
    LARGE = "large"
    HUGE = "huge"


KEYS = {
    str: lambda draw: "".join(draw.choices('azAZ09 é"$', k=draw.randrange(4))),
    int: lambda draw: draw.randrange(-20, 2_000),
    UUID: lambda draw: UUID(int=draw.getrandbits(128)),
    date: lambda draw: date.fromordinal(draw.randrange(700_000, 800_000)),
    Size: lambda draw: draw.choice(list(Size)),
    Decimal: lambda draw: Decimal(draw.randrange(10_000)) / 100,
}
LEAVES = KEYS | {
    bool: lambda draw: draw.random() < 0.5,
    float: lambda draw: draw.uniform(-1e6, 1e6),
    datetime: lambda draw: datetime.fromtimestamp(draw.randrange(2**31), UTC),
    timedelta: lambda draw: timedelta(seconds=draw.randrange(10**6)),
}
_NUMBERS = itertools.count()


def make_class(library, fields):
    name = f"Made{next(_NUMBERS)}"
    if library == "pydantic":
        return pydantic.create_model(name, **{field: (kind, ...) for field, kind in fields.items()})
    if library == "attrs":
        return attrs.make_class(name, {field: attrs.field(type=kind) for field, kind in fields.items()})
    makers = {"dataclass": dataclasses.make_dataclass, "msgspec": msgspec.defstruct, "tuple": NamedTuple}
    return makers[library](name, list(fields.items()))


def draw_type(draw, libraries, depth=0):
    form = draw.choice(
        ["leaf", "set", "row"] if depth == DEPTH_MAX else ["class", "class", "dict", "dict", "list", "tuple"]
    )
    if form in ("leaf", "set", "row"):
        choices = {"leaf": list(LEAVES), "set": [set[key] for key in KEYS], "row": [Order, Line | None]}
        return draw.choice(choices[form])

    def member(libraries=libraries):
        return draw_type(draw, libraries, draw.randint(depth + 1, DEPTH_MAX))

    if form == "class":
        library = draw.choice(libraries)
        inner = ["pydantic", "dataclass"] if library == "pydantic" else libraries  # pydantic knows no others.
        return make_class(library, {name: member(inner) for name in draw.sample("zyxba", draw.randint(1, 3))})
    return (
        dict[draw.choice(list(KEYS)), member()]
        if form == "dict"
        else list[member()]
        if form == "list"
        else tuple[member(), int]
    )


def draw_value(draw, kind):
    origin, arguments, count = get_origin(kind), get_args(kind), draw.randint(1, 4)
    if kind in LEAVES:
        return LEAVES[kind](draw)
    if kind is Order:
        lines = [Line(price=draw_value(draw, Decimal)) for _ in range(count)]
        fields = {name: draw_value(draw, Order.__annotations__[name]) for name in ("reference", "placed", "discounts")}
        return Order(**fields, lines=lines, customer=Customer(name=draw_value(draw, str)))
    if kind == Line | None:
        return draw.choice([None, Line(id=count, price=draw_value(draw, Decimal))])
    if origin is dict:
        return {draw_value(draw, arguments[0]): draw_value(draw, arguments[1]) for _ in range(count)}
    if origin is tuple:
        return tuple(draw_value(draw, each) for each in arguments)
    if origin is not None:
        return origin(draw_value(draw, arguments[0]) for _ in range(count))
    hints = {field.name: field.type for field in attrs.fields(kind)} if attrs.has(kind) else kind.__annotations__
    return kind(**{name: draw_value(draw, hint) for name, hint in hints.items()})


def shape(value):
    """Return a form in which equal values differ if their types or orders do."""
    if isinstance(value, dict):
        return type(value), [(shape(key), shape(member)) for key, member in value.items()]
    if isinstance(value, list | tuple):
        return type(value), list(map(shape, value))
    if isinstance(value, set):
        return set, set(map(shape, value))
    if names := field_names(type(value)):
        related = ("lines", "customer") if isinstance(value, Order) else ()
        return type(value), [shape(getattr(value, name)) for name in (*names, *related)]
    return type(value), value


@pytest.mark.parametrize("library", ["dataclass", "attrs", "msgspec", "pydantic", "tuple"])
@pytest.mark.timeout(1_200)
@short_and_long("rounds", 2, 30)
@pytest.mark.sampled(2)
async def test_type_order_and_value_survive(library, rounds, seed):
    draw = random.Random(seed)
    libraries = ["pydantic", "dataclass"] if library == "pydantic" else ["dataclass", "attrs", "msgspec", "pydantic"]
    for _ in range(rounds):
        fields = {"z": draw_type(draw, libraries), "order": Order, "a": draw_type(draw, libraries)}
        kind = draw.choice([made := make_class(library, fields), dict[int, made]])
        value = draw_value(draw, kind)
        seen = await arrivals(kind, value)
        assert len(seen) == PLACES
        for place, arrived in seen.items():
            assert shape(arrived) == shape(value), place
