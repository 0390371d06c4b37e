"""Giving up a call spares a callee for which the handler still waits through the same idempotency key."""

import asyncio
from contextlib import suppress

import pytest

from holdfast import Cancelled, Context, Service
from holdfast.testing import Engine
from tests.sdk.testing.recordings import app

pytestmark = pytest.mark.parametrize("replay", ["never", "always"])
bank = Service("bank")
ledger: list[str] = []


async def note(what: str) -> None:
    ledger.append(what)


@bank.handler
async def transfer(ctx: Context, name: str) -> None:
    try:
        await ctx.sleep(10)
    except Cancelled:
        await ctx.sleep(1)
        await ctx.run(note, f"recalled {name}")
        raise
    await ctx.run(note, f"paid {name}")


async def ledger_of(code, replay):
    ledger.clear()
    async with Engine([app(code), bank], replay=replay) as engine:
        await engine.call_by_name("app", "code")
        await engine.advance(60)
    return sorted(ledger)


@pytest.mark.parametrize(("tries", "end"), [(2, "recalled a"), (3, "paid a")])
async def test_only_the_last_timeout_cancels_a_repeated_call(tries, end, replay):
    async def code(ctx: Context) -> None:
        for _ in range(tries):
            with suppress(TimeoutError):
                await asyncio.wait_for(ctx.call(transfer, "a", idempotency_key="a"), 4)

    assert await ledger_of(code, replay) == [end]


async def test_a_call_with_another_key_spares_nothing(replay):
    async def code(ctx: Context) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(ctx.call(transfer, "a", idempotency_key="a"), 4)
        await ctx.call(transfer, "b", idempotency_key="b")

    assert await ledger_of(code, replay) == ["paid b", "recalled a"]


async def test_calls_that_are_given_up_together_cancel_their_callee_once(replay):
    async def code(ctx: Context) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*(ctx.call(transfer, "a", idempotency_key="a") for _ in "12")), 4)

    assert await ledger_of(code, replay) == ["recalled a"]
