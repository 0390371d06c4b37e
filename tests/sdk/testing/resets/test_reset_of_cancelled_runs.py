"""A reset repairs a paused run without overturning its cancellation, and still restarts a deadline."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest

from holdfast import Context, Event, RetryPolicy, Service, TerminalError
from holdfast.testing import Engine
from holdfast_partition_processor.machine.ending import stopping
from holdfast_partition_processor.machine.invocation import signals
from holdfast_partition_processor.machine.reset import plan
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.tables import sortable_id
from holdfast_proto.names.identifiers import decode_invocation_id
from tests.sdk.testing.resets.test_reset import rows

shop, withdrawn = Service("shop", retry=RetryPolicy(max_attempts=1)), Event("withdrawn")
ledger: list[str] = []
bugs: set[str] = set()


@pytest.fixture(autouse=True)
def new_ledger() -> None:
    ledger.clear()
    bugs.add("cleanup")


def act(effect: str) -> None:
    ledger.append(effect)


def clean_up() -> None:
    if bugs:
        raise KeyError("a bug")


@shop.handler(deadline="1h")
async def order(ctx: Context) -> None:
    await ctx.run(act, "reserve")
    await ctx.signal("go", str)
    await ctx.run(act, "charge")


@shop.handler(deadline="1h")
async def bill(ctx: Context) -> None:
    ctx.cancel_on(withdrawn["bill"])
    try:
        await ctx.run(act, "draft")
        await ctx.signal("go", str)
        await ctx.run(act, "charge")
    except TerminalError:
        if bugs:  # It outlasts two more cancellations, like a handler that has no worker.
            with suppress(TerminalError):
                await ctx.sleep("1d")
            with suppress(TerminalError):
                await ctx.sleep("1d")
            await ctx.sleep("1d")
        raise


@shop.handler
def bill_in_thread(ctx: Context) -> None:
    try:
        ctx.run(act, "draft").result()
        ctx.signal("go", str).result()
    finally:
        clean_up()


@shop.handler
async def place(ctx: Context) -> None:
    try:
        await ctx.call(order)
    except TerminalError:
        await ctx.run(clean_up)
        raise


def row_of(engine: Engine, handle: Any) -> Invocation:
    sub = sortable_id(decode_invocation_id(handle.id))
    return next(filter(None, (each.storage.get_invocation(sub) for each in engine._driver.node.processors.values())))


async def paused_after(engine: Engine, causes: str, handler: Any = bill) -> Any:
    handle = await engine.send(handler)
    for cause in causes.split():
        await engine.settle()
        if cause == "deadline":
            await engine.advance("2h")
        elif cause == "event":
            await engine.publish(withdrawn["bill"])
        else:
            await handle.cancel()
    await engine.settle()
    await handle.pause()
    await engine.settle()
    return handle


@pytest.mark.parametrize("start", [1, "act"])
@pytest.mark.parametrize("causes", ["client", "event", "client deadline", "event deadline", "deadline client"])
async def test_a_requested_cancellation_outlasts_two_resets(causes: str, start: int | str) -> None:
    async with Engine([shop]) as engine:
        handle = await paused_after(engine, causes)
        assert row_of(engine, handle).was_cancel_requested
        await handle.reset(from_step=start)
        await engine.settle()
        await handle.pause()
        await engine.settle()
        assert row_of(engine, handle).was_cancel_requested
        await engine.signal(handle.id, "go", "")
        bugs.clear()
        await handle.reset(from_step=1)
        with pytest.raises(TerminalError) as raised:
            await handle.result()
        assert (raised.value.code, ledger) == (409, ["draft"])


async def test_a_cancellation_that_precedes_the_cut_is_kept_although_the_handler_had_not_seen_it() -> None:
    async with Engine([shop]) as engine:
        handle = await paused_after(engine, "client")
        await handle.reset(from_step=1)  # The cancellation becomes entry 1.
        await engine.settle()
        await handle.pause()
        await engine.settle()
        bugs.clear()
        await handle.reset(from_step=2)
        await engine.settle()
        assert ((await handle.status()).status, ledger) == ("failed", ["draft"])


async def test_a_def_handler_begins_no_step_before_it_gets_the_cancellation() -> None:
    async with Engine([shop]) as engine:
        handle = await paused_after(engine, "client", bill_in_thread)
        bugs.clear()
        await handle.reset(from_step=1)
        await engine.settle()
        assert ((await handle.status()).status, ledger) == ("failed", ["draft"])


async def test_a_deadline_alone_starts_again() -> None:
    async with Engine([shop]) as engine:
        handle = await paused_after(engine, "deadline")
        assert not row_of(engine, handle).was_cancel_requested
        await handle.reset(from_step=1)
        await engine.signal(handle.id, "go", "")
        await engine.settle()
        assert ledger == ["draft", "draft", "charge"]


async def test_a_callee_that_was_cancelled_with_its_caller_stays_ended() -> None:
    async with Engine([shop]) as engine:
        handle = await paused_after(engine, "client", place)
        bugs.clear()
        await handle.reset(from_step=3, force=True)
        await engine.settle()
        assert ((await handle.status()).status, ledger) == ("failed", ["reserve"])
        assert await rows(engine, "SELECT count(*) FROM sys_invocation WHERE target_handler_name = 'order'") == [[1]]


async def test_format_6_decides_as_replicas_of_that_release_do(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (plan, signals, stopping):
        monkeypatch.setattr(module, "KEPT_CANCELLATIONS_FORMAT", 1_000)
    async with Engine([shop]) as engine:
        handle = await paused_after(engine, "client deadline client")
        assert not row_of(engine, handle).was_cancel_requested
        assert "drops the cancellation" in str((await handle.reset(from_step=1)).warnings)
        await engine.signal(handle.id, "go", "")
        await engine.settle()
        assert ledger[-1] == "charge"


async def test_the_reset_of_a_run_that_has_ended_as_cancelled_says_so() -> None:
    async with Engine([shop]) as engine:
        handle = await paused_after(engine, "client")
        bugs.clear()
        await handle.resume()
        await engine.settle()
        assert "was cancelled" in str((await handle.reset(force=True, dry_run=True)).warnings)
