"""A run that loses a call to somebody's decision has failed by an error, and a reset by filter does not undo that."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import pytest

from holdfast import Cancelled, Context, Service, TerminalError, Workflow, WorkflowContext, saga
from holdfast.testing import Engine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.operations.job import AddJobItems, AdvanceJobPart, PartStage
from holdfast_proto.names.identifiers import decode_invocation_id
from tests.sdk.testing.step_tools import propose

exports = Service("exports")
begun: list[str] = []


@pytest.fixture(autouse=True)
def reset_world() -> None:
    begun.clear()


async def begin(reference: str) -> None:
    begun.append(reference)


async def discard(reference: str) -> None: ...


@exports.handler
async def export(ctx: Context, wraps: bool = False) -> None:
    await ctx.run(begin, "export")
    try:
        await ctx.sleep("1h")
    except Cancelled:
        if wraps:
            raise TerminalError("the export was given up", code=422) from None
        raise


@exports.handler
async def backfill(ctx: Context, how: str) -> None:
    if how == "deep":
        await ctx.call(backfill, "wraps")
    elif how == "wraps":
        try:
            await ctx.call(export)
        except TerminalError as error:
            raise TerminalError("an hour is missing") from error
    elif how == "group":
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.wait_for(ctx.call(export), None))
    elif how == "attaches late":
        sent = ctx.send(export)
        await ctx.signal("go", bool)
        await ctx.attach(await sent.invocation_id, type(None))
    elif how == "saga":
        async with saga(ctx) as steps:
            steps.undo(discard, str(ctx.uuid()))
            await ctx.call(export)
    else:
        await ctx.call(export, how == "child wraps")


async def lose_the_export(engine: Engine, verb: str) -> None:
    await engine.settle()
    [child] = [each async for each in engine.invocations(handler=export)]
    await getattr(engine, verb)(child.id)
    await engine.settle()


async def reset_by_filter(engine: Engine, invocation: str, *statuses: str) -> None:
    target = decode_invocation_id(invocation)
    reset = c.ResetInvocation(target, engine._driver.node._processor.invocation(target).incarnation, force=True)
    item = c.RunJobItem("job", target, 2**50, reset, statuses=statuses)
    for command in AddJobItems("job", (target,)), AdvanceJobPart("job", PartStage.RUNNING), item:
        propose(engine, command)
    await engine.settle()


@pytest.mark.parametrize(("verb", "status"), [("cancel", "cancelled"), ("kill", "killed")])
@pytest.mark.parametrize("how", ["plain", "wraps", "child wraps", "deep", "group", "saga", "attaches late"])
async def test_the_caller_has_failed_by_an_error_and_a_filter_spares_it(how, verb, status) -> None:
    async with Engine([exports]) as engine:
        parent = await engine.send(backfill, how)
        await lose_the_export(engine, verb)
        if how == "attaches late":
            await engine.signal(parent.id, "go", True)
            await engine.settle()
        assert (await parent.status()).detailed_status == "failed_by_error"
        assert [each.handler async for each in engine.invocations(status=status)] == ["export"]

        await reset_by_filter(engine, parent.id, "failed_by_error")
        assert ((await parent.status()).earlier_runs, begun) == ((), ["export"])


@pytest.mark.parametrize("statuses", [("failed_by_error", "cancelled"), ("failed",)])
async def test_a_filter_that_selects_the_decision_too_runs_both_again(statuses) -> None:
    async with Engine([exports]) as engine:
        parent = await engine.send(backfill, "plain")
        await lose_the_export(engine, "cancel")
        await reset_by_filter(engine, parent.id, *statuses)
        assert await parent.result() is None


@pytest.mark.parametrize(("verb", "status"), [("cancel", "cancelled"), ("kill", "killed")])
async def test_a_decision_about_the_caller_counts_for_both(verb, status) -> None:
    async with Engine([exports]) as engine:
        parent = await engine.send(backfill, "wraps")
        await engine.settle()
        await getattr(parent, verb)()
        await engine.settle()
        assert [each.detailed_status async for each in engine.invocations()] == [status, status]


@exports.handler
async def pretends(ctx: Context, message: str) -> None:
    raise TerminalError(message, code=409)


@pytest.mark.parametrize("message", ["cancelled", "killed"])
async def test_an_error_that_reads_like_a_decision_is_an_error(message) -> None:
    async with Engine([exports]) as engine:
        run = await engine.send(pretends, message)
        await engine.settle()
        assert (await run.status()).detailed_status == "failed_by_error"
        await reset_by_filter(engine, run.id, "failed_by_error")
        assert (await run.status()).earlier_runs


@exports.handler(batch=2, max_wait="1s")
async def export_all(ctx: Context, hours: list[int]) -> None:
    await ctx.options(idempotency_key=f"{ctx.id} export").call(export)


async def test_the_items_of_a_batch_end_as_its_run_does() -> None:
    async with Engine([exports]) as engine:
        items = [await engine.send(export_all, hour) for hour in range(2)]
        await lose_the_export(engine, "cancel")
        assert [(await each.status()).detailed_status for each in items] == ["failed_by_error"] * 2


@dataclass
class Night:
    hours: int = 0


async def test_an_update_that_loses_its_call_has_failed_by_an_error() -> None:
    nightly = Workflow("nightly")

    @nightly.main
    async def run(ctx: WorkflowContext) -> None:
        await ctx.handle_updates(Night(), until=lambda: False, timeout="1d")

    @nightly.update
    async def redo(ctx: WorkflowContext, night: Night) -> None:
        await ctx.call(export)

    async with Engine([exports, nightly]) as engine:
        await engine.send(run["a"])
        update = await engine.send(redo["a"])
        await lose_the_export(engine, "cancel")
        assert (await update.status()).detailed_status == "failed_by_error"
