"""A release that adds a field or a parameter with a default replays what the release before it has recorded."""

from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec
import pydantic
import pytest

from holdfast import Context, ObjectContext, Service, VirtualObject
from holdfast._values.fields import adds_only_defaults
from holdfast.serde import ANY
from holdfast.testing import Engine, HandlerFailed


@dataclass
class Old:
    name: str


@dataclass
class New:
    name: str
    discount: int = 0
    tags: list[str] = field(default_factory=list)


class Model(pydantic.BaseModel):
    name: str
    discount: int = pydantic.Field(0, alias="off")


class Struct(msgspec.Struct, rename={"discount": "off"}):
    name: str
    discount: int = 0


class Pair(NamedTuple):
    name: str
    discount: int = 0


async def short_note(ctx: Context, text: str) -> None: ...


async def long_note(ctx: Context, text: str, language: str = "en") -> None: ...


def release(order, note_function, *note_args):
    shop, cart, kind = Service("shop"), VirtualObject("cart"), type(order)
    note = shop.handler(name="note")(note_function)

    @shop.handler
    async def pay(ctx: Context, order: kind) -> None: ...

    @cart.handler
    async def keep(ctx: ObjectContext) -> str:
        await ctx.call(pay, order)
        ctx.send(pay, order)
        await ctx.call(note, *note_args)
        ctx.set("orders", {"open": [order]})
        ctx.set("last", order, ttl="1d")
        ctx.state_list("history", kind).append(order)
        ctx.resolve_awakeable(ctx.awakeable(kind).id, order)
        await ctx.sleep(60)
        return kind.__name__

    return [shop, cart], keep


async def run_across(*new):
    services, keep = release(Old("tea"), short_note, "hi")
    async with Engine(services) as engine:
        sent = await engine.send(keep["a"])
        await engine.advance(25)
        await engine.deploy(release(*new)[0], take_over=True)
        return await sent.result()


@pytest.mark.parametrize("note_args", [("hi",), ("hi", "en")])
async def test_new_fields_and_parameters_replay_while_they_have_their_defaults(note_args):
    assert await run_across(New("tea"), long_note, *note_args) == "New"


@pytest.mark.parametrize(
    ("order", "note_args"),
    [(New("tea", 20), ("hi",)), (New("rice"), ("hi",)), (New("tea"), ("hi", "de")), (New("tea"), ("ho",))],
)
async def test_another_value_is_a_mismatch(order, note_args):
    with pytest.raises(HandlerFailed, match="does not match the journal"):
        await run_across(order, long_note, *note_args)


@pytest.mark.parametrize(
    ("recorded", "value", "fits"),
    [
        ({"name": "a"}, Model(name="a"), True),
        ({"name": "a"}, Model(name="a", off=1), False),
        ({"name": "a"}, Struct("a"), True),
        ({"name": "a"}, Struct("a", 1), False),
        (["a"], Pair("a"), True),
        (["a"], Pair("a", 1), False),
        ({1: {"name": "a"}}, {1: New("a")}, True),
        ({"name": "a"}, New("a", tags=["x"]), False),
        ({"name": "a"}, {"name": "a", "discount": 0}, False),
        ({"name": "a", "discount": 20}, Old("a"), False),
        ([{"name": "a"}], [New("a"), New("a")], False),
        ({}, Old("a"), False),
    ],
)
def test_what_counts_as_an_added_default(recorded, value, fits):
    assert adds_only_defaults(ANY.serialize(recorded), ANY.serialize(value), value) is fits
