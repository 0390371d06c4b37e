"""Declared time limits don't cut off an undo, a failure handler, or what these call and send."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

from holdfast import Context, ObjectContext, Service, TerminalError, VirtualObject, Workflow, WorkflowContext, saga
from holdfast.testing import Engine

bank, shop = Service("bank", deadline="1m"), Service("shop")
payouts, accounts = Workflow("payouts", deadline="1m"), VirtualObject("accounts")
notes: list[str] = []


async def transfer_slowly(ctx: Context) -> None:
    await ctx.sleep("1h")
    await ctx.run(notes.append, "refunded")


@bank.handler
async def transfer(ctx: Context) -> None:
    await transfer_slowly(ctx)


@bank.handler(deadline="30s")
async def hasty_transfer(ctx: Context) -> None:
    await transfer_slowly(ctx)


@bank.handler(batch=10, max_wait="5s")
async def transfer_many(ctx: Context, items: list[int]) -> None:
    await transfer_slowly(ctx)


@payouts.main
async def pay_out(ctx: WorkflowContext) -> None:
    await transfer_slowly(ctx)


@accounts.handler(expires="1m")
async def credit(ctx: ObjectContext) -> None:
    await transfer_slowly(ctx)


@accounts.handler
async def audit(ctx: ObjectContext) -> None:
    await ctx.sleep("10m")


@bank.handler
async def refund(ctx: Context, way: str) -> None:
    match way:
        case "itself":
            await transfer_slowly(ctx)
        case "handler's deadline":
            await ctx.call(hasty_transfer)
        case "two levels":
            await ctx.call(refund, "handler's deadline")
        case "send":
            ctx.send(refund, "two levels")
        case "checkpoint":
            await ctx.checkpoint("two levels")
        case "workflow":
            await ctx.call(pay_out["p"])
        case "batch":
            await ctx.call(transfer_many, 1)
        case "queue":
            ctx.send(audit["a"])
            await ctx.call(credit["a"])
        case "shared":
            await ctx.call(transfer, idempotency_key="t")
        case "own deadline":
            with pytest.raises(TerminalError, match="within 10m"):
                await ctx.options(deadline="10m").call(transfer)
            await ctx.run(notes.append, "gave up")


@shop.handler
async def with_saga(ctx: Context, way: str) -> None:
    async with saga(ctx) as steps:
        steps.undo(refund, way)
        raise TerminalError("out of stock")


@shop.handler(on_failure=refund)
async def with_failure_handler(ctx: Context, way: str) -> None:
    raise TerminalError("out of stock")


@shop.handler
async def after_saga(ctx: Context) -> None:
    with suppress(TerminalError):
        async with saga(ctx) as steps:
            steps.undo(transfer)
            raise TerminalError("out of stock")
    await ctx.call(transfer)


@pytest.fixture
async def engine() -> AsyncIterator[Engine]:
    notes.clear()
    async with Engine([bank, shop, payouts, accounts]) as engine:
        yield engine


WAYS = ["itself", "handler's deadline", "two levels", "send", "checkpoint", "workflow", "batch", "queue", "shared"]


@pytest.mark.parametrize("order", [with_saga, with_failure_handler], ids=["undo", "failure handler"])
@pytest.mark.parametrize("way", WAYS)
async def test_a_refund_outlasts_declared_limits(engine: Engine, order, way: str) -> None:
    if way == "shared":
        await engine.send(transfer, idempotency_key="t")
    await engine.send(order, way)
    if way == "batch":
        await engine.advance("1s")
        await engine.send(transfer_many, 2)  # The batch takes its options from the latest call.
    await engine.advance("2h")
    assert notes == ["refunded"]


async def test_cleanup_can_give_its_own_call_a_deadline(engine: Engine) -> None:
    await engine.send(with_saga, "own deadline")
    await engine.advance("2h")
    assert notes == ["gave up"]


async def test_a_call_after_the_undos_has_its_deadline(engine: Engine) -> None:
    with pytest.raises(TerminalError) as failed:
        await engine.call(after_saga)
    assert (failed.value.code, notes) == (408, ["refunded"])
