"""A value comes back from state, steps and messages as it was given, or its write pauses the run."""

import asyncio
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from typing import Any, TypeVar
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel

from holdfast import (
    Event,
    InvalidValue,
    ObjectContext,
    RetryableError,
    Service,
    TerminalError,
    VirtualObject,
    last_progress,
    record_progress,
)
from holdfast._handler.journal import journal
from holdfast._handler.journal.rules import LOSSLESS_RULES, rules_field
from holdfast.testing import Engine, HandlerFailed
from holdfast_partition_processor.model import tables
from holdfast_proto.features.workers import NEWER_FIELD
from holdfast_proto.values.notes import BASE64_MARK, NOTE_ENDINGS, with_note
from tests.sdk.testing.scrambled_codec import Scrambled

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


@dataclass
class Quote:
    price: Decimal | str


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


@shop.shared
async def add(ctx, line: Line, count: int = 1) -> str:
    return repr(line)


@shop.shared
async def price(ctx, amount: Decimal | str) -> Decimal | str:
    return amount


@shop.shared
async def relay(ctx, number: int) -> T:
    return await bodies[number](ctx)


jobs = Service("jobs")


@jobs.task
def notify():
    return {"response": object()}


@jobs.task
def name() -> str:
    return b"Ada"


async def outcome(engine: Engine, body) -> str:
    bodies.append(body)
    return await engine.call(run["k"], len(bodies) - 1)


@pytest.fixture
async def engine():
    async with Engine([shop, jobs]) as started:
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
        (bytes | str, b'"text"'),
        (None, Quote("12")),
        (list[Decimal | str], ["12"]),
        (Size | str, Size.SMALL),
        (Charge, Charge(1.5)),
        (list[Charge], [Charge(1.5)]),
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


LOSSY = Cart([Engraved("ring", "forever")])


@pytest.mark.parametrize(
    "write",
    [
        lambda ctx: ctx.send_signal(ctx.id, "cart", LOSSY),
        lambda ctx: ctx.resolve_awakeable(ctx.awakeable(Cart).id, LOSSY),
        lambda ctx: ctx.send_by_name("shop", "add", LOSSY, key="k"),
        lambda ctx: ctx.send(echo["k"], {Size.SMALL: 1}, AT),
        lambda ctx: ctx.publish(booked["a"], Booking({Size.SMALL: 1}, AT)),
        lambda ctx: ctx.state_list("prices", list[Decimal | str]).append(["12"]),
    ],
)
async def test_handler_cannot_swallow_the_pause_for_a_lossy_write(engine, write):
    async def swallows(ctx):
        try:
            write(ctx)
        except Exception:  # noqa: BLE001
            return "swallowed"

    with pytest.raises(HandlerFailed, match="would not arrive unchanged"):
        await outcome(engine, swallows)
    await engine.settle()
    assert [each.status async for each in engine.invocations()] == ["paused"]


@pytest.mark.parametrize(
    ("hint", "value", "untyped"),
    [
        (Decimal | str, "12", Decimal(12)),
        (Decimal | str, Decimal(12), Decimal(12)),
        (bytes | str, "abcd", "abcd"),
        (date | str, "2027-01-02", date(2027, 1, 2)),
    ],
)
async def test_union_reads_the_member_that_was_given_if_its_writer_knows_it(engine, hint, value, untyped):
    async def through_all(ctx):
        await ctx.get("value", hint)
        ctx.set("value", value)
        ctx.send_signal(ctx.id, "value", value)
        ctx.state_list("values", hint).append(value)
        typed = [*await ctx.state_list("values", hint).read(), await ctx.step(type=hint)(lambda: value)]
        return [*typed, await ctx.get("value", hint), await ctx.signal("value", hint)]

    assert await outcome(engine, through_all) == repr([value, value, untyped, untyped])


async def test_union_keeps_text_in_a_typed_call_and_converts_it_in_a_call_by_name(engine):
    assert await engine.call(price["k"], "12") == "12"
    assert await engine.call_by_name("shop", "price", "12", key="k", type=Decimal | str) == Decimal(12)


class Verbatim:
    content_type = "application/json"

    def serialize(self, value: bytes) -> bytes:
        return value

    def deserialize(self, data: bytes) -> bytes:
        return data


@shop.shared
async def raw(ctx, body: bytes) -> bytes:
    return body.hex().encode()


@shop.shared(input_serde=Verbatim())
async def verbatim(ctx, body) -> bytes:
    return body.hex().encode()


@pytest.mark.parametrize(("reader", "handler"), [(bytes, "raw"), (Verbatim(), "verbatim")])
@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("123", b'"123"'),
        ({7: 1}, b'{"7":1}'),
        ({7: b"a"}, b'{"7":"YQ=="}' + BASE64_MARK),
        (AT, b'"2027-03-27T09:00:00+01:00"'),
        *((each, each) for each in (b"{} \t", b"{}" + NOTE_ENDINGS[0], with_note(b"no JSON", b"\xa1a"))),
    ],
)
async def test_reader_of_bytes_gets_no_note_and_all_of_real_bytes(engine, reader, handler, value, expected):
    async def through_all(ctx):
        ctx.set("value", value)
        ctx.send_signal(ctx.id, "value", value)
        await ctx.emit(value)
        called = await ctx.call_by_name("shop", handler, value, key="k", type=bytes)
        return [await ctx.get("value", reader), await ctx.signal("value", bytes), bytes.fromhex(called.decode())]

    bodies.append(through_all)
    handle = await engine.send(run["k"], len(bodies) - 1)
    assert await handle.result() == repr([expected] * 3)
    assert [each async for each in handle.stream(bytes)] == [expected]


@pytest.mark.parametrize("reader", [bytes, Verbatim()])
async def test_result_and_item_that_are_read_as_bytes_have_no_note(engine, reader):
    arguments = {"stock": {7: 100}, "at": AT}

    async def reads(ctx):
        ctx.state_list("bookings", Booking).append(BOOKING)
        result = await ctx.call_by_name("shop", "echo", arguments, key="k", type=bytes)
        return [result, *await ctx.state_list("bookings", reader).read()]

    expected = b'{"stock":{"7":100},"at":"2027-03-27T09:00:00+01:00"}'
    assert await engine.call_by_name("shop", "echo", arguments, key="k", type=bytes) == expected
    assert await outcome(engine, reads) == repr([expected] * 2)


@pytest.mark.parametrize("hint", [bytes, bytes | None, bytes | str])
@pytest.mark.parametrize("value", [b"null", b"\xff", b""])
async def test_bytes_in_state_come_back(engine, hint, value):
    async def through(ctx):
        ctx.set("value", value)
        return await ctx.get("value", hint)

    assert await outcome(engine, through) == repr(value)


@pytest.mark.parametrize(
    ("old", "value", "new"),
    [
        (list[Line], [Charge(5)], list[Charge]),
        (list[Line], {"tea": Line("tea")}, dict[str, Line]),
        (list[str], {"tea": 1}, dict[str, int]),
        (int, 1.5, float),
        (int, "many", str),
    ],
)
async def test_state_may_change_its_type_on_purpose(engine, old, value, new):
    async def migrates(ctx):
        await ctx.get("value", old)
        ctx.set("value", value)
        return await ctx.get("value", new)

    assert await outcome(engine, migrates) == repr(value)


async def test_mistyped_field_is_stored_if_its_class_has_not_read_the_state(engine):
    async def stores(ctx):
        ctx.set("line", Line(None))
        return await ctx.get("line", dict)

    assert await outcome(engine, stores) == "{'sku': None}"


@pytest.mark.parametrize("read", [lambda ctx: ctx.get("size", Size), lambda ctx: ctx.state_list("sizes", Size).read()])
async def test_state_with_an_unknown_member_waits_and_is_not_overwritten(engine, read):
    async def newer(ctx):
        ctx.set("size", "xl")
        ctx.state_list("sizes", str).append("xl")

    async def older(ctx):
        try:
            await read(ctx)
        except ValueError:
            ctx.set("size", Size.SMALL)

    await outcome(engine, newer)
    with pytest.raises(HandlerFailed, match="Invalid enum value 'xl'"):
        await outcome(engine, older)
    [row] = [row for _, row in engine._driver.node.storage.scan(tables.INVOCATIONS, b"") if row.last_failure]
    assert row.last_failure.failure.code == NEWER_FIELD


@pytest.mark.parametrize("stored", [{"sku": "tea", "etag": "x"}, Engraved("tea", "x")])
async def test_narrower_class_with_an_optional_field_reads_state(engine, stored):
    view = make_dataclass("View", [("sku", str), ("shipped", bool, field(default=False))])

    async def reads(ctx):
        ctx.set("line", stored)
        ctx.state_list("lines", type(stored)).append(stored)
        return [await ctx.get("line", view), *await ctx.state_list("lines", view).read()]

    assert await outcome(engine, reads) == repr([view("tea")] * 2)


async def test_report_on_unreadable_state_quotes_nothing_that_a_codec_hides():
    async def misreads(ctx):
        ctx.set("size", "secret")
        await ctx.get("size", Size)

    async with Engine([shop], codec=Scrambled()) as engine:
        with pytest.raises(HandlerFailed):
            await outcome(engine, misreads)
        [failure] = [each.last_failure async for each in engine.invocations()]
    assert "state 'size'" in failure
    assert "secret" not in failure


@pytest.mark.parametrize("item", [Engraved("ring", "forever"), LOSSY, Home(pet=Cat(name="Tom", lives=9))])
async def test_reader_of_a_stream_is_told_of_a_subclass(engine, item):
    async def emits(ctx):
        await ctx.emit(item)

    bodies.append(emits)
    handle = await engine.send(run["k"], len(bodies) - 1)
    stream = handle.stream(Line if isinstance(item, Line) else type(item))
    with pytest.raises(InvalidValue, match=r"text|lives"):
        await anext(stream)
    assert [type(each) async for each in handle.stream(dict, offset=stream.offset)] == [dict]


async def test_progress_that_would_lose_its_subclass_pauses_the_run(engine):
    async def engrave() -> str:
        if (line := last_progress(Line)) is None:
            await record_progress(Engraved("ring", "forever"))
            raise RetryableError("again")
        return repr(line)

    with pytest.raises(HandlerFailed, match="field `text` of Engraved"):
        await outcome(engine, lambda ctx: ctx.run(engrave))


async def test_call_by_name_that_would_lose_a_subclass_is_refused(engine):
    def by_name(line):
        return lambda ctx: ctx.call_by_name("shop", "add", {"line": line}, key="k")

    assert "tea" in await outcome(engine, by_name({"sku": "tea", "text": "from a webhook"}))
    with pytest.raises(TerminalError, match="field `text` of Engraved"):
        await outcome(engine, by_name(Engraved("ring", "forever")))
    with pytest.raises(TerminalError, match="field `text` of Engraved"):
        await engine.call_by_name("shop", "add", {"line": Engraved("ring", "forever")}, key="k")


async def test_result_that_its_caller_would_misread_pauses_the_run_after_its_work(engine):
    done, results = [], [Line("tea")]

    async def works(ctx):
        await ctx.run(lambda: done.append(1))
        return results[-1]

    bodies.append(works)
    with pytest.raises(HandlerFailed, match="is of type Line, and is read as dict"):
        await engine.call(relay["k"], len(bodies) - 1)
    await engine.settle()
    [paused] = [each async for each in engine.invocations(status="paused")]
    results.append("tea")
    await engine.resume(paused.id)
    assert await engine.attach(paused.id, str) == "tea"
    assert done == [1]


async def test_result_that_nobody_waits_for_is_stored_for_a_reader_with_a_precise_type(engine):
    async def works(ctx):
        return Line("tea")

    bodies.append(works)
    handle = await engine.send(relay["k"], len(bodies) - 1)
    await engine.settle()
    result = await handle.result()
    with pytest.raises(TerminalError, match="is of type Line"):
        result["sku"]
    assert await engine.attach(handle.id, Line) == Line("tea")


async def test_job_succeeds_with_a_result_that_raises_only_if_it_is_used(engine):
    async def waits(ctx):
        await ctx.call(name)

    assert await outcome(engine, waits) == "None"
    result = await engine.call(name)
    with pytest.raises(TerminalError, match="expected str, got bytes"):
        bool(result)


async def test_result_of_an_unannotated_task_that_is_no_json_can_be_passed_on(engine):
    bodies.append(lambda ctx: asyncio.gather(ctx.call(notify), ctx.call(notify)))
    assert await engine.call(relay["k"], len(bodies) - 1) == [None, None]


@pytest.mark.parametrize("zone", [ZoneInfo("Europe/Berlin"), ZoneInfo("Africa/Monrovia"), timezone(timedelta(0, 3210))])
async def test_offset_with_seconds_survives(engine, zone):
    born = datetime(1890, 1, 1, 12, tzinfo=zone)
    times = [born, born.astimezone(UTC), born.replace(tzinfo=timezone(timedelta(hours=1)))]

    async def stores(ctx):
        ctx.set("booking", Booking({born: 1}, born))
        ctx.send_signal(ctx.id, "times", times)
        return [await ctx.get("booking", Booking), await ctx.signal("times", list[datetime])]

    assert await outcome(engine, stores) == repr([Booking({born: 1}, born), times])
