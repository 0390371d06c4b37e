"""`only_failed` repeats the failed ones of parallel steps, judged by who has been paid."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest

from holdfast import Context, IngressError, Service, TerminalError, saga
from holdfast.testing import Engine

payroll = Service("payroll")
paid: list[str] = []
reports: list[int] = []
blocked: set[str] = set()


async def pay(name: str) -> None:
    if name in blocked:
        raise TerminalError("the account is blocked")
    paid.append(name)


def report(failures: int) -> None:
    reports.append(failures)


async def conclude(ctx: Context, results: list[Any]) -> None:
    failures = sum(isinstance(each, TerminalError) for each in results)
    await ctx.run(report, failures)
    if failures:
        raise TerminalError("payments have failed")


@payroll.handler
async def pay_one(ctx: Context, name: str) -> None:
    await ctx.run(pay, name)


@payroll.handler
async def in_steps(ctx: Context) -> None:
    with suppress(TerminalError):
        await ctx.run(pay, "x")  # This failure is not among the parallel ones, so it is kept.
    await conclude(ctx, await asyncio.gather(*(ctx.run(pay, name) for name in "abcde"), return_exceptions=True))


@payroll.handler
async def in_calls(ctx: Context) -> None:
    await conclude(ctx, await asyncio.gather(*(ctx.call(pay_one, name) for name in "abcde"), return_exceptions=True))


@payroll.handler
async def in_tasks(ctx: Context, turns: list[str]) -> None:
    async def one(name: str) -> None:
        try:
            await ctx.step(name=f"pay {name}")(pay, name)
        except TerminalError:
            await ctx.run(lambda: None, name="complain")
            raise

    results: list[Any] = []
    for turn in turns:
        results += await asyncio.gather(*map(one, turn), return_exceptions=True)
    await conclude(ctx, results)


@payroll.handler
def in_thread(ctx: Context) -> None:
    failures = 0
    for payment in [ctx.run(pay, name) for name in "abcde"]:
        try:
            payment.result()
        except TerminalError:
            failures += 1
    ctx.run(report, failures).result()
    if failures:
        raise TerminalError("payments have failed")


@payroll.handler
async def in_batches(ctx: Context, batches: list[str]) -> None:
    results: list[Any] = []
    for batch in batches:
        results += await asyncio.gather(*(ctx.run(pay, name) for name in batch), return_exceptions=True)
    await conclude(ctx, results)


@payroll.handler
async def in_named_batches(ctx: Context, batches: list[str]) -> None:
    results: list[Any] = []
    for batch in batches:
        payments = [ctx.step(name=f"pay {name}")(pay, name) for name in batch]
        results += await asyncio.gather(*payments, return_exceptions=True)
    await conclude(ctx, results)


@payroll.handler
async def in_saga(ctx: Context) -> None:
    async with saga(ctx) as steps:
        steps.undo(report, -1)
        await conclude(ctx, await asyncio.gather(*(ctx.run(pay, name) for name in "abcde"), return_exceptions=True))


@asynccontextmanager
async def failed(*call: Any) -> AsyncIterator[Any]:
    paid.clear()
    reports.clear()
    blocked.update("xbd")
    async with Engine([payroll]) as engine:
        handle = await engine.send(*call)
        with pytest.raises(TerminalError):
            await handle.result()
        blocked.clear()
        yield handle


@pytest.mark.parametrize(
    "call", [[in_steps], [in_calls], [in_tasks, ["abcde"]], [in_thread], [in_batches, ["ac", "bde"]]]
)
async def test_everybody_is_paid_once_even_if_it_takes_two_resets(call: list[Any]) -> None:
    async with failed(*call) as handle:
        blocked.add("d")
        with pytest.raises(IngressError, match=r"later steps run again[^;]*report"):
            await handle.reset(only_failed=True)
        assert (await handle.reset(only_failed=True, force=True)).repeated_steps[-1] == "report"
        with pytest.raises(TerminalError):
            await handle.result()
        blocked.clear()
        assert not (await handle.reset(only_failed=True, force=True)).new_references
        await handle.result()
        assert (sorted(paid), reports) == (list("abcde"), [2, 1, 0])


@pytest.mark.parametrize(
    ("call", "reason"),
    [
        ([in_tasks, ["abd", "ce"]], "done twice"),
        ([in_batches, ["abd", "ce"]], "done twice"),
        ([in_named_batches, ["abd", "ce"]], "done twice"),
        ([in_batches, list("abcde")], "beside others"),
        ([in_saga], "a saga was undone"),
    ],
)
async def test_force_neither_repeats_a_payment_nor_keeps_an_undone_one(call: list[Any], reason: str) -> None:
    async with failed(*call) as handle:
        with pytest.raises(IngressError, match=reason):
            await handle.reset(only_failed=True, force=True)
        assert "--only-failed" not in str((await handle.reset(force=True, dry_run=True)).warnings)


async def test_other_resets_advise_the_option_and_no_start_that_pays_twice() -> None:
    async with failed(in_batches, ["abcde"]) as handle:
        advice = str((await handle.reset(force=True, dry_run=True)).warnings)
        assert ("--only-failed" in advice, "--from" in advice) == (True, False)
        with pytest.raises(IngressError, match="--only-failed"):
            await handle.reset(from_step=2)
        with pytest.raises(IngressError) as refused:
            await handle.reset(from_step=2, only_failed=True, force=True)
        assert refused.value.code == 400


async def test_the_plan_names_the_failures_of_an_earlier_batch_which_it_keeps() -> None:
    async with failed(in_batches, ["ab", "cd"]) as handle:
        with pytest.raises(IngressError, match=r"earlier failure of pay \(entry 2\) is kept"):
            await handle.reset(only_failed=True)
