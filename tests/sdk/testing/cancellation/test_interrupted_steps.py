"""A cancellation interrupts the coroutines of the steps that it leaves without a waiter."""

from __future__ import annotations

import asyncio

import pytest

from holdfast import Cancelled, Context, Service, TerminalError, saga
from holdfast.testing import Engine
from tests.waiting import until


class Bank:
    def __init__(self) -> None:
        self.service, self.events, self.release = Service("bank"), [], asyncio.Event()

    async def pay(self) -> None:
        self.events.append("paying")
        try:
            await self.release.wait()
            self.events.append("paid")
        except asyncio.CancelledError:
            await asyncio.sleep(0.02)
            self.events.append("rolled back")
            raise

    async def refund(self) -> None:
        self.events.append("refunded")

    async def cancel(self, handler, *, then_releases: bool = False) -> list[str]:
        async with Engine([self.service], replay="never") as engine:
            handle = await engine.send(handler)
            await until(lambda: self.events)
            await engine.cancel(handle.id)
            if then_releases:
                await until(lambda: "cancelled" in self.events)
                await asyncio.sleep(0.05)
                self.release.set()
            await until(lambda: "refunded" in self.events)
            self.release.set()
            with pytest.raises(TerminalError):
                await handle.result()
        return [event for event in self.events if event != "cancelled"]


@pytest.mark.parametrize("options", [{}, {"timeout": 600}])
@pytest.mark.parametrize("is_async", [True, False])
async def test_the_cleanup_begins_when_the_interrupted_step_has_ended(options, is_async) -> None:
    bank = Bank()

    async def on_loop(ctx: Context) -> None:
        try:
            await asyncio.gather(ctx.step(**options)(bank.pay))
        except Cancelled:
            await ctx.run(bank.refund)
            raise

    def in_thread(ctx: Context) -> None:
        try:
            ctx.step(**options)(bank.pay).result()
        except Cancelled:
            ctx.run(bank.refund).result()
            raise

    handler = bank.service.handler(on_loop if is_async else in_thread)
    assert await bank.cancel(handler) == ["paying", "rolled back", "refunded"]


@pytest.mark.parametrize("protection", ["saga", "shield"])
async def test_a_step_in_a_saga_or_under_a_shield_is_not_interrupted(protection) -> None:
    bank = Bank()

    @bank.service.handler
    async def in_saga(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(bank.refund)
            try:
                await ctx.run(bank.pay)
            finally:
                bank.events.append("cancelled")

    @bank.service.handler
    async def shielded(ctx: Context) -> None:
        payment = ctx.run(bank.pay)
        try:
            await asyncio.shield(payment)
        finally:
            bank.events.append("cancelled")
            await payment
            await ctx.run(bank.refund)

    events = await bank.cancel(in_saga if protection == "saga" else shielded, then_releases=True)
    assert events == ["paying", "paid", "refunded"]
