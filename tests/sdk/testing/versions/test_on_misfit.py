"""Whose ``on_misfit`` counts, what it does not cover, and the warning without it."""

import asyncio
import logging
import sys
from collections.abc import Iterable
from dataclasses import dataclass, field, make_dataclass

import msgspec
import pydantic
import pytest

from holdfast import Context, DefinitionError, Service, TerminalError, VirtualObject, Workflow, WorkflowContext
from holdfast._handler.attempt import ignored_fields
from holdfast._values.fields import dropped_members
from holdfast.testing import Engine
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


@pytest.fixture(autouse=True)
def without_earlier_warnings(monkeypatch):
    monkeypatch.setattr(ignored_fields, "_warned", set())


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


async def sent(sender, worker, value):
    async with Engine([worker[0]]) as engine:
        return await outcome(engine, await engine.send(sender[1], value))


@pytest.mark.parametrize("worker", ["wait", "fail"])
@pytest.mark.parametrize(("sender", "expected"), [("wait", WAITS), ("fail", FAILS)])
async def test_the_senders_option_decides_about_parameters(sender, worker, expected):
    assert await sent(release(str, sender), release(int, worker), "ada") == expected


@pytest.mark.parametrize("is_task", [False, True])
@pytest.mark.parametrize("worker", ["wait", "fail"])
@pytest.mark.parametrize("sender", ["wait", "fail"])
async def test_fields_need_the_option_in_both_releases(sender, worker, is_task):
    releases = release(Rebated, sender, is_task=is_task), release(Discounted, worker, is_task=is_task)
    expected = WAITS if sender == worker == "wait" else repr(Discounted(1_000))
    assert await sent(*releases, Rebated(1_000, 300)) == expected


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
async def test_the_same_parameters_keep_their_400_while_a_release_adopts_the_option(worker, is_task):
    assert await refused_by_a_validator({"is_task": is_task}, {"on_misfit": worker, "is_task": is_task}) == FAILS


async def test_a_job_is_from_another_release_if_a_handler_has_taken_its_tasks_place():
    assert await refused_by_a_validator({"on_misfit": "fail", "is_task": True}, {"on_misfit": "fail"}) == WAITS


async def test_a_reading_that_was_given_up_does_not_count_as_ignoring_a_field():
    """The body is first tried as the value of ``total``, which would drop ``rebate``, and then read by names."""
    shop = Service("shop", on_misfit="wait")

    @shop.handler
    async def bill(ctx: Context, total: Plain | None = None, cents: int = 0, rebate: int = 0) -> str:
        return repr((total, cents, rebate))

    assert await sent(release(Rebated), (shop,), Rebated(1_000, 300)) == repr((None, 1_000, 300))


async def test_a_call_gets_its_400_at_once():
    async with Engine([release(int)[0]]) as engine:
        with pytest.raises(TerminalError, match="not valid"):
            await engine.call(release(str)[1], "ada")


def test_updates_and_batches_carry_no_declaration():
    orders, mails = Workflow("orders", on_misfit="wait"), Service("mails", on_misfit="wait")

    @orders.update
    def approve(ctx: WorkflowContext, seen: list, who: str) -> None: ...

    @mails.handler(batch=10, max_wait=1)
    async def post(ctx: Context, users: list[int]) -> None: ...

    assert (approve.definition.declaration, post.definition.declaration) == ("", "")


async def test_a_deadline_ends_the_wait():
    async with Engine([release(int, deadline=60)[0]]) as engine:
        handle = await engine.send(release(str)[1], "ada")
        await engine.advance(61)
        assert row_of(engine, handle.id).status.name == "COMPLETED"
        with pytest.raises(TerminalError, match="deadline"):
            await handle.result()


async def test_the_call_of_a_failure_handler_has_no_declaration():
    shop, lost = Service("shop", on_misfit="wait"), []

    @shop.handler
    async def give_up(ctx: Context, order: Rebated) -> None:
        lost.append(ctx._core.invocation.input.declaration)

    @shop.handler(on_failure=give_up)
    async def bill(ctx: Context, order: Rebated) -> None:
        raise TerminalError("declined")

    async with Engine([shop]) as engine:
        await engine.send(bill, Rebated(1_000, 300))
        await engine.advance(5)
    assert lost == [""]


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


class Omitting(msgspec.Struct, omit_defaults=True):
    cents: int
    discount: int = 0


class Model(pydantic.BaseModel):
    cents: int
    discount: int = 0


@pytest.mark.parametrize("kind", [Discounted, Omitting, Model])
async def test_without_the_option_a_replaced_field_is_named_once_without_its_value(caplog, kind):
    sender, worker = release(Rebated, "fail", is_task=True), release(kind, "fail", is_task=True)
    async with Engine([worker[0]]) as engine:
        for _ in range(3):
            assert "discount=0" in await (await engine.send(sender[1], Rebated(1_000, 31_337))).result()
    [warning] = [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]
    assert ("`rebate`" in warning, "`discount`" in warning, "31337" in warning) == (True, True, False)


@pytest.mark.parametrize(("old", "new", "value"), [(Rebated, Plain, Rebated(7, 1)), (Plain, Rebated, Plain(7))])
async def test_a_field_that_is_only_removed_or_added_causes_no_warning(caplog, old, new, value):
    assert "cents=7" in await sent(release(old, "fail", is_task=True), release(new, "fail", is_task=True), value)
    assert not [each for each in caplog.records if each.levelno >= logging.WARNING]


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
    discount: int = 0


@pytest.mark.parametrize("on_misfit", ["wait", "fail"])
@pytest.mark.parametrize(("new", "value"), [(TaggedWithDiscount, Tagged(7)), (Open, Rebated(7, 1))])
async def test_a_tag_or_an_extra_field_is_not_ignored(caplog, new, value, on_misfit):
    releases = (release(kind, on_misfit, is_task=True) for kind in (type(value), new))
    assert "cents=7" in await sent(*releases, value)
    assert not [each for each in caplog.records if each.levelno >= logging.WARNING]


@pytest.mark.parametrize("kind", [Service, VirtualObject, Workflow])
@pytest.mark.parametrize("value", ["Wait", True, None])
def test_another_value_is_refused(kind, value):
    with pytest.raises(DefinitionError, match='"fail" or "wait"'):
        kind("shop", on_misfit=value)


async def test_a_send_whose_declaration_a_node_would_drop_is_refused():
    shop, names = Service("shop", on_misfit="wait"), {}
    exec(f"def bill({', '.join(f'parameter_{number}=0' for number in range(100))}): ...", names)  # noqa: S102
    bill = shop.task(names["bill"])
    async with Engine([shop]) as engine:
        with pytest.raises(DefinitionError, match="too many parameters"):
            await engine.send(bill)


def test_members_are_found_at_any_depth():
    value = Plain(7)
    data = {"cents": 7, "rebate": 1}
    for _ in range(2 * sys.getrecursionlimit()):
        data, value = [data], [value]
    assert [name for _, name, _ in dropped_members(data, value)] == ["rebate"]
