"""References that a restore would give to other items are refused, and those of other events get a warning."""

import asyncio
from types import FunctionType

import pytest

from holdfast import Context, Event, Service, Workflow, WorkflowContext
from holdfast._handler.journal.rules import TASK_RULES
from holdfast.adapters import draw_id
from holdfast.testing import Engine, HandlerFailed
from holdfast_proto.protocol_pb2 import IssuedAt
from tests.sdk.testing.recordings import app

due = Event("due", str)
payments, invoices = Service("payments"), Workflow("invoices")
charged = {}


@pytest.fixture(autouse=True)
def _no_charges():
    charged.clear()


def charge(name, reference) -> None:
    charged[name] = reference


async def pay(ctx, name):
    await ctx.run(charge, name, ctx.uuid())


async def pay_next(ctx: Context) -> None:
    await pay(ctx, await ctx.wait_for(due["k"]))


async def in_loop(ctx: Context) -> None:
    for _ in range(2):
        name = await asyncio.wait_for(ctx.wait_for(due["k"]), 60)
        await ctx.run(charge, name, ctx.uuid())


async def in_called_function(ctx: Context) -> None:
    for _ in range(2):
        await pay_next(ctx)


async def over_generator(ctx: Context) -> None:
    async def names():
        for _ in range(2):
            yield await ctx.wait_for(due["k"])

    async for name in names():
        await pay(ctx, name)


def in_thread(ctx: Context) -> None:
    name = ""
    while name != "b":
        name = ctx.wait_for(due["k"]).result()
        ctx.run(charge, name, ctx.uuid()).result()


async def named(ctx: Context) -> None:
    for _ in range(2):
        name = await ctx.wait_for(due["k"])
        await ctx.run(charge, name, ctx.uuid(name))


async def leaves_loop(ctx: Context) -> None:
    while True:
        if await ctx.wait_for(due["k"]) == "b":
            await pay(ctx, "b")
            break


async def loop_after_event(ctx: Context) -> None:
    await ctx.wait_for(due["k"])
    for name in "xy":
        await pay(ctx, name)


async def waits_for_receipts(ctx: Context) -> None:
    for name in "xy":
        await pay(ctx, name)
        await ctx.wait_for(due["k"])


async def charges_of(code, names):
    charged.clear()
    async with Engine([app(code)]) as engine:
        run = await engine.options(idempotency_key="k").send_by_name("app", "code")
        for name in names:
            await engine.settle()
            await engine.publish(due["k"], name)
        await run.result()
    return dict(charged)


@pytest.mark.parametrize("code", [in_loop, in_called_function, over_generator, in_thread])
async def test_a_plain_reference_in_a_loop_over_events_gets_a_warning(code, caplog, monkeypatch):
    monkeypatch.setattr("holdfast._handler.diagnostics.warnings._warned_places", set())
    assert len(set((await charges_of(code, "ab")).values())) == 2
    assert "loop over events" in caplog.text


@pytest.mark.parametrize("code", [named, leaves_loop, loop_after_event, waits_for_receipts])
async def test_references_that_do_not_depend_on_the_order_of_events_are_allowed(code):
    assert await charges_of(code, "ab") == await charges_of(code, "ba") != {}


@payments.handler
async def collect(ctx: Context, name: str, reference: str = "") -> None:
    await ctx.run(charge, name, reference or ctx.uuid())


@payments.handler(on=due)
async def on_due(ctx: Context, name: str) -> None:
    await pay(ctx, name)


@invoices.main
async def invoice(ctx: WorkflowContext) -> None:
    await pay(ctx, ctx.key)


async def charges_of_batch(issue, names):
    batches = Service("batches")

    @batches.handler(batch=2, max_wait=1)
    async def bill(ctx: Context, names: list[str]) -> None:
        await ctx.sleep(1)
        for index, name in enumerate(names):
            issue(ctx, name, str(ctx.uuid(item=index)))
        await ctx.sleep(1)

    charged.clear()
    async with Engine([batches, payments, invoices]) as engine:
        for run in [await engine.send(bill, name, idempotency_key=name) for name in names]:
            await run.result()
    return dict(charged)


UNTIED = {
    "call": lambda ctx, name, key: ctx.call(collect, name),
    "send": lambda ctx, name, key: ctx.send(collect, name),
    "call by name": lambda ctx, name, key: ctx.call_by_name("payments", "on_due", name),
    "send by name": lambda ctx, name, key: ctx.send_by_name("payments", "on_due", name),
    "event": lambda ctx, name, key: ctx.publish(due["k"], name),
}
TIED = {
    "key": lambda ctx, name, key: ctx.call(collect, name, idempotency_key=key),
    "argument": lambda ctx, name, key: ctx.send(collect, name, key),
    "workflow": lambda ctx, name, key: ctx.send(invoice[name]),
    "workflow by name": lambda ctx, name, key: ctx.send_by_name("invoices", "invoice", key=name),
    "event": lambda ctx, name, key: ctx.publish(due["k"], name, idempotency_key=key),
}


@pytest.mark.parametrize("how", UNTIED)
async def test_work_of_a_batch_that_nothing_ties_to_an_item_is_refused(how):
    with pytest.raises(HandlerFailed, match=r"UsageError.*idempotency key"):
        await charges_of_batch(UNTIED[how], "ab")
    assert not charged


@pytest.mark.parametrize("how", TIED)
async def test_work_that_is_tied_to_an_item_keeps_its_references_in_another_batch(how):
    assert await charges_of_batch(TIED[how], "abc") == await charges_of_batch(TIED[how], "cba") != {}


async def test_invocations_that_began_before_the_refusals_finish(monkeypatch):
    monkeypatch.setattr("holdfast._handler.journal.journal.RULES_FIELD", IssuedAt(rules=TASK_RULES).SerializeToString())
    assert len(await charges_of_batch(UNTIED["call"], "ab")) == 2


async def test_an_id_that_an_adapter_declares_is_allowed_in_a_batch():
    charges = await charges_of_batch(lambda ctx, name, key: charge(name, draw_id(ctx)), "ab")
    assert len(set(charges.values())) == 2


async def test_the_name_of_its_module_does_not_allow_a_plain_reference_in_a_batch():
    draw = FunctionType((lambda ctx, name, key: ctx.uuid()).__code__, {"__name__": "holdfast.extension"})
    with pytest.raises(HandlerFailed, match="index of an item"):
        await charges_of_batch(draw, "ab")


async def test_an_id_is_the_value_that_a_reference_would_be_and_gets_no_warning_in_a_loop(caplog, monkeypatch):
    """Adapters of earlier releases have drawn their ids with ctx.uuid(), and their journals must replay."""
    monkeypatch.setattr("holdfast._handler.diagnostics.warnings._warned_places", set())

    def drawing(draw):
        async def code(ctx: Context) -> None:
            for _ in range(2):
                await ctx.run(charge, await ctx.wait_for(due["k"]), draw(ctx))

        return code

    ids = await charges_of(drawing(draw_id), "ab")
    assert "loop over events" not in caplog.text
    assert ids == await charges_of(drawing(lambda ctx: ctx.uuid()), "ab")
