"""A deadline bounds an invocation in every status, and lets it undo its work."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest

from holdfast import (
    Cancelled,
    Context,
    DefinitionError,
    ObjectContext,
    RetryableError,
    RetryPolicy,
    Service,
    TerminalError,
    VirtualObject,
    saga,
)
from holdfast.testing import Engine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.invocation import Status
from holdfast_partition_processor.model.tables import TimerKind
from tests.cluster.explaining import explain_in
from tests.sdk.testing.step_tools import detail_of, row_of, submit

shop = Service("shop")
till = VirtualObject("till")
SERVICES = [shop, till]
done: list[str] = []
broken: set[str] = set()


@pytest.fixture(autouse=True)
def _clean() -> None:
    done.clear()
    broken.clear()


def do(what: str) -> None:
    if what in broken:
        raise ConnectionError(f"{what} is down")
    done.append(what)


def ask_a_person() -> None:
    raise RetryableError("the certificate has expired", pause=True)


@shop.handler
async def ship(ctx: Context) -> None:
    async with saga(ctx) as steps:
        steps.undo(do, "recall")
        await ctx.run(do, "pack")
        await ctx.sleep("30d")


@shop.handler(deadline="1h", retry=RetryPolicy(max_attempts=1_000))
async def order(ctx: Context, stuck: str) -> str:
    async with saga(ctx) as steps:
        steps.undo(do, "refund")
        await ctx.run(do, "charge")
        match stuck:
            case "suspended":
                await ctx.sleep("1d")
            case "backing off":
                await ctx.run(do, "carrier")
            case "paused":
                await ctx.run(ask_a_person)
            case "in its own code":
                raise RetryableError("a bug", pause=True)
            case "calling":
                await ctx.call(ship)
    return "ordered"


@shop.handler
def blocking(ctx: Context) -> None:
    try:
        ctx.sleep("1d").result()
    except Cancelled as error:
        ctx.run(do, f"saw {error.code}").result()
        raise


@shop.handler(rate="1/d")
async def limited(ctx: Context) -> None:
    await ctx.run(do, "limited")


@shop.handler
async def parent(ctx: Context) -> int:
    try:
        await ctx.call(ship, deadline=ctx.now() + timedelta(minutes=5))
    except TerminalError as error:
        await ctx.run(do, "go on")
        return error.code
    return 200


@shop.handler(deadline="1h")
async def count(ctx: Context, n: int) -> None:
    await ctx.sleep("25m")
    await ctx.checkpoint(n + 1)


@shop.handler
async def book(ctx: Context) -> None:
    try:
        await ctx.sleep("1d")
    except Cancelled:
        await ctx.sleep(10)
        await ctx.run(do, "unbook")
        raise


@shop.handler(deadline=100)
async def trip(ctx: Context, seconds: int) -> None:
    await ctx.call(book, deadline=seconds)


@till.handler
async def hold(ctx: ObjectContext, name: str) -> None:
    await ctx.run(do, name)
    await ctx.sleep("1d")


async def failure_of(handle) -> TerminalError:
    with pytest.raises(TerminalError) as caught:
        await handle.output()
    return caught.value


def deadline_timers(engine: Engine) -> list[bytes]:
    return [key for key, _ in engine._driver.node.storage.scan(t.TIMERS, b"") if key[8] == TimerKind.DEADLINE]


@pytest.mark.parametrize("replay", ["always", "never"])
@pytest.mark.parametrize("stuck", ["suspended", "backing off", "paused", "in its own code"])
async def test_a_saga_is_undone_at_the_deadline_and_not_before(stuck: str, replay) -> None:
    broken.add("carrier")
    async with Engine(SERVICES, replay=replay) as engine:
        handle = await engine.send(order, stuck)
        await engine.advance("59m")
        assert done == ["charge"]
        await engine.advance("2m")
        error = await failure_of(handle)
        assert (error.code, error.metadata, done) == (408, {"deadline": "1h"}, ["charge", "refund"])


async def test_a_deadline_survives_a_crash_of_the_node_and_overrides_an_operators_pause() -> None:
    async with Engine(SERVICES) as engine:
        handle = await engine.send(order, "suspended")
        await engine.settle()
        submit(engine, c.PauseInvocation, handle.id)
        await engine.crash("node")
        await engine.advance("61m")
        assert ((await failure_of(handle)).code, done) == (408, ["charge", "refund"])


async def test_an_awaited_call_is_undone_before_its_caller() -> None:
    async with Engine(SERVICES) as engine:
        with pytest.raises(TerminalError, match="shop/order did not end within 1h"):
            await engine.call(order, "calling")
        assert done == ["charge", "pack", "recall", "refund"]


async def test_the_deadline_of_a_call_fails_only_that_call() -> None:
    async with Engine(SERVICES) as engine:
        started = engine.now
        assert await engine.call(parent) == 408
        assert done == ["pack", "recall", "go on"]
        assert timedelta(seconds=299) < engine.now - started < timedelta(seconds=302)


@pytest.mark.parametrize("seconds", [95, 105])
async def test_close_deadlines_of_caller_and_callee_do_not_interrupt_its_compensation(seconds: int) -> None:
    async with Engine(SERVICES) as engine:
        await engine.send(trip, seconds)
        await engine.advance(200)
        assert done == ["unbook"]


async def test_a_handler_in_a_thread_sees_the_cause() -> None:
    async with Engine(SERVICES) as engine:
        with pytest.raises(TerminalError):
            await engine.call(blocking, deadline=10)
        assert done == ["saw 408"]


async def test_a_queued_call_ends_without_running() -> None:
    async with Engine(SERVICES) as engine:
        await engine.call(limited)
        await engine.send(hold["a"], "first")
        queued = [await engine.send(hold["a"], "second", deadline=60), await engine.send(limited, deadline=60)]
        await engine.advance(61)
        assert [(await failure_of(handle)).code for handle in queued] == [408, 408]
        await engine.advance("2d")
        assert done == ["limited", "first"]


@pytest.mark.parametrize(("asked", "minutes"), [("10m", 10), ("5h", 60)])
async def test_the_earlier_of_two_deadlines_counts_from_the_end_of_the_delay(asked: str, minutes: int) -> None:
    async with Engine(SERVICES) as engine:
        handle = await engine.send(order, "suspended", deadline=asked, delay="3h")
        shown = detail_of(engine, handle.id).invocation
        assert shown.deadline_at_ms - shown.scheduled_for_ms == minutes * 60_000
        await engine.advance(timedelta(hours=3, minutes=minutes - 1))
        assert done == ["charge"]
        await engine.advance("2m")
        assert done == ["charge", "refund"]


async def test_a_checkpoint_does_not_extend_the_deadline() -> None:
    async with Engine(SERVICES) as engine:
        handle = await engine.send(count, 0)
        await engine.advance("61m")
        assert (await failure_of(handle)).code == 408


async def test_an_invocation_that_ends_in_time_leaves_no_timer() -> None:
    async with Engine(SERVICES) as engine:
        assert await engine.call(order, "not") == "ordered"
        assert deadline_timers(engine) == []


async def test_a_slow_refund_is_not_cut_off_and_why_explains_it() -> None:
    broken.add("refund")
    async with Engine(SERVICES) as engine:

        def why() -> str:
            found = explain_in(engine, handle.id)
            return found.invocations[0].causes[-1].text

        handle = await engine.send(order, "suspended")
        await engine.settle()
        assert why().startswith("its deadline is at ")
        await engine.advance("90m")
        assert row_of(engine, handle.id).status is Status.BACKING_OFF
        assert "deadline exceeded" in why()
        broken.clear()
        await engine.advance("2m")
        assert ((await failure_of(handle)).code, done) == (408, ["charge", "refund"])


async def test_code_that_no_longer_replays_is_ended_and_its_calls_are_cancelled() -> None:
    changed = Service("shop")
    changed.handler(name="ship")(ship.definition.function)

    @changed.handler(name="order", retry=RetryPolicy(max_attempts=2))
    async def other(ctx: Context, stuck: str) -> None:
        await asyncio.sleep(1)

    async with Engine(SERVICES) as engine:
        handle = await engine.send(order, "calling")
        await engine.settle()
        await engine.deploy([changed], take_over=True)
        await engine.advance("70m")
        error = await failure_of(handle)
        assert (error.code, done) == (408, ["charge", "pack", "recall"])
        assert "could not finish" in error.message


@pytest.mark.parametrize("deadline", [0, -1, "soon", None])
def test_a_handlers_deadline_must_be_a_duration_above_zero(deadline) -> None:
    with pytest.raises(DefinitionError):
        Service("s", deadline=deadline)


async def test_a_clients_deadline_at_a_point_in_time_is_on_the_engines_clock() -> None:
    async with Engine(SERVICES) as engine:
        await engine.advance("9d")
        deadline = engine.now + timedelta(minutes=5)
        handle = await engine.send(ship, deadline=deadline)
        assert (await handle.status()).deadline_at == deadline
