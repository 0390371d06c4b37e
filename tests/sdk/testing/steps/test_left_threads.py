"""A run that leaves a step's thread behind answers at once, and the next run that it excludes waits for the thread."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from typing import Literal

import pytest

from holdfast import (
    Context,
    ObjectContext,
    RetryPolicy,
    Service,
    SharedContext,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
)
from holdfast.testing import Engine, _driver
from holdfast_partition_processor.model import tables as t
from holdfast_proto.admin_pb2 import Cause
from tests.cluster.explaining import explain_in
from tests.sdk.testing.step_tools import detail_of
from tests.waiting import until

ONCE = RetryPolicy(max_attempts=1)


class Shop:
    """The write of the first price times out, and lasts until the gate opens."""

    def __init__(self) -> None:
        self.gate, self.begun, self.written = threading.Event(), list[int](), list[int]()
        product, flow, jobs = VirtualObject("product"), Workflow("flow"), Service("jobs")
        self.services = [product, flow, jobs]

        def publish(cents: int) -> None:
            self.begun.append(cents)
            assert len(self.begun) > 1 or self.gate.wait(60)
            self.written.append(cents)

        async def write(ctx: Context, cents: int) -> None:
            await ctx.step(timeout=60 if self.begun else 0.05, retry=ONCE)(publish, cents)

        async def tolerate(ctx: Context, cents: int) -> None:
            with suppress(TerminalError):
                await write(ctx, cents)

        @product.handler
        async def set_price(ctx: ObjectContext, cents: int) -> None:
            await tolerate(ctx, cents)

        @product.handler
        async def hold(ctx: ObjectContext) -> None:
            await ctx.sleep("1m")

        @product.shared
        async def read(ctx: SharedContext) -> str:
            return "read"

        @flow.main
        async def run(ctx: WorkflowContext, cents: int) -> None:
            await write(ctx, cents)

        @jobs.handler(idempotency_retention=0)
        async def sync(ctx: Context, cents: int) -> None:
            await tolerate(ctx, cents)

        @jobs.handler(cancel_running=True, per="all")
        async def latest(ctx: Context, cents: int) -> None:
            await tolerate(ctx, cents)

        self.set_price, self.read, self.run = set_price["tea"], read["tea"], run["tea"]
        self.hold, self.sync, self.latest = hold["tea"], sync, latest

    async def open_gate(self, engine: Engine) -> None:
        """Check that only the first write has begun, and that the second follows it without any time passing."""
        await engine.settle()
        now = engine.now
        assert len(self.begun) == 1
        self.gate.set()
        await until(lambda: len(self.written) >= 2)
        assert (self.written, engine.now) == (self.begun, now)


@pytest.fixture
def shop() -> Iterator[Shop]:
    shop = Shop()
    yield shop
    shop.gate.set()


@pytest.mark.parametrize("replay", ["never", "always"], ids=["pipelined", "replayed"])
async def test_queued_calls_wait_for_the_thread_and_shared_ones_do_not(
    shop: Shop, replay: Literal["never", "always"]
) -> None:
    async with Engine(shop.services, replay=replay) as engine:
        await engine.send(shop.hold)  # The calls that queue meanwhile are sent to the app together.
        first, second, _ = [await engine.send(shop.set_price, cents) for cents in (1, 2, 3)]
        await first.result()
        assert await engine.call(shop.read) == "read"
        [cause] = explain_in(engine, second.id).invocations[0].causes
        assert (cause.kind, cause.name, cause.other_id) == (Cause.STEP_THREAD, "publish", first.id)
        assert "'publish'" in detail_of(engine, second.id).invocation.waiting_for[0]
        await shop.open_gate(engine)


@pytest.mark.parametrize("event", ["nothing", "new leader", "cut connection", "cancelled call"])
async def test_a_later_call_waits_for_the_thread(shop: Shop, event: str) -> None:
    async with Engine(shop.services) as engine:
        await engine.call(shop.set_price, 1)
        if event == "new leader":
            await engine.crash("node")
        elif event == "cut connection":
            engine._driver.app.cut_sessions()
        elif event == "cancelled call":
            cancelled = await engine.send(shop.set_price, 9)
            await cancelled.cancel()
            with pytest.raises(TerminalError, match="cancelled"):
                await cancelled.result()
        await engine.send(shop.set_price, 2)
        await shop.open_gate(engine)


async def test_time_stands_still_while_the_test_awaits_a_call_behind_a_thread(shop: Shop) -> None:
    async with Engine(shop.services) as engine:
        await engine.call(shop.set_price, 1)
        now = engine.now
        asyncio.get_running_loop().call_later(0.1, shop.gate.set)
        await engine.call(shop.set_price, 2)
        assert (shop.written, engine.now) == ([1, 2], now)


async def test_a_hung_thread_holds_its_key_for_five_minutes(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_driver, "CLEANUP_SECONDS_MAX", 0.05)
    async with Engine(shop.services) as engine:
        await engine.call(shop.set_price, 1)
        now = engine.now
        await engine.call(shop.set_price, 2)
        assert (shop.written, engine.now - now) == ([2], timedelta(minutes=5))
        assert not list(engine._driver.node.storage.scan(t.LOCKS, b""))


async def test_a_kill_of_the_ended_run_frees_its_key(shop: Shop) -> None:
    async with Engine(shop.services) as engine:
        first = await engine.send(shop.set_price, 1)
        await first.result()
        assert [each.kind for each in explain_in(engine, first.id).invocations[0].causes] == [Cause.OWN_THREAD]
        await engine.send(shop.set_price, 2)
        await first.kill()
        await until(lambda: shop.written == [2])


async def test_the_next_run_of_a_singleton_waits(shop: Shop) -> None:
    async with Engine(shop.services) as engine:
        await engine.call(shop.sync, 1, idempotency_key="all")
        second = await engine.send(shop.sync, 2, idempotency_key="all")
        [cause] = explain_in(engine, second.id).invocations[0].causes
        assert (cause.kind, cause.name) == (Cause.STEP_THREAD, "publish")
        await shop.open_gate(engine)


async def test_a_reset_waits(shop: Shop) -> None:
    async with Engine(shop.services) as engine:
        failed = await engine.send(shop.run, 1)
        with pytest.raises(TerminalError):
            await failed.result()
        await failed.reset(force=True)
        await shop.open_gate(engine)


async def test_a_gathering_waits_through_a_change_of_leader(shop: Shop) -> None:
    async with Engine(shop.services) as engine:
        await engine.call(shop.latest, 1)
        await engine.send(shop.latest, 2)
        await engine.crash("node")
        await shop.open_gate(engine)


async def test_a_schedule_starts_its_next_run_after_the_thread(shop: Shop) -> None:
    async with Engine(shop.services) as engine:
        await engine.schedule("prices", shop.sync, input=1, every="1m", overlap="queue")
        await engine.advance("150s")
        await shop.open_gate(engine)
