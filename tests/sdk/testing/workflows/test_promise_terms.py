"""A promise that is resolved while its key has no run is for a run that starts soon, never for a much later one."""

from __future__ import annotations

import asyncio

import pytest

from holdfast import TerminalError, Workflow, WorkflowContext, WorkflowSharedContext
from holdfast.testing import Engine
from holdfast_partition_processor.model import tables as t
from tests.sdk.testing.step_tools import unconsumed

expense = Workflow("expense", workflow_completion_retention="1h", journal_retention="3h")


@expense.main
async def run(ctx: WorkflowContext) -> str:
    try:
        async with asyncio.timeout(60):
            return await ctx.promise("approved", str)
    except TimeoutError:
        return "expired"


@expense.handler
async def approve(ctx: WorkflowSharedContext, who: str) -> None:
    await ctx.promise("approved", str).resolve(who)


def rows(engine: Engine) -> int:
    storage = engine._driver.node.storage
    return len([*storage.scan(t.PROMISE_TERMS, b""), *storage.scan_groups(t.PROMISES, b"")])


@pytest.mark.parametrize("later", ["2h", "20d"])  # While the journal is retained, and after.
async def test_a_late_click_is_refused_and_the_next_run_gets_its_own(later: str) -> None:
    async with Engine([expense]) as engine:
        assert await engine.call(run["ada"]) == "expired"
        await engine.advance(later)
        with pytest.raises(TerminalError) as caught:
            await engine.call(approve["ada"], "late")
        assert caught.value.code == 410
        handle = await engine.send(run["ada"])
        await engine.call(approve["ada"], "grace")
        assert await handle.result() == "grace"
        await engine.advance("9h")
        assert rows(engine) == 0
        await engine.call(approve["ada"], "early")
        assert await engine.call(run["ada"]) == "early"


async def test_an_early_result_waits_for_the_retention_and_then_belongs_to_the_run() -> None:
    async with Engine([expense]) as engine:
        await engine.call(approve["ada"], "early")
        await engine.advance("59m")
        handle = await engine.send(run["ada"], delay="1d")
        assert await handle.result() == "early"
        assert await unconsumed(engine) == []


async def test_a_result_that_no_run_claims_is_deleted_and_reported() -> None:
    async with Engine([expense]) as engine:
        await engine.call(approve["ada"], "first")
        assert await engine.call(run["ada"]) == "first"
        await engine.advance("4h")
        await engine.call(approve["ada"], "second click")
        await engine.crash("node")
        await engine.advance("62m")
        assert await unconsumed(engine) == [("promise", "approved", "second click")]
        assert await engine.call(run["ada"]) == "expired"
        await engine.advance("31d")
        assert rows(engine) == 0


async def test_a_late_click_during_the_retention_does_not_admit_later_ones() -> None:
    async with Engine([expense]) as engine:
        assert await engine.call(run["ada"]) == "expired"
        await engine.call(approve["ada"], "late")
        await engine.advance("20d")
        with pytest.raises(TerminalError, match="too late"):
            await engine.call(approve["ada"], "later")
        assert await engine.call(run["ada"]) == "expired"


async def test_a_second_click_on_a_used_link_is_refused() -> None:
    async with Engine([expense]) as engine:
        for key in ("ada", "bob"):
            await engine.call(approve[key], "grace")
            assert await engine.call(run[key]) == "grace"
        await engine.advance("4h")
        with pytest.raises(TerminalError, match="too late"):
            await engine.call(approve["ada"], "grace")
        handle = await engine.send(run["ada"])
        await engine.call(approve["ada"], "grace")
        assert await handle.result() == "grace"
        await engine.advance("9h")
        assert (rows(engine), await unconsumed(engine)) == (0, [])


async def test_a_click_for_an_ended_run_is_listed() -> None:
    async with Engine([expense]) as engine:
        assert await engine.call(run["ada"]) == "expired"
        await engine.call(approve["ada"], "late")
        assert await unconsumed(engine) == [("promise", "approved", "late")]
