"""Concurrency and rate limits through the public API, on the test engine."""

from __future__ import annotations

import asyncio
from collections import Counter
from datetime import timedelta

import pytest

from holdfast import (
    Context,
    DefinitionError,
    Limit,
    ObjectContext,
    RetryPolicy,
    Service,
    TerminalError,
    VirtualObject,
)
from holdfast.testing import Engine, HandlerFailed
from holdfast_partition_processor.endpoints.discovery import DiscoveryError
from tests.waiting import until


class Work:
    """Steps that run until the test calls `finish`."""

    def __init__(self) -> None:
        self.running: list[str] = []
        self.started: list[str] = []
        self.ended = 0
        self.most = 0
        self._go = asyncio.Semaphore(0)

    async def do(self, name: str) -> None:
        self.running.append(name)
        self.started.append(name)
        self.most = max(self.most, len(self.running))
        await self._go.acquire()
        self.running.remove(name)
        self.ended += 1

    def finish(self, count: int = 1) -> None:
        for _ in range(count):
            self._go.release()


async def test_limit_caps_concurrency_and_all_calls_run_in_order() -> None:
    work, service = Work(), Service("worker")

    @service.handler(limit=2)
    async def do(ctx: Context, name: str) -> None:
        await ctx.run(work.do, name)

    async with Engine([service]) as engine:
        for number in range(6):
            await engine.send(do, str(number))
        for ended in range(5):
            await until(lambda: len(work.running) == 2)
            work.finish()
            await until(lambda ended=ended: work.ended == ended + 1)
        work.finish()
        await until(lambda: work.ended == 6)
        assert work.most == 2
        assert work.started == list("012345")


async def test_each_tenant_has_a_limit_of_its_own() -> None:
    work, service = Work(), Service("worker")

    @service.handler(limit=Limit(1, "tenant:{input.tenant}"))
    async def do(ctx: Context, order: dict[str, str]) -> None:
        await ctx.run(work.do, order["tenant"])

    async with Engine([service]) as engine:
        for tenant in "aabbb":
            await engine.send(do, {"tenant": tenant})
        await until(lambda: len(work.running) == 2)
        assert sorted(work.running) == ["a", "b"]
        work.finish(5)
        await until(lambda: work.ended == 5)
        assert Counter(work.started) == {"a": 2, "b": 3}


async def test_busy_tenant_does_not_delay_a_quiet_one() -> None:
    work, service = Work(), Service("worker")

    @service.handler(limit=1, fair="{input}")
    async def do(ctx: Context, tenant: str) -> None:
        await ctx.run(work.do, tenant)

    async with Engine([service]) as engine:
        for tenant in ["big"] * 8 + ["small"]:
            await engine.send(do, tenant)
        await engine.send(do, "urgent", headers={"x-holdfast-priority": "high"})
        work.finish(10)
        await until(lambda: work.ended == 10)
        assert work.started[:4] == ["big", "urgent", "big", "small"]


async def test_lower_priorities_are_not_starved() -> None:
    """One permit in ten goes to a lower priority, although high-priority calls are always waiting here."""
    work, service = Work(), Service("worker")

    @service.handler(limit=1)
    async def do(ctx: Context, name: str) -> None:
        await ctx.run(work.do, name)

    async with Engine([service]) as engine:
        for name in ("low", "normal"):
            await engine.send(do, "urgent", headers={"x-holdfast-priority": "high"})
            await engine.send(do, name, headers={"x-holdfast-priority": name})
        for _ in range(5):
            await engine.send(do, "urgent", headers={"x-holdfast-priority": "high"})
        for count in range(1, 41):
            await engine.send(do, "urgent", headers={"x-holdfast-priority": "high"})
            work.finish()
            await until(lambda count=count: work.ended == count)
        assert sorted(name for name in work.started if name != "urgent") == ["low", "normal"]
        assert set(work.started[:10]) == {"urgent"}, "they come first"
        work.finish(50)
        await until(lambda: work.ended == 49)
        assert work.most == 1


async def test_call_waiting_for_its_tenant_holds_no_shared_permit() -> None:
    work, service = Work(), Service("worker")

    @service.handler(limit=[Limit(2, "model"), Limit(1, "tenant:{input}")])
    async def do(ctx: Context, tenant: str) -> None:
        await ctx.run(work.do, tenant)

    async with Engine([service]) as engine:
        for tenant in "aaaab":
            await engine.send(do, tenant)
        await until(lambda: work.running == ["a", "b"])
        work.finish(5)
        await until(lambda: work.ended == 5)


async def test_steps_of_all_invocations_share_a_limit() -> None:
    work, service = Work(), Service("worker")
    bank = Limit(2, "bank")

    @service.handler
    async def do(ctx: Context, name: str) -> None:
        await asyncio.gather(*(ctx.step(limit=bank)(work.do, name + number) for number in "123"))

    @service.handler(limit=bank)
    async def alone(ctx: Context, name: str) -> None:
        await ctx.step(limit=bank)(work.do, name)  # Its handler already holds the permit.

    async with Engine([service]) as engine:
        for name in "ab":
            await engine.send(do, name)
        await until(lambda: len(work.running) == 2)
        await engine.send(alone, "c")
        for ended in range(7):
            await until(lambda ended=ended: len(work.running) == min(2, 7 - ended))
            work.finish()
            await until(lambda ended=ended: work.ended == ended + 1)
        assert work.most == 2
        assert sorted(work.started) == ["a1", "a2", "a3", "b1", "b2", "b3", "c"]


async def test_failed_step_releases_its_permit_until_the_retry() -> None:
    started: list[str] = []
    service = Service("worker")

    async def once(name: str) -> None:
        started.append(name)
        if started.count(name) == 1:
            raise OSError("not yet")

    @service.handler
    async def do(ctx: Context, names: str) -> None:
        await asyncio.gather(*(ctx.step(limit=Limit(1, "bank"))(once, name) for name in names))

    async with Engine([service]) as engine:
        await engine.call(do, "ab")
        await engine.call(do, "c")
    assert sorted(started) == ["a", "a", "b", "b", "c", "c"]


async def test_steps_beyond_the_permit_request_limit_all_run() -> None:
    service = Service("worker")

    @service.handler
    async def do(ctx: Context, count: int) -> int:
        return sum(await asyncio.gather(*(ctx.step(limit=Limit(30, "bank"))(int, 1) for _ in range(count))))

    async with Engine([service]) as engine:
        assert await engine.call(do, 250) == 250


@pytest.mark.parametrize(
    ("limit", "problem"),
    [
        (Limit(rate="5/s"), "needs a name"),
        (Limit(1, "tenant:{input}"), "make it an f-string"),
        (3, "a Limit or the name of one"),
    ],
)
async def test_invalid_step_limit_is_refused(limit: Limit, problem: str) -> None:
    service = Service("worker", retry=RetryPolicy(max_attempts=1), on_max_attempts="kill")

    @service.handler
    async def do(ctx: Context) -> None:
        await ctx.step(limit=limit)(print)

    async with Engine([service]) as engine:
        with pytest.raises(HandlerFailed, match=problem):
            await engine.call(do)


async def test_idempotency_key_without_retention_coalesces_concurrent_calls() -> None:
    ended: list[str] = []
    service = Service("worker")

    @service.handler(idempotency_retention=0)
    async def refresh(ctx: Context, customer: str) -> int:
        await ctx.sleep(60)
        await ctx.run(ended.append, customer)
        return len(ended)

    async with Engine([service]) as engine:
        for run in (1, 2):
            handles = [await engine.send(refresh, "ada", idempotency_key="ada") for _ in range(3)]
            assert [handle.previously_accepted for handle in handles] == [False, True, True]
            await engine.advance("2 min")
            assert [await handle.result() for handle in handles] == [run] * 3


async def test_delayed_send_debounces_changes() -> None:
    documents, indexed = VirtualObject("documents"), list[str]()

    @documents.handler
    async def changed(ctx: ObjectContext, text: str) -> None:
        change = await ctx.get("changes", int, 0) + 1
        ctx.set("changes", change)
        ctx.options(delay="5s").send(index[ctx.key], text, change)

    @documents.handler
    async def index(ctx: ObjectContext, text: str, change: int) -> None:
        if change == await ctx.get("changes", int, 0):
            await ctx.run(indexed.append, text)

    async with Engine([documents]) as engine:
        for text in "abc":
            await engine.call(changed["x"], text)
            await engine.advance("3s")
        assert indexed == []
        await engine.advance("3s")
        await engine.call(changed["x"], "d")
        await engine.advance("6s")
    assert indexed == ["c", "d"]


async def test_rate_caps_starts_per_period() -> None:
    started: list[timedelta] = []
    service = Service("worker")

    @service.handler(rate="3/m")
    async def do(ctx: Context) -> None:
        started.append(timedelta())

    async with Engine([service]) as engine:
        sent = [await engine.send(do) for _ in range(7)]
        await engine.advance("59s")
        assert len(started) == 3
        await engine.advance("2s")
        assert len(started) == 6
        await engine.advance("1m")
        assert [await one.result() for one in sent] == [None] * 7


async def test_woken_call_does_not_wait_behind_a_rate_limited_lower_priority() -> None:
    ended: list[str] = []
    service = Service("worker")

    @service.handler(rate="10/h")
    async def do(ctx: Context, name: str) -> None:
        await ctx.sleep(60)
        ended.append(name)

    async with Engine([service]) as engine:
        for _ in range(35):
            await engine.send(do, "urgent", headers={"x-holdfast-priority": "high"})
        for _ in range(2):
            await engine.send(do, "low", headers={"x-holdfast-priority": "low"})
        await engine.advance("65m")
        assert sorted(ended) == ["low"] + ["urgent"] * 19


async def test_sleeping_handler_holds_no_permit_and_does_not_expire() -> None:
    service = Service("worker")

    @service.handler(limit=1, expires="1h")
    async def do(ctx: Context, hours: int) -> int:
        await ctx.sleep(hours * 3600)
        return hours

    async with Engine([service]) as engine:
        sleeper = await engine.send(do, 30)
        await engine.advance("2h")
        assert await engine.call(do, 0) == 0
        await engine.advance("30h")
        assert await sleeper.result() == 30


async def test_call_that_does_not_start_in_time_expires() -> None:
    service = Service("worker")

    @service.handler(rate="1/2h", expires="1h")
    async def do(ctx: Context) -> str:
        return "done"

    async with Engine([service]) as engine:
        first, late = await engine.send(do), await engine.send(do)
        await engine.advance("61m")
        assert await first.result() == "done"
        with pytest.raises(TerminalError, match="expired"):
            await late.result()


async def test_unknown_template_field_is_refused() -> None:
    service = Service("worker")

    @service.handler(limit="tenant:{inptu.tenant}")
    async def do(ctx: Context, name: str) -> None: ...

    with pytest.raises(DiscoveryError, match=r"handler 'worker/do'.*input\.NAME"):
        async with Engine([service]):
            pass


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"limit": 0}, "at least 1"),
        ({"limit": 1.5}, "a number, a name, a Limit"),
        ({"rate": "often"}, "not a rate"),
        ({"priority": "urgent"}, "high, normal, low"),
        ({"limit": Limit(rate="3/s"), "rate": "3/s"}, "twice"),
    ],
)
def test_invalid_limit_options_are_refused_at_definition(options: dict, problem: str) -> None:
    with pytest.raises(DefinitionError, match=problem):
        Service("worker", **options)
