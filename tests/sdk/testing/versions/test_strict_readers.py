"""A class that forbids unknown members waits for a new field only if that is set."""

from decimal import Decimal
from typing import Any

import msgspec
import pytest
from pydantic import ConfigDict, create_model

from holdfast import Context, Service
from holdfast.testing import Engine
from tests.sdk.testing.versions.test_changed_state import PLACES, release
from tests.sdk.testing.versions.test_retyped_fields import shop_of


def model(name: str = "Order", **fields: Any) -> Any:
    return create_model(name, __config__=ConfigDict(extra="forbid"), **fields)


def struct(**fields: Any) -> Any:
    return msgspec.defstruct("Order", [(name, *each) for name, each in fields.items()], forbid_unknown_fields=True)


makers = pytest.mark.parametrize("make", [model, struct])
ITEM, NOTE = (int, 0), (str, "none")


async def read_when_sent(old: Any, order: Any) -> list[Any]:
    """Return the items that an input and a signal have delivered."""
    seen: list[Any] = []
    place, (reader, _, wait) = shop_of(type(order), seen)[1], shop_of(old, seen)
    async with Engine([reader], replay="never") as engine:
        runs = [await engine.send(place, order), await engine.send(wait)]
        await engine.signal(runs[1].id, "order", order)
        await engine.advance(61)
        for each in runs if not seen else ():
            assert "ForeignValue" in (await engine.status(each.id)).last_failure
    return seen


@makers
async def test_an_input_and_a_signal_wait_only_if_the_new_field_is_set(make):
    old, new = make(item=ITEM), make(item=ITEM, note=NOTE)
    assert await read_when_sent(old, new(item=5)) == [5, 5]
    assert await read_when_sent(old, new(item=5, note="gift")) == []


async def test_a_member_of_a_union_that_has_the_field_gets_it():
    narrow, wide, service = model(item=ITEM), model("Gift", item=ITEM, note=(str, ...)), Service("shop")

    @service.handler
    async def wait(ctx: Context) -> str:
        return repr(await ctx.signal("order", narrow | wide))

    async with Engine([service]) as engine:
        run = await engine.send(wait)
        await engine.signal(run.id, "order", model(item=ITEM, note=NOTE)(item=5, note="none"))
        assert await run.result() == "Gift(item=5, note='none')"


async def test_a_member_of_the_same_name_stays_in_another_class_and_in_a_dict():
    line = model("Line", note=(str, "other"), extras=(dict[str, str], ...), price=(Decimal, ...))
    old, new = model(item=(line, ...)), model(item=(line, ...), note=NOTE)
    item = line(note="none", extras={"note": "none"}, price=Decimal("1.10"))
    assert await read_when_sent(old, new(item=item)) == [item, item]


@makers
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("note", ["none", "gift"])
async def test_a_stored_value_waits_after_a_rollback_only_if_the_new_field_is_set(make, place, note):
    old, new = make(item=ITEM), make(item=ITEM, note=NOTE)
    async with Engine(release(old), replay="never") as engine:
        await engine.deploy(release(new, new(item=5, note=note)), take_over=True)
        sent = await engine.send_by_name("box", "write", place, key="a")
        await engine.advance(5)
        await engine.deploy(release(old), take_over=True)
        if place in ("state", "list"):
            sent = await engine.send_by_name("box", "read", place, key="a")
        else:
            await engine.signal(sent.id, "go", "now")
        await engine.advance(5)
        if note == "none":
            assert await sent.result() == repr(old(item=5))
        else:
            assert (await engine.status(sent.id)).completed_at is None
