"""A value comes back from state, steps and messages as it was given, or its write pauses the run."""

from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from typing import Any, TypeVar
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel

from holdfast import Event, InvalidValue, ObjectContext, VirtualObject
from holdfast._handler.journal import journal
from holdfast._handler.journal.rules import LOSSLESS_RULES, rules_field
from holdfast.testing import Engine, HandlerFailed

T = TypeVar("T")
AT = datetime(2027, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin"))


@dataclass
class Line:
    sku: str


@dataclass
class Engraved(Line):
    text: str


@dataclass
class Cart:
    lines: list[Line]


@dataclass
class Charge:
    cents: int


@dataclass
class Refund:
    cents: int


@dataclass
class Ledger:
    lines: list[Charge | Refund]


class Pet(BaseModel):
    name: str


class Cat(Pet):
    lives: int


class Home(BaseModel):
    pet: Pet
    note: str = ""


class Size(Enum):
    SMALL = "s"


@dataclass
class Booking:
    stock: dict
    at: datetime


BOOKING = Booking({7: 100}, AT)
booked = Event("booked", Booking)
shop = VirtualObject("shop")
bodies: list[Any] = []


@shop.handler
async def run(ctx: ObjectContext, number: int) -> str:
    return repr(await bodies[number](ctx))


@shop.shared
async def echo(ctx, stock: dict, at: datetime, home: Home | None = None) -> Booking:
    return Booking(stock, at)


@shop.shared
async def show(ctx, stock: dict, at: datetime) -> str:
    return repr(Booking(stock, at))


@shop.shared
async def greet(ctx, name: str) -> None: ...


async def outcome(engine: Engine, body) -> str:
    bodies.append(body)
    return await engine.call(run["k"], len(bodies) - 1)


@pytest.fixture
async def engine():
    async with Engine([shop]) as started:
        yield started


async def through_state(ctx):
    ctx.set("booking", BOOKING)
    return await ctx.get("booking", Booking)


async def through_a_list(ctx):
    ctx.state_list("bookings", Booking).append(BOOKING)
    return (await ctx.state_list("bookings", Booking).last(1))[0]


async def through_a_step(ctx):
    return await ctx.step(type=Booking)(lambda: BOOKING)


async def through_a_signal(ctx):
    ctx.send_signal(ctx.id, "booking", BOOKING)
    return await ctx.signal("booking", Booking)


async def through_an_awakeable(ctx):
    answer = ctx.awakeable(Booking)
    ctx.resolve_awakeable(answer.id, BOOKING)
    return await answer


async def through_an_event(ctx):
    await ctx.publish(booked["a"], BOOKING)
    return await ctx.wait_for(booked["a"])


async def through_a_call(ctx):
    return await ctx.call(echo["k"], {7: 100}, AT, Home(pet=Pet(name="Tom")))


async def through_a_call_by_name(ctx):
    return await ctx.call_by_name("shop", "echo", {"stock": {7: 100}, "at": AT}, key="k", type=Booking)


WAYS = [
    through_state, through_a_list, through_a_step, through_a_signal, through_an_awakeable, through_an_event,
    through_a_call, through_a_call_by_name,
]  # fmt: skip


@pytest.mark.parametrize("way", WAYS)
async def test_keys_and_zones_survive(engine, way):
    assert await outcome(engine, way) == repr(BOOKING)


async def test_journal_of_earlier_rules_reads_and_writes_as_the_previous_release(monkeypatch):
    monkeypatch.setattr(journal, "CURRENT_RULES", LOSSLESS_RULES - 1)
    monkeypatch.setattr(journal, "RULES_FIELD", rules_field(LOSSLESS_RULES - 1))

    async def waits(ctx):
        return await ctx.signal("booking", Booking)

    async def loses_a_field(ctx):
        ctx.set("cart", Cart([Engraved("ring", "forever")]))
        return await ctx.run(lambda: {"day": date(2027, 1, 2)})

    async with Engine([shop]) as engine:
        seen = [await outcome(engine, way) for way in WAYS] + [await engine.call(show["k"], {7: 100}, AT)]
        bodies.append(waits)
        waiting = await engine.send(run["k"], len(bodies) - 1)
        await engine.signal(waiting.id, "booking", BOOKING)
        for each in (*seen, await waiting.result()):
            assert "{'7': 100}" in each
            assert "Berlin" not in each
        assert await outcome(engine, loses_a_field) == "{'day': '2027-01-02'}"


def generic(value: T) -> T:
    return value


def bare(value) -> dict:
    return value


def converting(value) -> Any:
    return value


@pytest.mark.parametrize(
    ("function", "value"),
    [
        (lambda value: value, {"day": date(2027, 1, 2), "price": Decimal("1.10"), "at": AT, "by_id": {7: {1}}}),
        (lambda value: value, [Line("tea"), float("inf")]),
        (generic, [Line("tea")]),
        (bare, {7: 1}),
        (bare, {7: 1, "7": 2}),
        (bare, {Size.SMALL: 1}),
    ],
)
async def test_step_without_a_precise_type_returns_its_value(engine, function, value, caplog):
    assert await outcome(engine, lambda ctx: ctx.run(function, value)) == repr(value)
    assert not caplog.records


async def test_state_with_a_union_is_stored_if_each_class_comes_back(engine):
    async def write(ctx):
        await ctx.get("value", Charge | Line)
        ctx.set("value", Line("tea"))
        return await ctx.get("value", Charge | Line)

    assert await outcome(engine, write) == repr(Line("tea"))


async def test_step_that_declares_any_gets_plain_json(engine):
    assert await outcome(engine, lambda ctx: ctx.run(converting, [date(2027, 1, 2)])) == "['2027-01-02']"


@pytest.mark.parametrize(
    ("read_as", "value"),
    [
        (None, Cart([Engraved("ring", "forever")])),
        (None, {"homes": [Home(pet=Cat(name="Tom", lives=9))]}),
        (None, {"7": 100, 7: 1}),
        (None, Ledger([Charge(5), Refund(5)])),
        (list[Charge | Refund], [Refund(5)]),
        (Line, Engraved("ring", "forever")),
        (list[Line], [Line("tea"), Engraved("ring", "forever")]),
        (dict, {Size.SMALL: 1}),
        (bytes | None, b"null"),
    ],
)
async def test_state_that_would_lose_a_part_pauses_the_run_before_the_write(engine, read_as, value):
    async def write(ctx):
        if read_as is not None:
            await ctx.get("value", read_as)
        try:
            ctx.set("value", value)
        except Exception:  # noqa: BLE001
            return "swallowed"

    with pytest.raises(HandlerFailed, match="state 'value' can't be stored"):
        await outcome(engine, write)
    await engine.settle()
    assert [each.status async for each in engine.invocations()] == ["paused"]


async def test_subclass_in_state_is_not_overwritten_by_a_reader_of_its_base(engine):
    async def store(ctx):
        await ctx.get("lines", list[Engraved])
        ctx.set("lines", [Engraved("ring", "forever")])

    async def view(ctx):
        return await ctx.get("lines", list[Line])

    async def add_tea(ctx):
        ctx.set("lines", [*await view(ctx), Line("tea")])

    await outcome(engine, store)
    assert await outcome(engine, view) == "[Line(sku='ring')]"
    with pytest.raises(HandlerFailed, match="field `text` of Engraved"):
        await outcome(engine, add_tea)


async def test_message_that_would_lose_a_part_is_refused(engine):
    cart = Cart([Engraved("ring", "forever")])

    async def signals(ctx):
        ctx.send_signal(ctx.id, "cart", cart)

    with pytest.raises(InvalidValue, match="without text"):
        await engine.signal("inv_1", "cart", cart)
    with pytest.raises(InvalidValue, match="expected str, got bytes"):
        await engine.send(greet["k"], b"Ada")
    with pytest.raises(HandlerFailed, match="without text"):
        await outcome(engine, signals)


async def test_signal_that_would_lose_its_subclass_is_set_aside_unless_it_is_plain_json(engine):
    async def waits(ctx):
        return [await ctx.signal("line", Line), await ctx.signal("line", Engraved)]

    bodies.append(waits)
    waiting = await engine.send(run["k"], len(bodies) - 1)
    for value in (Engraved("ring", "forever"), {"sku": "tea", "text": "from a webhook"}, Engraved("cup", "always")):
        await engine.signal(waiting.id, "line", value)
    assert await waiting.result() == repr([Line("tea"), Engraved("cup", "always")])


async def test_argument_that_would_be_converted_pauses_its_caller(engine):
    with pytest.raises(HandlerFailed, match="has a key of type Size"):
        await outcome(engine, lambda ctx: ctx.call(echo["k"], {Size.SMALL: 1}, AT))
