"""An event is listed as unconsumed while nothing has received it, and no longer."""

from __future__ import annotations

import os
from typing import Any

import pytest

from holdfast import Context, Event, IngressError, Service, TerminalError, Workflow, WorkflowContext
from holdfast.testing import Engine
from tests.cluster.ingress.test_workflow_messages import post
from tests.sdk.testing.step_tools import unconsumed

paid, refunded = Event("paid", int), Event("refunded", int)


async def publish_all(engine: Engine, *values: int) -> None:
    for value in values:
        await engine.publish(paid["a"], value)
        await engine.settle()


@pytest.mark.parametrize("has_checkpoint", [False, True])
async def test_a_wait_removes_the_row_of_the_event_that_it_receives(has_checkpoint: bool) -> None:
    orders = Workflow("orders")

    @orders.main(on=paid)
    async def run(ctx: WorkflowContext, first: int) -> int:
        if first:
            await ctx.sleep("1h")
            if has_checkpoint:
                await ctx.checkpoint(0)
        return await ctx.wait_for(paid[ctx.key], since=began)

    async with Engine([orders]) as engine:
        await publish_all(engine, 1)
        await engine.advance("1s")
        began = engine.now
        await publish_all(engine, 2, 3)
        assert await unconsumed(engine) == [("event", "paid", 2), ("event", "paid", 3)]
        assert await engine.attach(run["a"]) == 2
        assert await unconsumed(engine) == [("event", "paid", 3)]


async def test_a_wait_after_a_reset_removes_the_row_of_an_event_that_came_after_the_failure() -> None:
    orders, is_fixed = Workflow("orders"), False

    def charge() -> None:
        if not is_fixed:
            raise TerminalError("declined")

    @orders.main(on=paid)
    async def run(ctx: WorkflowContext, first: int) -> int:
        await ctx.run(charge)
        return await ctx.wait_for(paid[ctx.key])

    async with Engine([orders]) as engine:
        first = await engine.publish(paid["a"], 1)
        await engine.advance("1s")
        await publish_all(engine, 2)
        assert await unconsumed(engine) == [("event", "paid", 2)]
        is_fixed = True
        await engine.reset(first.handlers["orders/run"])
        assert await engine.attach(run["a"]) == 2
        assert await unconsumed(engine) == []


@pytest.mark.parametrize("other", [refunded["a"], paid["b"]], ids=["name", "key"])
async def test_an_equal_value_of_another_name_or_key_leaves_the_row(other: Any) -> None:
    orders = Workflow("orders")

    @orders.main(on=paid)
    async def run(ctx: WorkflowContext, first: int) -> int:
        await ctx.sleep("1h")
        return await ctx.wait_for(other) if ctx.key == "a" else 0

    async with Engine([orders]) as engine:
        await publish_all(engine, 1, 2)
        await engine.publish(other, 2)
        assert await engine.attach(run["a"]) == 2
        assert await unconsumed(engine) == [("event", "paid", 2)]


# ------------------------------------------------------------ another value under a used idempotency key

shop, bid = Service("shop"), Event("bid", dict[str, int], retention="1m")
FIRST, REORDERED, OTHER = {"b": 1, "a": 2}, {"a": 2, "b": 1}, {"b": 1, "a": 3}


@shop.handler
async def announce(ctx: Context, value: dict[str, int]) -> bool:
    return (await ctx.publish(bid["a"], value, idempotency_key="k")).previously_accepted


@shop.handler
async def announce_and_end(ctx: Context, value: dict[str, int]) -> None:
    ctx.publish(bid["a"], value, idempotency_key="k")


@pytest.mark.parametrize("after", ["1s", "1h"], ids=["kept", "expired"])
@pytest.mark.parametrize("is_first_by_handler", [False, True])
async def test_another_value_is_listed_for_a_handler_and_refused_for_a_client(
    is_first_by_handler: bool, after: str
) -> None:
    async with Engine([shop]) as engine:
        await (
            engine.call(announce, FIRST)
            if is_first_by_handler
            else engine.publish(bid["a"], FIRST, idempotency_key="k")
        )
        await engine.advance(after)
        for same in (FIRST, REORDERED):
            assert await engine.call(announce, same)
            assert (await engine.publish(bid["a"], same, idempotency_key="k")).previously_accepted
        with pytest.raises(IngressError) as refusal:
            await engine.publish(bid["a"], OTHER, idempotency_key="k")
        assert (refusal.value.code, await unconsumed(engine)) == (422, [])
        assert await engine.call(announce, OTHER)
        assert await unconsumed(engine) == [("event", "bid", OTHER)]


async def test_another_value_is_listed_if_its_publisher_has_ended() -> None:
    async with Engine([shop]) as engine:
        for value in (FIRST, OTHER):
            await engine.call(announce_and_end, value)
        assert await unconsumed(engine) == [("event", "bid", OTHER)]
        assert [each.handler async for each in engine.invocations(status="failed")] == ["announce_and_end"]


async def test_json_over_http_may_have_other_blanks_and_order_than_a_handlers() -> None:
    async with Engine([shop]) as engine:
        status, _ = await post(engine, "/holdfast/events/bid/a", '{"b": 1, "a": 2}', **{"idempotency-key": "k"})
        assert status < 300
        assert await engine.call(announce, REORDERED)
        assert await unconsumed(engine) == []


class Salted:
    def encode(self, data: bytes) -> bytes:
        return os.urandom(8) + data

    def decode(self, data: bytes) -> bytes:
        return data[8:]


async def test_values_that_a_codec_has_encoded_are_not_compared() -> None:
    async with Engine([shop], codec=Salted()) as engine:
        assert [await engine.call(announce, FIRST) for _ in range(2)] == [False, True]
        assert await unconsumed(engine) == []
