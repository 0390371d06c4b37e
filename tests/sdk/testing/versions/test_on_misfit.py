"""Which inputs wait for code that fits, which get 400, and what ``on_misfit`` changes."""

import asyncio
import sys
from collections.abc import Iterable
from dataclasses import dataclass, field, make_dataclass
from typing import Any

import msgspec
import pydantic
import pytest

from holdfast import Context, DefinitionError, Event, RetryPolicy, Service, TerminalError, VirtualObject, Workflow
from holdfast._values.fields import dropped_members
from holdfast.testing import Engine, HandlerFailed
from tests.sdk.testing.step_tools import row_of

WAITS, FAILS = "waits", "fails"


@dataclass
class Rebated:
    cents: int
    rebate: int = 0


@dataclass
class Discounted:
    cents: int
    discount: int = 0


@dataclass
class Plain:
    cents: int


def release(kind, on_misfit="wait", *, is_task=False, **options):
    """Return a service, and its function ``bill``, which returns the ``repr`` of its argument."""
    service = Service("shop", on_misfit=on_misfit)

    def task(order: kind) -> str:
        return repr(order)

    async def handler(ctx: Context, order: kind) -> str:
        return repr(order)

    return service, (service.task if is_task else service.handler)(name="bill", **options)(task if is_task else handler)


async def outcome(engine, handle):
    await engine.advance(5)
    row = row_of(engine, handle.id)
    if row.status.name != "COMPLETED":
        assert row.last_failure.failure.code == 572
        return WAITS
    try:
        return await handle.result()
    except TerminalError as error:
        assert error.code == 400  # noqa: PT017
        return FAILS


async def sent(sender, worker, *arguments):
    async with Engine([worker[0]]) as engine:
        return await outcome(engine, await engine.send(sender[1], *arguments))


@pytest.mark.parametrize("is_task", [False, True])
@pytest.mark.parametrize("worker", ["wait", "fail"])
@pytest.mark.parametrize("sender", ["wait", "fail"])
@pytest.mark.parametrize(("old", "new", "value"), [(str, int, "ada"), (Rebated, Discounted, Rebated(1_000, 300))])
async def test_the_workers_option_fails_only_a_handlers_input(old, new, value, sender, worker, is_task):
    releases = release(old, sender, is_task=is_task), release(new, worker, is_task=is_task)
    assert await sent(*releases, value) == (FAILS if worker == "fail" and not is_task else WAITS)


async def test_an_input_that_was_accepted_before_the_release_waits_despite_the_option():
    old, bill = release(str, "fail")
    async with Engine([old]) as engine:
        handle = await engine.options(delay=1).send(bill, "ada")
        await engine.deploy([release(int, "fail")[0]])
        assert await outcome(engine, handle) == WAITS


async def test_an_undeclared_input_is_taken_to_be_for_the_version_that_accepted_it():
    body = {"cents": 1_000, "rebate": 300, "livemode": True}
    async with Engine([release(Rebated)[0]]) as engine:
        assert await engine.call_by_name("shop", "bill", body) == repr(Rebated(1_000, 300))
        earlier = await engine.options(delay=1).send_by_name("shop", "bill", body)
        await engine.deploy([release(Discounted)[0]])
        assert await outcome(engine, earlier) == WAITS
        assert await outcome(engine, await engine.send_by_name("shop", "bill", body)) == repr(Discounted(1_000))
        assert await outcome(engine, await engine.send_by_name("shop", "bill", "tea")) == FAILS


async def test_a_field_stays_retired_when_a_later_release_adds_another():
    async with Engine([release(Rebated)[0]]) as engine:
        for kind in (Plain, Discounted):
            await engine.deploy([release(kind)[0]])
            assert await outcome(engine, await engine.send(release(Rebated)[1], Rebated(7, 1))) == repr(kind(7))


async def refused_by_a_validator(sender, worker):
    """Return the outcome between two releases with the same parameters. The arguments are those of `release`."""

    class Small(msgspec.Struct):
        cents: int

        def __post_init__(self):
            if is_strict and self.cents > 500:
                raise ValueError("too much")

    is_strict = False
    async with Engine([release(Small, **worker)[0]]) as engine:
        handle = await engine.options(delay=1).send(release(Small, **sender)[1], Small(700))
        is_strict = True
        return await outcome(engine, handle)


@pytest.mark.parametrize("is_task", [False, True])
@pytest.mark.parametrize("worker", ["wait", "fail"])
async def test_an_input_that_is_invalid_for_its_own_types_gets_400(worker, is_task):
    assert await refused_by_a_validator({"is_task": is_task}, {"on_misfit": worker, "is_task": is_task}) == FAILS


async def test_a_reading_that_was_given_up_does_not_count_as_ignoring_a_field():
    """The body is first tried as the value of ``total``, which would drop ``rebate``, and then read by names."""
    shop = Service("shop", on_misfit="wait")

    @shop.handler
    async def bill(ctx: Context, total: Plain | None = None, cents: int = 0, rebate: int = 0) -> str:
        return repr((total, cents, rebate))

    assert await sent(release(Rebated), (shop,), Rebated(1_000, 300)) == repr((None, 1_000, 300))


@pytest.mark.parametrize(("old", "new", "value"), [(str, int, "ada"), (Rebated, Plain, Rebated(1_000, 300))])
async def test_a_clients_call_gets_its_400_at_once(old, new, value):
    async with Engine([release(new)[0]]) as engine:
        with pytest.raises(TerminalError, match="not valid"):
            await engine.call(release(old)[1], value)


async def test_a_deadline_ends_the_wait():
    async with Engine([release(int, deadline=60)[0]]) as engine:
        handle = await engine.send(release(str)[1], "ada")
        await engine.advance(61)
        assert row_of(engine, handle.id).status.name == "COMPLETED"
        with pytest.raises(TerminalError, match="deadline"):
            await handle.result()


async def test_an_invocation_that_has_begun_goes_on_without_a_removed_field():
    def version(kind):
        shop = Service("shop", on_misfit="wait")

        @shop.handler
        async def bill(ctx: Context, order: kind) -> int:
            await asyncio.sleep(60)
            return order.cents

        return shop, bill

    old, bill = version(Rebated)
    async with Engine([old]) as engine:
        handle = await engine.send(bill, Rebated(1_000, 300))
        await engine.settle()
        await engine.deploy([version(Plain)[0]], take_over=True)
        assert await handle.result() == 1_000


@pytest.mark.parametrize("on_misfit", ["wait", "fail"])
async def test_looking_for_ignored_fields_does_not_use_up_an_iterable(on_misfit):
    class Lazy(pydantic.BaseModel):
        cents: Iterable[int]

    jobs = Service("shop", on_misfit=on_misfit)

    @jobs.task
    def bill(order: Lazy) -> str:
        return repr(list(order.cents))

    listed = make_dataclass("Listed", [("cents", list[int], field(default_factory=list))])
    async with Engine([jobs], replay="never") as engine:
        assert (
            await outcome(engine, await engine.send(release(listed, on_misfit, is_task=True)[1], listed([7]))) == "[7]"
        )


@pytest.mark.parametrize("on_misfit", ["wait", "fail"])
async def test_looking_for_ignored_fields_runs_none_of_the_users_code(on_misfit):
    calls = []

    class Counted(pydantic.BaseModel):
        cents: int
        number: int = pydantic.Field(default_factory=lambda: calls.append("factory") or 1)

        @pydantic.computed_field
        def euros(self) -> int:
            return calls.append("computed") or 0

    jobs = Service("shop", on_misfit=on_misfit)

    @jobs.task
    def bill(order: Counted) -> str:
        return repr(calls)

    async with Engine([jobs], replay="never") as engine:
        handle = await engine.send(release(Plain, on_misfit, is_task=True)[1], Plain(7))
        assert await outcome(engine, handle) == "['factory']"


class Tagged(msgspec.Struct, tag="order"):
    cents: int


class TaggedWithDiscount(msgspec.Struct, tag="order"):
    cents: int
    discount: int = 0


class Open(pydantic.BaseModel, extra="allow"):
    cents: int


@pytest.mark.parametrize(("new", "value"), [(TaggedWithDiscount, Tagged(7)), (Open, Rebated(7, 1))])
async def test_a_tag_or_an_extra_field_is_not_lost(new, value):
    assert "cents=7" in await sent(release(type(value)), release(new), value)


async def test_a_class_with_too_many_fields_to_list_still_loses_none():
    fields = [(f"field_number_{number}", int, field(default=0)) for number in range(400)]
    wide, narrow = make_dataclass("Wide", fields), make_dataclass("Wide", fields[:-1])
    assert len(release(wide)[1].definition.declaration) < 100
    assert await sent(release(wide), release(narrow), wide(field_number_399=1)) == WAITS
    assert await sent(release(narrow), release(wide), narrow()) == repr(wide())


@pytest.mark.parametrize("kind", [Service, VirtualObject, Workflow])
@pytest.mark.parametrize("value", ["Wait", True, None])
def test_another_value_is_refused(kind, value):
    with pytest.raises(DefinitionError, match='"fail" or "wait"'):
        kind("shop", on_misfit=value)


def test_members_are_found_at_any_depth():
    value = Plain(7)
    data = {"cents": 7, "rebate": 1}
    for _ in range(2 * sys.getrecursionlimit()):
        data, value = [data], [value]
    assert [name for _, name, _ in dropped_members(data, value)] == ["rebate"]


@dataclass
class Priced:
    cents: int = 0


@pytest.mark.parametrize("untyped", [dict, Any, dict[str, int]])
@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ({"amount": 500}, WAITS),
        ({"cents": 500}, repr(Priced(500))),
        ({}, repr(Priced(0))),
        ({"cents": 500, "livemode": 1}, repr(Priced(500))),
    ],
)
async def test_a_dict_waits_if_its_new_class_would_ignore_a_key_and_take_a_default(untyped, value, expected):
    assert await sent(release(untyped), release(Priced), value) == expected


@pytest.mark.parametrize(("config", "expected"), [({"extra": "ignore"}, "Hook(cents=0)"), ({}, WAITS)])
async def test_a_model_that_says_so_may_ignore_the_keys_of_a_dict(config, expected):
    hook = pydantic.create_model("Hook", __config__=config, cents=(int, 0))
    assert await sent(release(dict), release(hook), {"livemode": True}) == expected


async def test_a_dict_may_have_a_key_whose_field_a_release_has_removed():
    async with Engine([release(Rebated)[0]]) as engine:
        await engine.deploy([release(Priced)[0]])
        assert await outcome(engine, await engine.send(release(dict)[1], {"rebate": 1})) == repr(Priced())


async def test_a_subscriber_may_read_a_part_of_a_dict():
    topic, service, seen = Event("priced", dict), Service("shop"), []

    @service.handler(on=Event("priced", Priced))
    async def bill(ctx: Context, order: Priced) -> None:
        seen.append(order)

    async with Engine([service]) as engine:
        await engine.publish(topic["k"], {"amount": 500})
        await engine.advance(5)
    assert seen == [Priced()]


async def test_a_webhooks_extra_members_are_ignored_when_its_dict_becomes_a_class():
    async with Engine([release(dict)[0]]) as engine:
        handle = await engine.options(delay=1).send_by_name("shop", "bill", {"cents": 7, "livemode": True})
        await engine.deploy([release(Rebated)[0]])
        assert await outcome(engine, handle) == repr(Rebated(7))


async def test_a_surplus_key_that_the_senders_own_class_ignores_does_not_wait_for_a_new_field():
    assert await sent(release(Plain), release(Rebated), {"cents": 7, "livemode": True}) == repr(Rebated(7))


class InCurrency(pydantic.BaseModel):
    cents: int
    currency: str = "EUR"

    @pydantic.model_validator(mode="before")
    @classmethod
    def normalise(cls, data):
        return {"cents": data.get("cents"), "currency": data["currency"].upper()}


@pytest.mark.parametrize(("old", "value"), [(Plain, Plain(500)), (int, 500)], ids=["KeyError", "AttributeError"])
async def test_an_input_waits_if_a_new_validator_breaks_on_it(old, value):
    worker = release(InCurrency, retry=RetryPolicy(max_attempts=1), is_task=True)
    assert await sent(release(old, is_task=True), worker, value) == WAITS


async def test_a_validator_that_breaks_is_no_reason_for_a_400():
    async with Engine([release(InCurrency)[0]]) as engine:
        with pytest.raises(HandlerFailed, match="KeyError"):
            await engine.call(release(Plain)[1], Plain(500))


async def test_a_validator_that_breaks_on_one_argument_still_reads_all_as_its_fields():
    old, new = Service("shop"), Service("shop")

    @old.task(name="bill")
    def before(cents: int, currency: str) -> str: ...

    @new.task
    def bill(cents: InCurrency) -> str:
        return cents.currency

    assert await sent((old, before), (new,), 500, "jpy") == "JPY"
