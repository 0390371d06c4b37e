"""A pydantic model in an argument or a step's result still knows which of its fields were set."""

from dataclasses import dataclass
from typing import Annotated

import pydantic
import pytest

from holdfast import Context, Service
from holdfast._values.unset_fields import serialize_noting_unset, serialize_with_unset
from holdfast.serde import serde_for, serde_of_report
from holdfast.testing import Engine
from tests.sdk.values.places import PLACES, arrivals


class Address(pydantic.BaseModel):
    street: str = ""
    postal_code: str = pydantic.Field("", serialization_alias="zip")


class Patch(pydantic.BaseModel, extra="forbid"):
    email: str | None = None
    name: str | None = None
    is_active: bool = True
    address: Address | None = None


@dataclass
class Request:
    patches: dict[int, Patch]


class Batch(pydantic.BaseModel):
    patches: list[Annotated[Patch, pydantic.PlainSerializer(lambda patch: patch.model_dump(by_alias=True))]]


PATCH = Patch(name=None, address=Address(postal_code="1010"))
WHOLE = ("result", "result of a call", "result of an update", "state", "list", "progress")
GIVEN = {"name": None, "address": {"postal_code": "1010"}}


@pytest.mark.parametrize(
    ("declared", "value", "find"),
    [
        (Patch, PATCH, lambda read: read),
        (Patch | Address, PATCH, lambda read: read),
        (list[Patch], [Patch(), PATCH], lambda read: read[1]),
        (Request, Request({7: PATCH}), lambda read: read.patches[7]),
        (Batch, Batch(patches=[PATCH]), lambda read: read.patches[0]),
    ],
)
async def test_unset_fields_stay_unset_in_what_is_sent_to_a_handler(declared, value, find):
    seen = await arrivals(declared, value)
    dumps = {place: find(read).model_dump(exclude_unset=True) for place, read in seen.items()}
    whole = dict.fromkeys(WHOLE, PATCH.model_dump())
    assert (len(dumps), dumps) == (PLACES, dict.fromkeys(seen, GIVEN) | whole)


class Preferences(pydantic.BaseModel):
    tags: list[str] = []
    options: dict[str, int] = pydantic.Field(default_factory=dict)
    home: Address = Address()
    office: Address = pydantic.Field(default_factory=Address)
    token: str = pydantic.Field(default_factory=lambda: "generated")


@pytest.mark.parametrize(
    ("change", "changed"),
    [
        (lambda value: None, {}),
        (lambda value: value.tags.append("vip"), {"tags": ["vip"]}),
        (lambda value: value.options.update(size=1), {"options": {"size": 1}}),
        (lambda value: setattr(value.home, "street", "Ring"), {"home": {"street": "Ring"}}),
        (lambda value: setattr(value.office, "street", "Ring"), {"office": {"street": "Ring"}}),
    ],
)
async def test_a_field_that_was_generated_or_changed_in_place_counts_as_set(change, changed):
    change(value := Preferences())
    seen = await arrivals(Preferences, value)
    for place in ("signal", "awakeable", "promise", "event"):
        assert seen[place].model_dump(exclude_unset=True) == {"token": "generated", **changed}
    for place in WHOLE:
        assert seen[place].model_dump(exclude_unset=True) == value.model_dump()


def test_an_item_of_a_stream_gets_no_remark():
    assert serde_of_report(PATCH).serialize(PATCH) == serde_for(Patch).serialize(PATCH)


async def test_unset_fields_stay_unset_in_a_call_by_name_and_other_readers_get_plain_json():
    users = Service("users")

    @users.handler
    async def change(ctx: Context, first: Patch, second: Patch, whole: dict) -> list[dict]:
        return [first.model_dump(exclude_unset=True), second.model_dump(exclude_unset=True), whole]

    async with Engine([users]) as engine:
        body = {"first": PATCH, "second": Patch(is_active=False), "whole": Address()}
        got = await engine.call_by_name("users", "change", body)
    assert got == [GIVEN, {"is_active": False}, {"street": "", "zip": ""}]


def test_a_model_that_writes_nan_gets_no_remark():
    class Mean(pydantic.BaseModel, ser_json_inf_nan="constants"):
        value: float
        count: int = 0

    assert serialize_noting_unset(serde_for(Mean), Mean(value=float("nan"))) == b'{"value":NaN,"count":0}'


def test_the_remark_does_not_grow_with_uniform_members():
    serde = serde_for(dict[str, Patch])
    values = [dict.fromkeys(map(str, range(count)), PATCH) for count in (2, 200)]
    assert len({len(serialize_noting_unset(serde, each)) - len(serde.serialize(each)) for each in values}) == 1


class Customer(pydantic.BaseModel):
    addresses: list[Address]
    note: str = ""


@pytest.mark.parametrize("note", [{}, {"note": ""}, {"note": '"$defaulted":["note"]'}])
@pytest.mark.parametrize("address", [{}, {"street": ""}, {"street": "", "postal_code": ""}])
def test_unset_fields_are_found_at_each_depth_whatever_the_other_has(note, address):
    given = {"addresses": [{"street": "Main", "postal_code": "1010"}, address], **note}
    serde = serde_for(Customer)
    read = serde.deserialize(serialize_with_unset(serde, Customer(**given)))
    assert read.model_dump(exclude_unset=True) == given


def test_a_model_that_only_its_own_method_can_write_is_written():
    class Opaque(pydantic.BaseModel):
        content: object

        def model_dump_json(self, **options):
            return '{"content":1}'

    assert serialize_with_unset(serde_for(Opaque), Opaque(content=object())) == b'{"content":1}'


async def test_a_partial_update_passes_through_calls_and_steps_and_a_caller_gets_plain_json():
    users, applied = Service("users"), []

    def review(patch: Patch) -> Patch:
        return patch

    @users.handler
    async def save(ctx: Context, user: int, patch: Patch) -> Patch:
        applied.append(patch.model_dump(exclude_unset=True))
        return patch

    @users.handler
    async def update(ctx: Context, patch: Patch) -> Patch:
        patch = await ctx.run(review, patch)
        await ctx.call(save, 7, patch)
        return patch

    async with Engine([users], replay="never") as engine:
        assert await engine.call(update, PATCH) == PATCH
        assert applied == [GIVEN]
        assert (await engine.call_by_name("users", "update", {})).keys() == Patch.model_fields.keys()


async def test_replay_ignores_which_fields_are_set():
    users, runs = Service("users"), []

    @users.handler
    async def save(ctx: Context, patch: Patch) -> None: ...

    @users.handler
    async def update(ctx: Context) -> None:
        runs.append(None)
        await ctx.call(save, Patch(is_active=True) if len(runs) > 1 else Patch())

    async with Engine([users]) as engine:
        await engine.call(update)
    assert len(runs) > 1
