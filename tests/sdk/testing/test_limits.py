"""Limits as users write them, in the engine that they test with."""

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
    """Steps that go on until they are let go."""

    def __init__(self) -> None:
        self.running: list[str] = []
        self.begun: list[str] = []
        self.ended = 0
        self.most = 0
        self._go = asyncio.Semaphore(0)

    async def do(self, name: str) -> None:
        self.running.append(name)
        self.begun.append(name)
        self.most = max(self.most, len(self.running))
        await self._go.acquire()
        self.running.remove(name)
        self.ended += 1

    def finish(self, count: int = 1) -> None:
        for _ in range(count):
            self._go.release()


async def test_no_more_than_so_many_run_at_once_and_all_get_their_turn() -> None:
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
        assert work.begun == list("012345")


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
        assert Counter(work.begun) == {"a": 2, "b": 3}


async def test_who_has_sent_much_does_not_hold_up_who_has_sent_little() -> None:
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
        assert work.begun[:4] == ["big", "urgent", "big", "small"]


async def test_what_is_less_urgent_gets_a_turn_however_much_is_urgent() -> None:
    """Of ten places one. Urgent calls keep coming here: there are always some that wait."""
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
        assert sorted(name for name in work.begun if name != "urgent") == ["low", "normal"]
        assert set(work.begun[:10]) == {"urgent"}, "they come first"
        work.finish(50)
        await until(lambda: work.ended == 49)
        assert work.most == 1


async def test_who_waits_for_a_tenant_s_limit_takes_no_place_that_others_could_use() -> None:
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
        await ctx.step(limit=bank)(work.do, name)  # its handler has the place already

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
        assert sorted(work.begun) == ["a1", "a2", "a3", "b1", "b2", "b3", "c"]


async def test_a_step_that_fails_gives_its_place_back_until_it_is_tried_again() -> None:
    begun: list[str] = []
    service = Service("worker")

    async def once(name: str) -> None:
        begun.append(name)
        if begun.count(name) == 1:
            raise OSError("not yet")

    @service.handler
    async def do(ctx: Context, names: str) -> None:
        await asyncio.gather(*(ctx.step(limit=Limit(1, "bank"))(once, name) for name in names))

    async with Engine([service]) as engine:
        await engine.call(do, "ab")
        await engine.call(do, "c")
    assert sorted(begun) == ["a", "a", "b", "b", "c", "c"]


async def test_more_steps_than_may_ask_at_a_time_all_run() -> None:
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
async def test_a_limit_that_no_step_can_have(limit: Limit, problem: str) -> None:
    service = Service("worker", retry=RetryPolicy(max_attempts=1), on_max_attempts="kill")

    @service.handler
    async def do(ctx: Context) -> None:
        await ctx.step(limit=limit)(print)

    async with Engine([service]) as engine:
        with pytest.raises(HandlerFailed, match=problem):
            await engine.call(do)


async def test_who_comes_while_one_waits_or_runs_joins_it() -> None:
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


async def test_only_the_last_of_several_changes_counts() -> None:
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


async def test_so_many_begin_in_a_time() -> None:
    begun: list[timedelta] = []
    service = Service("worker")

    @service.handler(rate="3/m")
    async def do(ctx: Context) -> None:
        begun.append(timedelta())

    async with Engine([service]) as engine:
        sent = [await engine.send(do) for _ in range(7)]
        await engine.advance("59s")
        assert len(begun) == 3
        await engine.advance("2s")
        assert len(begun) == 6
        await engine.advance("1m")
        assert [await one.result() for one in sent] == [None] * 7


async def test_who_wakes_up_does_not_wait_for_what_is_less_urgent_and_may_not_begin_yet() -> None:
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


async def test_a_handler_that_sleeps_takes_no_room_and_what_comes_too_late_ends() -> None:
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


async def test_what_has_not_begun_in_time_ends() -> None:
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


async def test_a_template_that_means_nothing_is_refused() -> None:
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
def test_what_can_not_be_meant_is_refused_where_it_is_written(options: dict, problem: str) -> None:
    with pytest.raises(DefinitionError, match=problem):
        Service("worker", **options)
