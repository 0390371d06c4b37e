"""A value from another release waits if the reader's type would convert it with a loss, and only then."""

from dataclasses import make_dataclass
from datetime import date, datetime
from decimal import Decimal
from typing import Annotated
from zoneinfo import ZoneInfo

import pytest
from pydantic import AfterValidator, BeforeValidator, PlainSerializer, create_model, field_validator, model_validator

from holdfast import Context, Service
from holdfast.testing import Engine
from tests.sdk.testing.versions.test_ways_of_sending import Release, subscriber

WAITS = object()
LONG = Decimal("12345678901234567.89")
PADDED = Annotated[int, PlainSerializer(lambda number: f"{number:05}")]


def model(hint, validator=None, name="Order", **others):
    return create_model(name, __validators__={"check": validator} if validator else None, item=hint, **others)


def record(hint, *others, **namespace):
    return make_dataclass("Order", [("item", hint), *others], namespace=namespace)


def to_number(order):
    order.item = int(order.item)
    return order


def before(function):
    return field_validator("item", mode="before")(lambda cls, item: function(item))


# fmt: off
CHANGES = {
    "leading zero": (model(str), "01234", model(int), WAITS),
    "optional": (model(str), "+4930", model(int | None), WAITS),
    "in a list": (model(list[str]), ["1", "02"], model(list[int]), WAITS),
    "in a set": (model(set[str]), {"02"}, model(set[int]), WAITS),
    "key": (model(dict[str, int]), {"02": 1}, model(dict[int, int]), WAITS),
    "nested": (model(model(str, name="Line")), {"item": "02"}, model(model(int, name="Line")), WAITS),
    "checked later": (model(str), "01234", model(Annotated[int, AfterValidator(abs)]), WAITS),
    "text to Decimal": (record(str), "01234", record(Decimal), WAITS),
    "long Decimal": (model(Decimal), LONG, model(float), WAITS),
    "long integer": (model(int), 2**53 + 1, model(float), WAITS),
    "zoned midnight": (model(datetime), datetime(2027, 1, 3, tzinfo=ZoneInfo("Europe/Berlin")), model(date), WAITS),
    "repeated items": (record(list[str]), ["a", "a"], record(set[str]), WAITS),
    "text to bool": (model(str), "NO", model(bool), WAITS),
    "spelled bool": (model(str), "false", model(bool), False),
    "plain number": (model(str), "12", model(int), 12),
    "short Decimal": (model(Decimal), Decimal("1.10"), model(float), 1.1),
    "exact integer": (model(int), 2**60, model(float), 2.0**60),
    "naive midnight": (model(datetime), datetime(2027, 1, 3), model(date), date(2027, 1, 3)),
    "distinct items": (record(list[str]), ["b", "a"], record(set[str]), {"a", "b"}),
    "parser": (model(str), "01234", model(int, before(int)), 1234),
    "annotated parser": (model(str), "01234", model(Annotated[int, BeforeValidator(int)]), 1234),
    "migration": (model(str), "01", model(int, model_validator(mode="before")(lambda cls, _: {"item": 2})), 2),
    "converted later": (record(str), "01234", record(str, __post_init__=to_number), 1234),
    "converted in a union": (record(str), "01234", record(str | int, __post_init__=to_number), 1234),
    "rounded": (model(Decimal), Decimal("1.26"), model(Annotated[float, AfterValidator(lambda x: round(x, 1))]), 1.3),
    "lowered": (model(list[str]), ["A", "a"], model(set[Annotated[str, AfterValidator(str.lower)]]), {"a"}),
    "same padded type": (model(PADDED), 1234, model(PADDED, note=(str, "")), 1234),
    "same float": (record(float), 2**53 + 1, record(float, ("note", str, "")), 2.0**53),
    "same set": (record(set[str]), ["a", "a"], record(set[str], ("note", str, "")), {"a"}),
}
# fmt: on


def shop_of(kind, seen):
    shop = Service("shop")

    @shop.handler
    async def place(ctx: Context, order: kind) -> None:
        seen.append(order.item)

    @shop.handler
    async def wait(ctx: Context) -> None:
        await ctx.sleep(60)
        seen.append((await ctx.signal("order", kind)).item)

    return shop, place, wait


@pytest.mark.parametrize(("old", "sent", "new", "read"), CHANGES.values(), ids=CHANGES)
async def test_an_input_and_a_signal_wait_only_if_their_conversion_loses_something(old, sent, new, read):
    seen, order = [], old(item=sent)
    (writer, place, _), (reader, _, wait) = shop_of(old, seen), shop_of(new, seen)
    async with Engine([reader], replay="never") as engine:
        runs = [await engine.send(place, order), await engine.send(wait)]
        await engine.signal(runs[1].id, "order", order)
        await engine.advance(61)
        if read is WAITS:
            assert not seen
            for run in runs:
                assert "the field `item`" in (await engine.status(run.id)).last_failure
            await engine.deploy([writer], take_over=True)
            await engine.advance(61)
    assert seen == [order.item if read is WAITS else read] * 2


async def test_a_sender_without_a_declaration_is_converted_as_the_reader_says():
    seen = []
    async with Engine([shop_of(model(str), seen)[0]], replay="never") as engine:
        await engine.options(delay=60).send_by_name("shop", "place", {"item": "01234"})
        await engine.deploy([shop_of(model(int), seen)[0]], take_over=True)
        await engine.advance(61)
    assert seen == [1234]


@pytest.mark.parametrize(("name", "read"), [("Order", []), ("Address", [1234])])
async def test_a_subscriber_converts_with_a_loss_only_into_a_class_of_its_own(name, read):
    seen, order = [], model(str)(item="01234")
    async with Engine(Release(model(int, name=name), seen).services, replay="never") as engine:
        await subscriber(engine, Release(type(order), seen), order)
        await engine.advance(5)
    assert [each.item for each in seen] == read


async def test_a_model_converts_the_dict_of_a_form():
    seen = []
    async with Engine([shop_of(model(int), seen)[0]], replay="never") as engine:
        await engine.send(shop_of(dict[str, str], seen)[1], {"item": "03"})
        await engine.advance(5)
    assert seen == [3]
