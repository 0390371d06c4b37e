"""``rerun_failed`` does not replace a run that could not undo its work."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

from holdfast import (
    Cancelled,
    Context,
    IngressError,
    RetryPolicy,
    Service,
    TerminalError,
    Workflow,
    WorkflowContext,
    saga,
)
from holdfast.testing import Engine
from holdfast_partition_processor.machine.invocation.queries import callees
from holdfast_partition_processor.model.command import Purge
from holdfast_proto.names.identifiers import decode_invocation_id, encode_invocation_id
from tests.sdk.testing.step_tools import detail_of, pass_time, submit
from tests.waiting import until

orders, shop = Workflow("orders", journal_retention="1h"), Service("shop")
charges: list[str] = []


def charge(plan: str) -> None:
    charges.append(plan)


def refund(plan: str) -> None:
    if "no refund" in plan:
        raise TerminalError("the bank refuses")
    charges.remove(plan)


def mail() -> None:
    if "mailbox" not in charges:
        raise TerminalError("no mailbox")


async def buy(ctx: Context, plan: str) -> None:
    async with saga(ctx) as steps:
        steps.undo(refund, plan)
        await ctx.run(charge, plan)
        if plan == "committed":
            await steps.commit(str.upper, plan)
            ctx.cancel(ctx.id)
        if plan.startswith("shipped"):
            await steps.commit(str.upper, plan)
            return
        if plan == "refunded, which is committed to the books, in a callee":
            raise TerminalError(plan)
        if plan in ("killed", "committed", "stuck in a callee"):
            await ctx.awakeable(str)
        if plan != "good":
            raise TerminalError("out of stock")


@shop.handler
async def buy_elsewhere(ctx: Context, plan: str) -> None:
    await buy(ctx, plan)


@shop.handler
async def buy_later(ctx: Context, plan: str) -> None:
    await ctx.sleep("1m")
    await buy(ctx, plan)


@shop.handler(batch=1, max_wait="1s")
async def buy_many(ctx: Context, plans: list[str]) -> None:
    await buy(ctx, plans[0])


@shop.handler
async def pass_on(ctx: Context, plan: str) -> None:
    with suppress(TerminalError):
        return await ctx.call(buy_elsewhere, plan)
    raise TerminalError("the supplier has a problem")


@orders.main
async def place(ctx: WorkflowContext, plan: str) -> None:
    if plan == "killed after a checkpoint":
        await ctx.run(charge, plan)
        await ctx.checkpoint("killed while idle")
    if plan == "killed while idle":
        await ctx.promise("go", str)
    if plan == "no mailbox":
        raise TerminalError(plan)
    if plan == "shipped by a callee that is left behind":
        await ctx.options(cancel_abandoned=False).call(buy_later, plan).invocation_id
        raise TerminalError("no mailbox")
    try:
        if "batch" in plan:
            await ctx.call(buy_many, plan)
        elif "two levels down" in plan:
            await ctx.call(pass_on, plan)
        else:
            await (ctx.call(buy_elsewhere, plan) if "callee" in plan else buy(ctx, plan))
    except TerminalError:
        if "reworded" in plan:
            raise TerminalError("sorry") from None
        raise
    if "checkpoint" in plan:
        await ctx.checkpoint("no mailbox")
    if plan.startswith("shipped"):
        await ctx.run(mail)


@shop.handler
async def retry(ctx: Context, waits: bool) -> None:
    if waits:
        await ctx.call(place["o"], "good", rerun_failed=True)
    else:
        ctx.send(place["o"], "good", rerun_failed=True)


@pytest.fixture
async def engine() -> AsyncIterator[Engine]:
    charges.clear()
    async with Engine([orders, shop]) as engine:
        yield engine


async def fail(engine: Engine, plan: str, age: str = "1s") -> str:
    run = await engine.send(place["o"], plan)
    await engine.settle()
    if "killed" in plan:
        await run.kill()
    if "stuck" in plan:
        await engine.kill(
            encode_invocation_id(next(callees(engine._driver.node.storage, decode_invocation_id(run.id))))
        )
    await engine.advance(age)
    return run.id


@pytest.mark.parametrize(
    ("plan", "age"),
    [
        ("killed", "1s"),
        ("killed", "2h"),
        ("committed", "1s"),
        ("killed after a checkpoint", "1s"),
        ("no refund", "2h"),
        ("no refund, reworded", "1s"),
        ("no refund in a callee", "1s"),
        ("no refund, reworded", "2h"),
        ("no refund two levels down", "1s"),
        ("no refund in a batch, reworded", "1s"),
        ("stuck in a callee", "1s"),
        ("shipped", "1s"),
        ("shipped", "2h"),
        ("shipped before a checkpoint", "1s"),
        ("shipped two levels down", "1s"),
        ("shipped in a batch", "1s"),
        ("shipped by a callee that is left behind", "2m"),
    ],
)
async def test_work_that_was_not_undone_is_repeated_only_after_a_purge(engine: Engine, plan: str, age: str) -> None:
    run_id = await fail(engine, plan, age)
    for start in (engine.send, engine.call):
        with pytest.raises(IngressError, match=f"purge {run_id}") as refused:
            await start(place["o"], "good", rerun_failed=True)
        assert refused.value.code == 409
    assert charges == [plan]
    assert detail_of(engine, run_id).invocation.standing_work
    submit(engine, Purge, run_id)
    await engine.call(place["o"], "good", rerun_failed=True)
    assert charges == [plan, "good"]


@pytest.mark.parametrize(
    ("plan", "age"),
    [
        ("refunded", "1s"),
        ("refunded", "2h"),
        ("killed while idle", "1s"),
        ("refunded, which is committed to the books, in a callee", "1s"),
    ],
)
async def test_a_run_that_left_nothing_behind_is_replaced(engine: Engine, plan: str, age: str) -> None:
    await fail(engine, plan, age)
    await engine.call(place["o"], "good", rerun_failed=True)
    assert charges == ["good"]


@pytest.mark.parametrize(
    ("plan", "step", "doubt"),
    [("shipped", "upper", "is committed"), ("shipped by a callee", "buy_elsewhere", "stands")],
)
async def test_a_reset_keeps_standing_work_unless_it_is_forced(
    engine: Engine, plan: str, step: str, doubt: str
) -> None:
    run_id = await fail(engine, plan)
    with pytest.raises(Exception, match=doubt):
        await engine.reset(run_id, from_step=step)
    await engine.reset(run_id)
    await engine.settle()
    assert detail_of(engine, run_id).invocation.standing_work == "a saga has committed"
    charges.append("mailbox")
    await engine.reset(run_id)
    await engine.settle()
    assert (detail_of(engine, run_id).invocation.failed, charges) == (False, [plan, "mailbox"])


async def test_a_reset_remembers_a_commit_from_before_a_checkpoint(engine: Engine) -> None:
    run_id = await fail(engine, "shipped before a checkpoint")
    await engine.reset(run_id)
    await engine.settle()
    with pytest.raises(IngressError, match="has committed"):
        await engine.send(place["o"], "good", rerun_failed=True)


async def test_a_run_is_replaced_once_a_reset_has_finished_its_undo() -> None:
    patient, answers = Workflow("patient", journal_retention="1h"), [TerminalError("the bank refuses")]

    def refund_once_allowed(reference: str) -> None:
        if answers:
            raise answers.pop()

    @patient.main
    async def run(ctx: WorkflowContext, is_in_stock: bool) -> None:
        async with saga(ctx) as steps:
            steps.undo(refund_once_allowed, reference := str(ctx.uuid()))
            await ctx.run(str.upper, reference)
            if not is_in_stock:
                raise TerminalError("out of stock")

    async with Engine([patient]) as engine:
        handle = await engine.send(run["o"], False)
        await engine.settle()
        assert detail_of(engine, handle.id).invocation.standing_work == "an undo has failed"
        await engine.reset(handle.id)
        await engine.settle()
        await engine.call(run["o"], True, rerun_failed=True)


async def test_a_handlers_call_gets_the_refusal_and_that_of_its_send_is_listed(engine: Engine) -> None:
    run_id = await fail(engine, "killed")
    with pytest.raises(TerminalError, match=f"purge {run_id}"):
        await engine.call(retry, True)
    await engine.call(retry, False)
    [message] = [each async for each in engine.invocations(status="failed") if each.unconsumed]
    assert f"purge {run_id}" in str(message.error)
    assert charges == ["killed"]


async def test_a_run_that_its_retry_policy_has_killed_is_not_replaced() -> None:
    strict = Workflow("strict")

    @strict.main(retry=RetryPolicy(max_attempts=1), on_max_attempts="kill")
    async def run(ctx: WorkflowContext) -> None:
        await ctx.run(charge, "killed")
        raise ConnectionError

    async with Engine([strict]) as engine:
        with pytest.raises(TerminalError):
            await engine.call(run["o"])
        with pytest.raises(IngressError, match="purge"):
            await engine.send(run["o"], rerun_failed=True)


async def test_a_run_whose_step_may_act_after_its_undo_is_not_replaced() -> None:
    hasty, has_begun, bank_answers, undone = Workflow("hasty"), threading.Event(), threading.Event(), []

    def charge_slowly() -> None:
        has_begun.set()
        bank_answers.wait(60)

    @hasty.main
    async def run(ctx: WorkflowContext) -> None:
        try:
            async with saga(ctx) as steps:
                steps.undo(lambda: undone.append(True), name="refund")
                await ctx.run(charge_slowly)
        except Cancelled as error:
            assert "may still act" in error.message  # noqa: PT017
            raise TerminalError("sorry") from None

    async with Engine([hasty]) as engine:
        try:
            handle = await engine.send(run["o"])
            await until(has_begun.is_set)
            while not undone:  # A repeated cancellation limits the wait for the step.
                await engine.cancel(handle.id)
                await asyncio.sleep(0.01)
                await pass_time(engine, 30)
            with pytest.raises(TerminalError, match="sorry"):
                await handle.result()
            with pytest.raises(Exception, match="may have acted after its undo"):
                await engine.reset(handle.id)
            with pytest.raises(IngressError, match=f"purge {handle.id}"):
                await engine.send(run["o"], rerun_failed=True)
        finally:
            bank_answers.set()
