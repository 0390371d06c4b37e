"""Repeated work gets the references that it had before, and other work never does.

A second engine stands for a cluster that was restored to before the work began: its log and its timing differ."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from holdfast import (
    Context,
    ObjectContext,
    Service,
    TerminalError,
    UsageError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    saga,
)
from holdfast.replaying import check_journals
from holdfast.testing import Engine
from holdfast_proto.journal.framing import SIGNAL_FIRST_AWAKEABLE
from holdfast_proto.names.identifiers import decode_invocation_id, encode_awakeable_id
from tests.sdk.testing.step_tools import detail_of

payments, wallets = Service("payments"), VirtualObject("wallets")
orders = Workflow("orders", workflow_completion_retention=60, journal_retention=60)
SERVICES = [payments, wallets, orders]
given: dict[str, str] = {}
delays: dict[str, float] = {}


def give(purpose: str, reference: str) -> None:
    given[purpose] = reference


async def give_all(ctx: Context, purpose: str) -> None:
    await ctx.run(give, f"id of {purpose}", ctx.id)
    await ctx.run(give, f"uuid of {purpose}", str(ctx.uuid()))
    await ctx.run(give, f"awakeable of {purpose}", ctx.awakeable(str).id)


@payments.handler
async def nothing(ctx: Context) -> None: ...


@payments.handler
async def charge(ctx: Context, purpose: str, depth: int = 0) -> None:
    await give_all(ctx, f"{purpose} at depth {depth}")
    if depth:
        await ctx.call(charge, purpose, depth=depth - 1)


@wallets.handler
async def debit(ctx: ObjectContext, purpose: str) -> None:
    await give_all(ctx, purpose)
    await ctx.call(charge, f"charge of {purpose}")


async def pay_item(ctx: Context, item: str, parts: tuple[str, ...] = ()) -> None:
    await ctx.sleep(delays[item])
    await ctx.run(give, f"uuid in the task of {item}", str(ctx.uuid()))
    await ctx.run(give, f"awakeable in the task of {item}", ctx.awakeable(str).id)
    await ctx.run(give, f"question in the task of {item}", ctx.ask("Ship it?", bool).id)
    await ctx.call(charge, item)
    ctx.send(charge, f"receipt of {item}")
    await asyncio.gather(*(pay_item(ctx, item + part) for part in parts))


async def pay(ctx: Context, round: int) -> None:
    await ctx.run(give, f"own uuid {round}", str(ctx.uuid()))
    await ctx.run(give, f"own awakeable {round}", ctx.awakeable(str).id)
    await ctx.call(charge, f"call {round}", depth=2)
    ctx.send(charge, f"send {round}", depth=1)
    await ctx.call(debit["ada"], f"debit {round}")
    await asyncio.gather(*(pay_item(ctx, f"{item}{round}", ("x", "y")) for item in "ab"))
    await ctx.call(charge, f"last call {round}")
    if round < 2:
        await ctx.checkpoint(round + 1)


@orders.main
async def run(ctx: WorkflowContext, round: int = 0) -> None:
    await pay(ctx, round)


@payments.handler(idempotency_retention=60, journal_retention=60)
async def checkout(ctx: Context, round: int = 0) -> None:
    await pay(ctx, round)


async def references(engine: Engine, identity: str, *, reverse: bool = False) -> dict[str, str]:
    """Run the work, and wait until it is purged. With ``reverse``, its tasks proceed in the opposite order."""
    items = [f"{item}{round}{part}" for round in range(3) for item in "ab" for part in ("", "x", "y")]
    delays.update((item, 1 + position) for position, item in enumerate(items[::-1] if reverse else items))
    given.clear()
    if identity == "workflow key":
        await engine.send(run["o-1"], 0)
    else:
        await engine.send(checkout, 0, idempotency_key="o-1")
    await engine.advance("1h")
    assert "id of last call 2 at depth 0" in given
    return dict(given)


@pytest.mark.parametrize("identity", ["workflow key", "idempotency key"])
@pytest.mark.slow
async def test_each_run_of_a_key_has_its_own_references_and_gets_them_again_after_a_restore(identity: str) -> None:
    async with Engine(SERVICES, replay="never") as engine:
        runs = [await references(engine, identity) for _ in range(2)]
    everything = [reference for each in runs for reference in each.values()]
    assert len(set(everything)) == len(everything)

    async with Engine(SERVICES, start=datetime(2040, 1, 1, tzinfo=UTC)) as restored:
        await restored.call(nothing)
        assert [await references(restored, identity, reverse=True) for _ in range(2)] == runs


async def test_a_late_answer_to_the_first_run_does_not_reach_the_second() -> None:
    expenses = Workflow("expenses", workflow_completion_retention=1, journal_retention=1)
    asked: list[str] = []

    @expenses.main
    async def approve(ctx: WorkflowContext) -> str:
        answer = ctx.awakeable(str)
        await ctx.run(lambda: asked.append(answer.id), name="ask")
        return await answer

    async with Engine([expenses]) as engine:
        await engine.send(approve["e-1"])
        await engine.settle()
        await engine.resolve_awakeable(asked[0], "first")
        await engine.advance(10)
        second = await engine.send(approve["e-1"])
        await engine.settle()
        await engine.resolve_awakeable(asked[0], "late")
        await engine.resolve_awakeable(asked[1], "second")
        assert await second.result() == "second"


def drawing(idle_tasks: int, drawn: list[str]) -> Service:
    """Return a version of a service that creates ``idle_tasks`` before the tasks that draw values and call."""
    service = Service("drawing")

    @service.handler
    async def draw(ctx: Context) -> list[str]:
        async def one() -> str:
            value = f"{ctx.awakeable(str).id} {ctx.uuid()}"
            await ctx.run(lambda: drawn.append(value), name="note")
            await ctx.call(nothing)
            return value

        for _ in range(idle_tasks):
            await asyncio.create_task(asyncio.sleep(0))
        values = [await asyncio.create_task(one()) for _ in range(2)]
        await ctx.sleep(10)
        return [*values, await asyncio.create_task(one())]

    return service


@pytest.mark.parametrize(("before", "after"), [(0, 1), (1, 0)])
async def test_a_running_invocation_keeps_its_values_when_new_code_creates_other_tasks(before: int, after: int) -> None:
    drawn: list[str] = []
    async with Engine([payments, drawing(before, drawn)]) as engine:
        handle = await engine.send_by_name("drawing", "draw")
        await engine.settle()
        await engine.deploy([payments, drawing(after, drawn)], take_over=True)
        await engine.advance(11)
        assert await handle.result() == drawn
    assert len(set(drawn)) == 3


async def test_tasks_that_drew_under_an_earlier_release_keep_their_values(monkeypatch: pytest.MonkeyPatch) -> None:
    drawn: list[str] = []
    async with Engine([payments, drawing(0, drawn)]) as engine:
        with monkeypatch.context() as earlier:
            earlier.setattr("holdfast._handler.features.references.random_values.current_durable_task", lambda: None)
            earlier.setattr("holdfast._handler.features.calls.current_task_path", lambda: 0)
            handle = await engine.send_by_name("drawing", "draw")
            await engine.settle()
        await engine.advance(11)
        assert await handle.result() == drawn
    assert len(set(drawn)) == 3


async def test_each_task_gets_its_own_answer_even_if_their_indexes_collide(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast._handler.features.references.task_random.AWAKEABLE_INDEXES", range(2**32 - 8, 2**32))
    desk = Service("desk")

    @desk.handler
    async def collect(ctx: Context) -> list[str]:
        async def one(name: str) -> str:
            answer = ctx.awakeable(str)
            await ctx.run(give, name, answer.id)
            return await answer

        return await asyncio.gather(*map(one, "abcdefgh"))

    given.clear()
    async with Engine([desk]) as engine:
        handle = await engine.send(collect)
        await engine.settle()
        for name, awakeable in given.items():
            await engine.resolve_awakeable(awakeable, name)
        assert await handle.result() == list("abcdefgh")


async def test_an_invocation_of_an_earlier_release_keeps_counting_awakeables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast._handler.journal.journal.RULES_FIELD", b"")
    desk = Service("desk")

    @desk.handler
    async def wait(ctx: Context) -> str:
        async def one() -> str:
            return await ctx.awakeable(str)

        await ctx.sleep(3_600)
        return await asyncio.create_task(one())

    async with Engine([desk]) as engine:
        handle = await engine.send(wait)
        await engine.advance("2h")
        first = encode_awakeable_id(decode_invocation_id(handle.id), SIGNAL_FIRST_AWAKEABLE)
        await engine.resolve_awakeable(first, "from an operator")
        assert await handle.result() == "from an operator"


async def test_a_failure_handler_gets_the_same_references_after_a_restore() -> None:
    shop = Service("shop")

    @shop.handler
    async def refund(ctx: Context) -> None:
        await give_all(ctx, "refund")

    @shop.handler(on_failure=refund)
    async def buy(ctx: Context) -> None:
        raise TerminalError("sold out")

    seen = []
    for earlier_calls in (0, 1):
        given.clear()
        async with Engine([shop, payments]) as engine:
            for _ in range(earlier_calls):
                await engine.call(nothing)
            await engine.send(buy, idempotency_key="o-1")
            await engine.settle()
        seen.append(dict(given))
    assert seen[0] == seen[1] != {}


# ------------------------------------------------------------ named references


class Reversing:
    def encode(self, value: bytes) -> bytes:
        return value[::-1]

    decode = encode


@pytest.mark.parametrize("codec", [None, Reversing()])
async def test_an_item_keeps_its_references_in_any_batch_until_its_key_is_used_anew(codec: Any) -> None:
    app = Service("app", idempotency_retention=60, journal_retention=60)

    @app.handler(batch=3, max_wait=1)
    async def bill(ctx: Context, names: list[str]) -> list[list[str]]:
        await ctx.sleep(1)
        return [[str(ctx.uuid(item=index)), str(ctx.uuid("fee", item=index))] for index in range(len(names))]

    async def billed(engine: Engine, names: list[Any]) -> list[str]:
        handles = {name: await engine.send(bill, name, idempotency_key=str(name)) for name in names}
        return [each for name in "abc" for each in await handles[name].result()]

    async with Engine([app], codec=codec) as engine:
        before = await billed(engine, ["a", "b", "c"])
    async with Engine([app], codec=codec) as engine:
        assert await billed(engine, [7, "x", "c", "b", "a"]) == before
        await engine.advance("1h")
        assert len({*before, *await billed(engine, ["a", "b", "c"])}) == 12


async def test_references_that_stand_for_no_item_or_name_are_refused() -> None:
    app = Service("app")

    def refuses(ctx: Context, *name: Any, item: Any = None) -> bool:
        try:
            ctx.uuid(*name, item=item)
        except UsageError:
            return True
        return False

    @app.handler(batch=1, max_wait=1)
    async def batched(ctx: Context, names: list[str]) -> list[list[bool]]:
        return [[refuses(ctx), refuses(ctx, "fee"), *(refuses(ctx, item=each) for each in (-1, 1, "a"))]]

    @app.handler
    async def plain(ctx: Context) -> list[bool]:
        return [refuses(ctx, item=0), refuses(ctx, ""), refuses(ctx, None)]

    async with Engine([app]) as engine:
        assert await engine.call(batched, "a") + await engine.call(plain) == [True] * 8


async def test_a_named_reference_depends_on_its_run_but_not_on_the_order_of_signals_or_on_checkpoints() -> None:
    account = Workflow("account")

    @account.main
    async def collect(ctx: WorkflowContext) -> None:
        name = await ctx.signal("pay", str)
        await ctx.run(give, name, str(ctx.uuid(name)))
        await ctx.checkpoint()

    async def collected(engine: Engine, key: str, names: str) -> list[str]:
        handle = await engine.send(collect[key], rerun_failed=True)
        for name in names:
            await engine.signal(collect[key], "pay", name)
            await engine.settle()
            await handle.kill()
            await engine.reset(handle.id)
        await handle.cancel()
        await engine.settle()
        return [given.pop(name) for name in "ab"]

    async with Engine([account]) as engine:
        before = await collected(engine, "k", "ab")
    async with Engine([account]) as engine:
        assert await collected(engine, "k", "bxa") == before
        assert len({*before, *await collected(engine, "k", "ab"), *await collected(engine, "other", "ab")}) == 6


async def test_a_reset_renews_the_named_reference_of_undone_work_and_a_checkpoint_keeps_the_new_one() -> None:
    shop = Workflow("shop")
    charged: list[str] = []

    def ship() -> None:
        if len(charged) == 1:
            raise TerminalError("no address")

    @shop.main
    async def place(ctx: WorkflowContext, is_shipped: bool) -> str:
        if not is_shipped:
            await ctx.sleep(1)
            async with saga(ctx) as steps:
                steps.undo(give, "refund", str(ctx.uuid("charge")))
                await ctx.run(charged.append, str(ctx.uuid("charge")))
                await ctx.run(ship)
            await ctx.checkpoint(True)
        return str(ctx.uuid("charge"))

    async with Engine([shop]) as engine:
        with pytest.raises(TerminalError):
            await engine.call(place["k"], False)
        await engine.reset(place["k"])
        assert await engine.attach(place["k"]) == charged[1] != charged[0] == given["refund"]


@pytest.mark.parametrize("is_safe", [False, True])
async def test_a_plain_reference_in_a_loop_over_signals_gets_one_warning(
    is_safe: bool, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast._handler.diagnostics.warnings._warned_places", set())
    app = Service("app")

    @app.handler
    async def loop(ctx: Context) -> None:
        for _ in range(1 if is_safe else 3):
            ctx.send_signal(ctx.id, "tick", 1)
            await ctx.signal("tick", int)
            ctx.uuid()

    async with Engine([app]) as engine:
        await engine.call(loop)
    assert caplog.text.count("after a restore") == (not is_safe)


def test_an_exported_journal_replays_with_the_named_references_that_it_had(tmp_path: Path) -> None:
    app = Service("app")

    @app.handler
    async def bill(ctx: Context, is_first: bool) -> None:
        if is_first:
            await ctx.checkpoint(False)
        await ctx.run(give, "fee", str(ctx.uuid("fee")))

    async def export() -> None:
        async with Engine([app]) as engine:
            handle = await engine.send(bill, True)
            await handle.result()
            (tmp_path / "bill.journal").write_bytes(detail_of(engine, handle.id).SerializeToString())

    asyncio.run(export())
    check_journals([app], tmp_path)
