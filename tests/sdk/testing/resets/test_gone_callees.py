"""A reset neither repeats a call whose callee is gone, nor lets the handler take it for one that has failed."""

from __future__ import annotations

from typing import Any

import pytest

from holdfast import Cancelled, Context, IngressError, Service, TerminalError, Workflow, WorkflowContext
from holdfast.testing import Engine
from holdfast_cluster.embedding.in_memory.admin import InMemoryAdmin
from tests.sdk.testing.step_tools import detail_of, unconsumed


class Shop:
    """An order that falls back to a second card. Its payment takes a minute, and others may share it."""

    def __init__(self, how: str) -> None:
        self.ledger: list[str] = []
        self.is_fixed = True
        bank, orders = Service("bank", idempotency_retention="1d"), Workflow("orders")
        self.services = [bank, orders]

        def ship() -> None:
            if not self.is_fixed:
                raise TerminalError("unknown country")

        @bank.handler
        async def pay(ctx: Context) -> None:
            await ctx.sleep("1m")
            await ctx.run(self.ledger.append, "first card")

        @orders.main
        async def place(ctx: WorkflowContext) -> None:
            await ctx.run(lambda: None, name="begin")
            keyed = ctx.options(idempotency_key="invoice")
            try:
                if how == "call":
                    await keyed.call(pay)
                elif how == "attach":
                    keyed.send(pay)
                    await ctx.attach(pay, idempotency_key="invoice")
                else:
                    keyed.send(pay)
            except Cancelled:
                raise
            except TerminalError:
                await ctx.run(self.ledger.append, "second card")
            await ctx.run(ship)

        self.pay, self.place = pay, place

    async def cancelled_order(self, engine: Engine) -> Any:
        order = await engine.send(self.place["o"])
        await engine.settle()
        await engine.send(self.pay, idempotency_key="invoice")
        await order.cancel()
        return order

    async def order_that_joins_late(self, engine: Engine) -> Any:
        """Its journal suggests that the key lasts for another 22 hours, but it has expired."""
        await engine.send(self.pay, idempotency_key="invoice")
        await engine.advance("23h")
        self.is_fixed = False
        order = await engine.send(self.place["o"])
        await engine.advance("2h")
        self.is_fixed = True
        return order


async def pause_of(engine: Engine, order: Any) -> str:
    await engine.advance("1h")
    [paused] = [each async for each in engine.invocations(status="paused")]
    assert paused.id == order.id
    return str(detail_of(engine, order.id).invocation.last_failure)


@pytest.mark.parametrize("how", ["call", "attach"])
async def test_a_kept_call_gets_the_result_of_a_callee_that_is_retained(how: str) -> None:
    shop = Shop(how)
    async with Engine(shop.services) as engine:
        order = await shop.cancelled_order(engine)
        await engine.advance("1h")
        await order.reset()
        await order.result()
        assert shop.ledger == ["first card"]


@pytest.mark.parametrize("how", ["call", "attach"])
async def test_a_kept_call_whose_callee_is_gone_needs_force_and_then_pauses(how: str) -> None:
    shop = Shop(how)
    async with Engine(shop.services) as engine:
        order = await shop.cancelled_order(engine)
        await engine.advance("2d")
        with pytest.raises(IngressError, match="no longer retained"):
            await order.reset()
        await order.reset(force=True)
        assert "outcome is unknown" in await pause_of(engine, order)
        await order.resume()
        assert "outcome is unknown" in await pause_of(engine, order)
        assert shop.ledger == ["first card"]
        await order.reset(from_step="begin", force=True)
        await engine.advance("1h")
        await order.result()
        assert shop.ledger == ["first card", "first card"]


@pytest.mark.parametrize("how", ["call", "send"])
async def test_a_dropped_call_is_repeated_only_with_force_if_its_callee_is_gone(how: str, monkeypatch) -> None:
    async def none_is_gone(self: InMemoryAdmin, ids: list[bytes]) -> set[bytes]:
        return set()

    shop = Shop(how)
    async with Engine(shop.services) as engine:
        order = await shop.order_that_joins_late(engine)
        with pytest.raises(IngressError, match="no longer retained"):
            await order.reset(from_step="begin")
        monkeypatch.setattr(InMemoryAdmin, "_find_gone", none_is_gone)  # As in a job, or if it expires just afterwards.
        await order.reset(from_step="begin")
        if how == "call":
            assert "outcome is unknown" in await pause_of(engine, order)
        else:
            await order.result()
            assert await unconsumed(engine) == [("call", "invoice", None)]
        assert shop.ledger == ["first card"]
        await order.reset(from_step="begin", force=True)
        await engine.advance("1h")
        assert shop.ledger == ["first card", "first card"]
