"""A signal by key that can't be delivered is listed if its sender has discarded the future."""

from contextlib import suppress

import pytest

from holdfast import Context, TerminalError, Workflow, WorkflowContext
from holdfast.testing import Engine
from holdfast_partition_processor.model import tables as t
from tests.sdk.testing.recordings import app

order = Workflow("order")


@order.main
async def run(ctx: WorkflowContext) -> int:
    return await ctx.signal("paid", int)


async def sends(ctx: Context) -> None:
    ctx.send_signal(run["7"], "paid", 70)
    await ctx.sleep(1)


async def rejects(ctx: Context) -> None:
    ctx.reject_signal(run["7"], "paid", "declined")


async def awaits(ctx: Context) -> None:
    with suppress(TerminalError):
        await ctx.send_signal(run["7"], "paid", 70)


def failures(engine):
    rows = engine._driver.node.storage.scan(t.INVOCATIONS, b"")
    return [row.failure.code for _, row in rows if row.failure is not None]


@pytest.mark.parametrize(("code", "listed"), [(sends, [404]), (rejects, [404]), (awaits, [])])
async def test_a_signal_to_a_key_without_a_run(code, listed):
    async with Engine([app(code), order]) as engine:
        await engine.call_by_name("app", "code")
        await engine.settle()
        assert failures(engine) == listed


async def test_a_signal_that_arrives_is_not_listed():
    async with Engine([app(sends), order]) as engine:
        started = await engine.send(run["7"])
        await engine.call_by_name("app", "code")
        assert await started.result() == 70
        assert failures(engine) == []


async def test_a_signal_to_a_run_that_has_ended_is_unconsumed():
    async with Engine([app(sends), order]) as engine:
        started = await engine.send(run["7"])
        await engine.call_by_name("app", "code")
        await engine.call_by_name("app", "code")
        [listed] = [each async for each in engine.invocations(status="failed")]
        assert listed.unconsumed.recipient == started.id
