"""Changes that the names of fields do not show: plain types, dicts, generics, and members with equal fields."""

from dataclasses import dataclass, make_dataclass
from datetime import datetime
from decimal import Decimal
from typing import Any, Generic, Literal, TypeVar

import pytest
from pydantic import BaseModel, ConfigDict, create_model

from holdfast import Context, Event, Service
from holdfast.testing import Engine
from tests.sdk.testing.signals.test_mistyped import Shop
from tests.sdk.testing.versions.test_message_classes import makers, model, read, record, send

T = TypeVar("T")
WAITS = object()
Options = record("Options", rush=False)


class App:
    """A reader of one type for each way. ``prices`` belongs to another app, and returns ``value``."""

    def __init__(self, kind: Any, seen: list[Any], value: Any = None) -> None:
        self.shop, self.prices = shop, prices = Service("shop"), Service("prices")
        self.placed, self.paid = Event("placed", kind), Event("paid", kind)

        @prices.handler
        async def quote(ctx: Context) -> kind:
            return value

        @shop.handler
        async def bill(ctx: Context, order: kind, options: Options if value is None else None = None) -> None:
            seen.append(order)

        @shop.handler(on=self.placed)
        async def notify(ctx: Context, order: kind) -> None:
            seen.append(order)

        @shop.handler
        async def wait(ctx: Context, way: str) -> None:
            if way == "result":
                seen.append(await ctx.call(quote))
            else:
                seen.append(await (ctx.signal("order", kind) if way == "signal" else ctx.wait_for(self.paid["k"])))

        self.bill, self.wait = bill, wait


async def check(way: str, written: Any, value: Any, kind: Any, wanted: Any) -> None:
    seen: list[Any] = []
    writer = App(written, seen, value)
    async with Engine([App(kind, seen).shop, writer.prices], replay="never") as engine:
        if way == "subscriber":
            run = (await engine.publish(writer.placed["k"], value)).handlers["shop/notify"]
        else:
            run = (await (engine.send(writer.bill, value) if way == "input" else engine.send(writer.wait, way))).id
        if way in ("signal", "event"):
            await (engine.signal(run, "order", value) if way == "signal" else engine.publish(writer.paid["k"], value))
        await engine.advance(5)
        if wanted is WAITS:
            assert not seen
            assert "ForeignValue" in (await engine.status(run)).last_failure
            await engine.deploy([writer.shop, writer.prices], take_over=True)
            await engine.advance("1h")
    assert seen == [value if wanted is WAITS else wanted]


def holder(hint: Any) -> Any:
    return make_dataclass("Order", [("part", hint)])


def strict(**fields: Any) -> Any:
    return create_model("Quote", __config__=ConfigDict(extra="forbid"), **fields)


def tagged(name: str) -> Any:
    return create_model(name, kind=(Literal[name], name))


class Page(BaseModel, Generic[T]):
    items: list[T]
    total: int = 0


@dataclass
class Chunk(Generic[T]):
    items: list[T]


def renamed_page() -> Any:
    class Page(BaseModel, Generic[T]):
        items: list[T]
        count: int = 0

    return Page


TYPED = ("input", "subscriber", "event")
NARROWING = ("subscriber", "event", "signal", "result")
ALL = ("input", *NARROWING)
Loose, Row, MyRow = holder(dict[str, int]), model("Row", id=0, note=""), model("MyRow", id=0, seen=False)
Line, NewLine = record("Line", rebate=0), record("Line", discount=0)
Typed, Dated = holder(NewLine), holder(dict[datetime, Line])
Ignoring = create_model("Line", __config__=ConfigDict(extra="ignore"), discount=(int, 0))
Approve, Reject, Card = record("Approve", by=""), record("Reject", by=""), record("Card", number=0)
Text, Number, Yes, No = record("Text", of=""), record("Number", of=0), tagged("Yes"), tagged("No")
Strict, Wider = strict(cents=(int, 0)), strict(cents=(int, 0), note=(str, "none"))
PAGE = Page[Row](items=[Row(id=1, note="gift")], total=9)
# fmt: off
CHANGES = {
    # The ways, the writer's type and value, the reader's type, and what it gets.
    "text to Decimal": (TYPED, str, "01234", Decimal, WAITS),
    "plain number": (ALL, str, "12", Decimal, Decimal(12)),
    "repeated items": (TYPED, list[str], ["a", "a"], set[str], WAITS),
    "distinct items": (ALL, list[str], ["a", "b"], set[str], {"a", "b"}),
    "text to bytes": (TYPED, list[str], ["YWJj"], list[bytes], WAITS),
    "bytes to text": (TYPED, bytes | None, b"abc", str | None, WAITS),
    "wider type": (ALL, list[bytes], [b"abc"], list[bytes] | None, [b"abc"]),
    "a signal has no type": (["signal"], str, "007.50", Decimal, Decimal("7.50")),
    "dict to class": (ALL, Loose, Loose({"rebate": 3}), Typed, WAITS),
    "dict to class with its keys": (ALL, Loose, Loose({"discount": 3}), Typed, Typed(NewLine(3))),
    "dict to class that says so": ((*TYPED, "signal"), Loose, Loose({"rebate": 3}), (kind := holder(Ignoring)),
                                   kind(Ignoring())),
    "under a time": (ALL, Dated, Dated({datetime(2027, 1, 3): Line(3)}), holder(dict[datetime, NewLine]), WAITS),
    "narrower part": (["subscriber"], (kind := holder(Row)), kind(Row(note="gift")), (kind := holder(MyRow)),
                      kind(MyRow())),
    "new twin": ((*TYPED, "result"), Reject | Approve | Card, Reject("ada"), Approve | Card, WAITS),
    "new twin in a field": (ALL, (kind := holder(Reject | Approve)), kind(Reject("ada")), holder(Approve), WAITS),
    "old twin": (ALL, Approve | Reject | None, Approve("ada"), Approve | Card, Approve("ada")),
    "same names, other types": (ALL, Text | Number | Card, Number(3), Number | Card, Number(3)),
    "same names, other tags": (ALL, Yes | No, No(), No, No()),
    "narrower argument": (NARROWING, Page[Row], PAGE, Page[MyRow], Page[MyRow](items=[MyRow(id=1)], total=9)),
    "narrower argument of a dataclass": (NARROWING, Chunk[Row], Chunk(PAGE.items), Chunk[MyRow], Chunk([MyRow(id=1)])),
    "renamed in an argument": (ALL, Page[Row], PAGE, Page[model("Row", id=0, remark="")], WAITS),
    "renamed in an argument of a dataclass": (ALL, Chunk[Line], Chunk([Line(3)]), Chunk[NewLine], WAITS),
    "renamed in a generic": (ALL, Page[Row], PAGE, renamed_page()[MyRow], WAITS),
    "renamed with its argument": (["input", "signal"], Page[Row], PAGE, Page[model("Item", id=0, remark="")], WAITS),
    "strict, at its default": (ALL, Wider, Wider(cents=5), Strict, Strict(cents=5)),
    "strict, set": (ALL, Wider, Wider(cents=5, note="gift"), Strict, WAITS),
}
# fmt: on


@pytest.mark.parametrize(("name", "way"), [(name, way) for name, row in CHANGES.items() for way in row[0]])
async def test_a_value_waits_only_if_it_would_be_misread(name, way):
    await check(way, *CHANGES[name][1:])


@makers
@pytest.mark.parametrize("how", ["signal", "answer"])
@pytest.mark.parametrize("fields", [{"by": ""}, {}], ids=["equal fields", "no fields"])
async def test_a_signal_is_read_as_the_twin_that_it_names(how, fields, make):
    approve, reject = make("Approve", **fields), make("Reject", **fields)
    for value in (approve(), reject()):
        assert await read(how, approve | reject | None, value) == repr(value)


async def test_a_signal_with_a_twin_among_its_items_is_set_aside():
    shop = Shop(list[Approve | Reject])
    async with Engine([shop.service]) as engine:
        run = await send(engine, shop, "signal", [Approve(), Reject()])
        assert len(await shop.listed()) == 1
        await shop.send([Approve()])
        assert await run.result(timeout=None) == repr([Approve()])


@pytest.mark.parametrize("way", ["subscriber", "event"])
@pytest.mark.parametrize("fields", [{"discount": 0}, {}], ids=["renamed", "narrower"])
async def test_an_event_waits_if_its_reader_has_renamed_a_field_together_with_its_class(way, fields):
    seen, old, new = [], record("Order", cents=0, rebate=0), record("Purchase", cents=0, **fields)

    def release(kind):
        shop, placed = Service("shop"), Event("placed", kind)

        @shop.handler(on=placed if way == "subscriber" else Event("other", kind))
        async def notify(ctx: Context, order: kind) -> None:
            seen.append(order)

        @shop.handler
        async def wait(ctx: Context) -> None:
            if way == "event":
                seen.append(await ctx.wait_for(placed["k"]))

        return [shop]

    async with Engine(release(old), replay="never") as engine:
        await engine.deploy(release(new), take_over=True)
        await engine.send_by_name("shop", "wait")
        await engine.publish(Event("placed", old)["k"], old(5, 3))
        await engine.advance(5)
        assert seen == ([] if fields else [new(5)])
        await engine.deploy(release(old), take_over=True)
        await engine.advance("1h")
    assert seen == [old(5, 3) if fields else new(5)]
