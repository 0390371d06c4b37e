"""State and recorded results wait if a field's new type would convert them with a loss, and only then."""

from typing import Annotated

import pytest
from pydantic import AfterValidator

from holdfast import Context, Service
from holdfast.testing import Engine
from tests.sdk.testing.versions import test_changed_state as stored
from tests.sdk.testing.versions.test_changed_state import read_by, release
from tests.sdk.testing.versions.test_retyped_fields import CHANGES, WAITS, model, record

ONLY_DECLARED = ("key",)
"""No schema shows these changes; tests/cluster/workers/test_other_classes.py has workers that declare them."""
NAMES = [name for name in CHANGES if name not in ONLY_DECLARED]


async def outcome_of(name: str, place: str, *, is_rollback: bool = False) -> None:
    old, sent, new, read = CHANGES[name]
    outcome = await read_by(release(new), release(old, old(item=sent)), place, is_rollback=is_rollback)
    assert (outcome == stored.WAITS) == (read is WAITS)
    assert outcome != "fallback"


@pytest.mark.parametrize("name", NAMES)
async def test_state_waits_only_if_its_conversion_loses_something(name):
    await outcome_of(name, "state")


@pytest.mark.parametrize("is_rollback", [True, False])
@pytest.mark.parametrize("place", ["state", "list", "step", "call"])
@pytest.mark.parametrize("name", ["leading zero", "text to bool", "plain number", "parser"])
async def test_every_stored_value_is_judged_alike(name, place, is_rollback):
    await outcome_of(name, place, is_rollback=is_rollback)


async def test_a_class_that_was_renamed_too_is_judged():
    old, new = list[kind := model(str)], list[model(int, name="Purchase")]
    assert await read_by(release(new), release(old, [kind(item="01")]), "state", is_rollback=False) == stored.WAITS


async def test_a_retyped_field_is_remembered_through_later_releases():
    old = model(str)
    async with Engine(release(old, old(item="01234")), replay="never") as engine:
        await engine.call_by_name("box", "write", "state", key="a")
        for kind in (model(int), model(int, note=(str, ""))):
            await engine.deploy(release(kind), take_over=True)
        sent = await engine.send_by_name("box", "read", "state", key="a")
        await engine.advance(5)
        assert "the field `item`" in (await engine.status(sent.id)).last_failure


@pytest.mark.parametrize(
    ("kind", "typed", "shown"),
    [
        (model(int), "03", "item=3"),
        (model(bool), "yes", "item=True"),
        (record(set[str]), ["a", "a"], "item={'a'}"),
        (model(Annotated[str, AfterValidator(str.lower)]), "ADA", "item='ada'"),
    ],
)
async def test_what_a_person_has_typed_is_converted_while_only_another_field_is_retyped(kind, typed, shown):
    old, new = (model(kind, name="Form", count=(each, ...)) for each in (str, int))
    form = {"item": {"item": typed}, "count": "1"}
    assert shown in await read_by(release(new), release(old, form), "state", is_rollback=False)


async def test_no_fallback_takes_the_place_of_a_result_that_the_new_type_refuses():
    def app(kind):
        service = Service("scale")

        @service.handler
        async def weigh(ctx: Context, unused: list[kind]) -> str:
            try:
                weight = await ctx.step(name="read", type=kind)(lambda: kind(item=2.5))
            except Exception:  # noqa: BLE001 - no fallback may swallow the wait
                weight = "fallback"
            await ctx.sleep(60)
            return str(weight)

        return [service]

    async with Engine(app(model(float)), replay="never") as engine:
        sent = await engine.send_by_name("scale", "weigh", [])
        await engine.advance(5)
        await engine.deploy(app(model(int)), take_over=True)
        await engine.advance(120)
        assert "fractional part" in (await engine.status(sent.id)).last_failure
        await engine.deploy(app(model(float)), take_over=True)
        assert await sent.result() == "item=2.5"
