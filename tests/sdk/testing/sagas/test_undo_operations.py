"""The operations of the context as a saga's undos: state, lists, sends, signals, and steps and calls with options."""

import asyncio
import inspect
from functools import partial

import pytest

from holdfast import (
    Context,
    IngressError,
    ObjectContext,
    RetryPolicy,
    Service,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    saga,
)
from holdfast._handler.context import HandlerContext
from holdfast._handler.features.sagas.actions import _KINDS
from holdfast.testing import Engine, HandlerFailed
from tests.sdk.testing.sagas.test_commit import REPLAYS, _new_world, do, outcome, outcome_of, ship, world

__all__ = ["_new_world"]
bank = Service("bank")


@bank.handler
async def note(ctx: Context, what: str) -> None:
    await ctx.run(do, what)


@bank.handler
async def listen(ctx: Context) -> None:
    try:
        await ctx.run(do, await ctx.signal("news", str))
    except TerminalError as error:
        await ctx.run(do, error.message)


def account(change):
    service = VirtualObject("account")

    @service.handler
    async def fill(ctx: ObjectContext) -> None:
        ctx.set("items", ["hat"])
        ctx.state_list("log", str).append("opened")

    @service.handler
    async def read(ctx: ObjectContext) -> dict[str, object]:
        values = {name: await ctx.get(name, object) for name in await ctx.keys() if name != "log"}
        return {**values, "log": await ctx.state_list("log", str).read()}

    service.handler(name="change")(change)
    return service


async def change(ctx: ObjectContext) -> None:
    async with saga(ctx) as steps:
        items, log = await ctx.get("items", list[str], []), ctx.state_list("log", str)
        steps.undo(ctx.set, "items", items)
        items.append("shoes")  # The undo keeps the value that it was given.
        ctx.set("items", items)
        steps.undo(partial(ctx.clear, "held"))
        ctx.set("held", value=True)
        steps.undo(log.append, "taken back")
        log.append("bought")
        await steps.commit(ship)


def change_blocking(ctx: ObjectContext) -> None:
    with saga(ctx) as steps:
        steps.undo(ctx.set, "items", value=ctx.get("items", list[str]).result(), ttl="9d")
        ctx.clear("items")
        steps.undo(ctx.state_list("log", str).extend, ["bought", "taken back"])
        steps.commit(ship).result()


@REPLAYS
@pytest.mark.parametrize("code", [change, change_blocking])
async def test_state_and_lists_are_restored(code, replay):
    world.refuses = "ship"
    async with Engine([account(code)], replay=replay, crash_rate=0.5) as engine:
        await engine.call_by_name("account", "fill", key="a")
        assert (await outcome_of(await engine.send_by_name("account", "change", key="a"))).message == "refused"
        state = await engine.call_by_name("account", "read", key="a")
    assert state == {"items": ["hat"], "log": ["opened", "bought", "taken back"]}


UNDOS = {
    "run": lambda ctx, _: (ctx.run, do, "undone"),
    "step": lambda ctx, _: (ctx.step(retry=RetryPolicy(max_attempts=1)), do, "undone"),
    "call": lambda ctx, _: (ctx.call, note, "undone"),
    "call_by_name": lambda ctx, _: (ctx.call_by_name, "bank", "note", "undone"),
    "options": lambda ctx, _: (ctx.options(idempotency_key="once").call, note, "undone"),
    "send": lambda ctx, _: (ctx.send, note, "undone"),
    "delayed": lambda ctx, _: (ctx.options(delay="1m").send_by_name, "bank", "note", "undone"),
    "signal": lambda ctx, listener: (ctx.send_signal, listener, "news", "undone"),
    "rejection": lambda ctx, listener: (ctx.reject_signal, listener, "news", "undone"),
    "cancel": lambda ctx, listener: (ctx.cancel, listener),
}


@pytest.mark.parametrize("operation", UNDOS)
async def test_an_operation_of_the_context_is_an_undo(operation):
    shop = Service("shop")

    @shop.handler
    async def order(ctx: Context) -> None:
        listener = await ctx.send(listen).invocation_id
        await ctx.sleep(1)
        async with saga(ctx) as steps:
            steps.undo(*UNDOS[operation](ctx, listener))
            raise TerminalError("sold out")

    async with Engine([shop, bank]) as engine:
        assert (await outcome_of(await engine.send(order))).message == "sold out"
        await engine.advance("2m")
    assert world.ledger == ["cancelled" if operation == "cancel" else "undone"]


async def test_an_operation_that_fails_is_reported_and_the_others_run():
    flow = Workflow("flow")

    @flow.main
    async def run(ctx: WorkflowContext) -> None:
        async with saga(ctx) as steps:
            steps.undo(do, "refund")
            steps.undo(ctx.promise("paid", bool).reject, "taken back")
            await ctx.promise("paid", bool).resolve(True)
            raise TerminalError("sold out")

    async with Engine([flow]) as engine:
        assert "could not be undone: reject" in (await outcome_of(await engine.send(run["a"]))).message
    assert world.ledger == ["refund"]


@pytest.mark.parametrize("operation", ["run", "step", "call", "call_by_name", "options"])
async def test_a_step_or_a_call_of_the_context_is_a_commit(operation):
    shop = Service("shop")

    @shop.handler
    async def order(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(do, "refund")
            await steps.commit(*UNDOS[operation](ctx, ""))
            raise TerminalError("too late")

    async with Engine([shop, bank]) as engine:
        await outcome_of(await engine.send(order))
    assert world.ledger == ["undone"]


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda ctx, steps: steps.commit(ctx.send, note, "sent"), "takes a step or a call"),
        (lambda ctx, steps: steps.undo(ctx.set, "balance"), "missing a required argument: 'value'"),
    ],
)
async def test_a_mistake_is_reported_before_the_saga_fails(mistake, message):
    async def code(ctx: Context) -> None:
        async with saga(ctx) as steps:
            mistake(ctx, steps)

    with pytest.raises(HandlerFailed, match=message):
        await outcome(code)


async def test_a_reset_makes_the_changes_again_that_were_undone():
    async def hold(ctx: ObjectContext) -> None:
        async with saga(ctx) as steps:
            steps.undo(ctx.clear, "held")
            ctx.set("held", value=True)
            await steps.commit(ship)

    world.refuses = "ship"
    async with Engine([account(hold)]) as engine:
        await outcome_of(run := await engine.send_by_name("account", "change", key="a"))
        world.refuses = ""
        with pytest.raises(IngressError, match="a saga was undone"):
            await run.reset(from_step="4", force=True)
        await run.reset()
        await run.result()
        assert await engine.call_by_name("account", "read", key="a") == {"held": True, "log": []}


async def test_a_reset_does_not_take_a_change_of_state_for_the_undo_of_a_step():
    async def pay(ctx: ObjectContext) -> None:
        async def wire() -> None:
            await do("wire ", str(ctx.uuid()))

        async with saga(ctx) as steps:
            steps.undo(ctx.clear, "held")
            ctx.set("held", value=True)
            await ctx.run(wire)
            await steps.commit(ship)

    world.refuses = "ship"
    async with Engine([account(pay)]) as engine:
        await outcome_of(run := await engine.send_by_name("account", "change", key="a"))
        with pytest.raises(IngressError, match=r"wire .* has no undo"):
            await run.reset()


async def test_an_invocation_that_the_previous_release_paused_in_such_an_undo_continues():
    def withdrawal(as_undo):
        async def withdraw(ctx: ObjectContext) -> None:
            async with saga(ctx) as steps:
                steps.undo(as_undo(ctx), "items", ["hat"])
                ctx.set("items", [])
                await steps.commit(ship)

        return withdraw

    def as_a_step(ctx):
        def set(name, value):
            ctx.set(name, value)

        return set

    world.refuses = "ship"
    async with Engine([account(withdrawal(as_a_step))]) as engine:
        run = await engine.send_by_name("account", "change", key="a")
        with pytest.raises(HandlerFailed, match="outside of its handler"):
            await run.result()
        await engine.deploy([account(withdrawal(lambda ctx: ctx.set))], take_over=True)
        await run.resume()
        assert (await asyncio.wait_for(outcome_of(run), 30)).message == "refused"
        assert (await engine.call_by_name("account", "read", key="a"))["items"] == ["hat"]


def test_each_operation_of_the_context_has_been_given_its_kind_as_an_undo():
    """One that writes state, sends or calls belongs in `_KINDS`, or a reset would misjudge it. List others here."""
    others = {
        *("uuid", "draw_id", "now", "patched", "get", "keys", "attach", "output", "sleep", "emit", "checkpoint"),
        *("step", "options", "hold", "state_list", "promise", "handle_updates", "wait_for", "cancel", "cancel_on"),
        *("awakeable", "ask", "resolve_awakeable", "reject_awakeable", "signal", "send_signal", "reject_signal"),
        "use_scratch",
    }
    methods = {name for name, value in vars(HandlerContext).items() if inspect.isfunction(value) and name[0] != "_"}
    assert methods - _KINDS.keys() == others
