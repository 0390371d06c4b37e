"""The engine that users test with: real parts, virtual time, replays and crashes."""

from __future__ import annotations

import asyncio
import gc
import math
import time
from collections import Counter
from datetime import UTC, datetime, timedelta
from typing import Any

import httpx
import pytest

from holdfast import (
    CallTimeout,
    Context,
    IngressError,
    ObjectContext,
    RetryableError,
    RetryPolicy,
    Service,
    TerminalError,
    VirtualObject,
)
from holdfast.logging import InvocationFilter
from holdfast.testing import Engine, HandlerFailed, _driver
from holdfast_cluster.admin.invocations.view import log_lines
from holdfast_proto.identifiers import decode_invocation_id
from tests.app import value
from tests.sdk.testing import app
from tests.sdk.testing.app import SERVICES, effects

pytestmark = pytest.mark.filterwarnings("ignore::holdfast.ReplayWarning")  # one of the handlers is meant to be wrong
START = datetime(2024, 2, 28, 12, tzinfo=UTC)


@pytest.fixture(autouse=True)
def nothing_happened() -> None:
    effects.clear()


async def test_steps_run_once_though_every_await_is_a_replay() -> None:
    async with Engine(SERVICES) as engine:
        assert await engine.call(app.two_steps) == ["one", "two"]
        assert effects == ["one", "two"]


async def test_time_stands_still_until_it_is_moved() -> None:
    async with Engine(SERVICES, start=START) as engine:
        run = await engine.send(app.ask["ada"], "Ada")
        await engine.advance("23h 59m")
        assert effects == []
        await engine.advance(timedelta(minutes=2))
        assert effects == ["remind Ada"]
        await engine.advance("2d")
        assert effects == ["remind Ada"] * 3
        assert timedelta(days=3) < engine.now - START < timedelta(days=3, minutes=2)
        await engine.call(app.decide["ada"], True)
        assert await run.result() == "Ada: yes"


async def test_a_handler_may_be_tried_without_end() -> None:
    """And at once. None would leave it to the node, which gives up after 10 attempts here."""
    work = Service("work")
    runs = 0

    @work.handler(retry=RetryPolicy(initial_interval=0, max_attempts=math.inf))
    async def at_last(ctx: Context) -> int:
        nonlocal runs
        runs += 1
        if runs <= 50:
            raise OSError(f"not yet: {runs}")
        return runs

    async with Engine([work], replay="never") as engine:
        assert await engine.call(at_last) == 51


async def test_a_step_with_limits_of_its_own_comes_to_their_end() -> None:
    """Though invocations are paused after 10 attempts here: whoever gives up after a day wants to undo things then. An
    attempt that fails otherwise among them is the handler's first."""
    work = Service("work")
    asked: list[datetime] = []
    stumbled: list[int] = []

    @work.handler
    async def patient(ctx: Context) -> str:
        if len(asked) == 15 and not stumbled:
            stumbled.append(ctx.attempt)
            raise OSError("the endpoint was replaced")

        def ask() -> None:
            asked.append(datetime.now(UTC))
            raise OSError(f"no answer, {len(asked)}")

        try:
            await ctx.step(retry=RetryPolicy(initial_interval=3600, max_interval=3600, max_duration=86_400))(ask)
        except TerminalError:
            return "gave up"
        return "?"

    async with Engine([work]) as engine:
        assert await engine.call(patient) == "gave up"
        assert len(asked) == 25


@pytest.mark.parametrize("days", [0, 1, 1000])
async def test_time_goes_on_while_a_result_is_awaited(days: int) -> None:
    async with Engine(SERVICES, start=START) as engine:
        before, after = await engine.call(app.sleeper, days)
        assert before == START
        assert timedelta(0) <= after - before - timedelta(days=days) < timedelta(minutes=1)
        assert await engine.call(app.plain, "in a thread") == "in a thread"


async def test_a_handler_that_is_not_durable_is_found() -> None:
    async with Engine(SERVICES) as engine:
        with pytest.raises(HandlerFailed, match="does not match the journal"):
            await engine.call(app.by_chance)


async def test_io_outside_of_a_step_is_told_by_the_line_that_asked_for_it() -> None:
    """Though httpx connects in a task of its own, whose errors come in a group."""
    web = Service("web")

    @web.handler
    async def read(ctx: Context) -> int:
        async with httpx.AsyncClient() as client:
            return (await client.get("http://127.0.0.1:9/")).status_code

    async with Engine([web]) as engine:
        line = read.definition.function.__code__.co_firstlineno + 3
        with pytest.raises(
            HandlerFailed, match=rf"a network connection .*test_engine\.py:{line}, in read: .* ctx\.run"
        ):
            await engine.call(read)


async def test_errors_that_another_attempt_does_not_cure_end_the_test() -> None:
    async with Engine(SERVICES) as engine:
        with pytest.raises(HandlerFailed, match="no such thing") as failed:
            await engine.call(app.broken)
        assert isinstance(failed.value.__cause__, KeyError)
        assert effects == ["before"]
        effects.clear()
        with pytest.raises(HandlerFailed, match=r"work/never after 10 attempts, .*nobody there"):
            await engine.call(app.never)
        assert effects == ["try"] * 10


async def test_an_error_says_when_to_try_again_or_that_somebody_has_to_look() -> None:
    bank = Service("bank")
    tries: list[datetime] = []

    @bank.handler
    async def pay(ctx: Context, pause: bool) -> int:
        tries.append(ctx.now())
        if len(tries) < 4:
            raise RetryableError("busy", after=timedelta(hours=1), pause=pause)
        return len(tries)

    async with Engine([bank]) as engine:
        with pytest.raises(HandlerFailed, match=r"paused: bank/pay after 1 attempts, .* RetryableError: busy"):
            await engine.call(pay, True)
        assert await engine.call(pay, False) == 4
        assert timedelta(hours=2) <= engine.now - tries[1] < timedelta(hours=2, minutes=1)


async def test_errors_are_those_of_a_client() -> None:
    async with Engine(SERVICES) as engine:
        with pytest.raises(TerminalError, match="sold out") as refused:
            await engine.call(app.refused)
        assert refused.value.code == 410
        with pytest.raises(IngressError, match="nowhere") as unknown:
            await engine.call_by_name("nowhere", "nothing")
        assert unknown.value.code == 404
        with pytest.raises(TerminalError, match="not valid") as invalid:
            await engine.call_by_name("work", "plain", 7)
        assert invalid.value.code == 400


async def test_a_step_whose_result_was_lost_runs_again() -> None:
    async with Engine(SERVICES, crash_rate=1.0) as engine:
        assert await engine.call(app.two_steps) == ["one", "two"]
        assert effects == ["one", "one", "two", "two"]


async def test_an_app_that_crashes_in_a_step_runs_it_again() -> None:
    async with Engine(SERVICES) as engine:
        run = await engine.send(app.ask["ada"], "Ada")
        await engine.advance("1d 1m")
        await engine.crash()
        await engine.advance("1d")
        await engine.call(app.decide["ada"], False)
        assert await run.result() == "Ada: no"
        assert effects == ["remind Ada"] * 2


async def test_handlers_are_unwound_when_their_node_crashes(caplog: pytest.LogCaptureFixture) -> None:
    """Those that are only forgotten are reported by asyncio when their memory is freed."""
    async with Engine(SERVICES, replay="never") as engine:
        run = await engine.send(app.sleeper, 1)
        await engine.settle()
        await engine.crash("node")
        gc.collect()
        await run.result()
    assert caplog.text == ""


async def test_time_goes_on_for_plain_handlers_that_were_replayed_after_a_crash() -> None:
    """They come to rest in a thread, and have nothing new to say."""
    async with Engine(SERVICES, replay="never") as engine:
        run = await engine.send(app.plain, "in a thread")
        await engine.advance(30)
        await engine.crash()
        assert await run.result(timeout=20) == "in a thread"


async def test_time_goes_on_while_failed_steps_wait_for_their_next_try() -> None:
    """The node does not hear of a step that failed beside another: it is tried again where it is."""
    tries: Counter[str] = Counter()
    shop = Service("shop")

    async def charge(card: str) -> int:
        await asyncio.sleep(0.01)
        tries[card] += 1
        if tries[card] == 1:
            raise ConnectionError("try again")
        return tries[card]

    @shop.handler
    async def buy(ctx: Context) -> list[int]:
        step = ctx.step(retry=RetryPolicy(initial_interval=60, max_attempts=3))
        return [*await asyncio.gather(step(charge, "Ada's"), step(charge, "Bob's"))]

    async with Engine([shop], replay="never") as engine:
        run = await engine.send(buy)
        await engine.settle()
        assert tries == {"Ada's": 1, "Bob's": 1}
        assert await run.result() == [2, 2]


async def test_steps_that_are_tried_again_for_hours_are_not_taken_for_stuck() -> None:
    attempts: list[int] = []
    shop = Service("shop")

    async def charge(card: str) -> None:
        raise ConnectionError("try again")

    @shop.handler
    async def buy(ctx: Context) -> None:
        attempts.append(ctx.attempt)
        step = ctx.step(retry=RetryPolicy(initial_interval=60, factor=1, max_attempts=1_000_000))
        await asyncio.gather(step(charge, "Ada's"), step(charge, "Bob's"))

    async with Engine([shop]) as engine:
        await engine.send(buy)
        await engine.advance("10h")
        assert max(attempts) in (600, 601), "one attempt a minute; the last one is due just as the time ends"


async def test_a_sum_that_json_does_not_have_is_not_stored_as_nothing() -> None:
    account = VirtualObject("account")

    @account.handler
    async def add(ctx: ObjectContext, cents: float) -> None:
        ctx.set("balance", await ctx.get("balance", float, 0.0) + cents * math.inf)

    async with Engine([account]) as engine:
        with pytest.raises(TerminalError, match="state 'balance' can't be serialised: JSON cannot represent inf"):
            await engine.call(add["ada"], 1.0)


async def test_what_was_acknowledged_survives_a_crash_of_the_node() -> None:
    async with Engine(SERVICES) as engine:
        assert await engine.call(app.add["k"], 5) == 5
        run = await engine.send(app.sleeper, 3)
        waiting = asyncio.create_task(engine.call(app.ask["ada"], "Ada"))
        await engine.settle()
        await engine.crash("node")
        assert await engine.call(app.add["k"], 1) == 6
        assert len(await run.result()) == 2
        await engine.call(app.decide["ada"], True)
        assert await waiting == "Ada: yes"


async def test_wide_fan_out_in_bounded_time() -> None:
    async with Engine(SERVICES) as engine:
        assert await engine.call(app.fan_out, 300) == 300
        assert sum([await engine.call(value[f"k{number}"]) for number in range(7)]) == sum(range(300))


async def test_a_result_that_never_comes_ends_the_test(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_driver, "TIMERS_MAX", 50)
    async with Engine(SERVICES) as engine:
        with pytest.raises(CallTimeout, match="50 timers fired"):
            await engine.call(app.ask["nobody decides"], "Ada")
        assert Counter(effects)["remind Ada"] > 10


async def test_a_test_that_waits_for_itself_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_driver, "IDLE_SECONDS_MAX", 0.1)
    door = Service("door")

    @door.handler
    async def knock(ctx: Context) -> str:
        return await ctx.signal("open", str)

    async with Engine([door]) as engine:
        with pytest.raises(CallTimeout, match="waits for the test to act"):
            await engine.call(knock)
        monkeypatch.setattr(_driver, "IDLE_SECONDS_MAX", 10)  # on a busy machine a moment takes longer
        run = await engine.send(knock)
        result = asyncio.create_task(run.result())
        await asyncio.sleep(0.05)
        await engine.signal(run.id, "open", "come in")
        assert await result == "come in"


async def test_time_waits_for_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_driver, "SETTLE_SECONDS_MAX", 0.2)
    entered, leave = asyncio.Event(), asyncio.Event()

    async def blocked(name: str) -> str:
        entered.set()
        await leave.wait()
        return name

    monkeypatch.setattr(app, "later", blocked)
    async with Engine(SERVICES) as engine:
        run = await engine.send(app.two_steps)
        await entered.wait()
        with pytest.raises(TimeoutError, match="blocked still runs"):
            await engine.advance(1)
        leave.set()
        assert await run.result() == ["one", "two"]


def test_a_start_takes_a_moment() -> None:
    """Processor time: that of the clock depends on what else the machine does."""

    async def start() -> float:
        before = time.process_time()
        async with Engine(SERVICES) as engine:
            assert await engine.call(app.add["k"], 1) == 1
            return time.process_time() - before

    assert min(asyncio.run(start()) for _ in range(5)) < 0.15


async def test_bad_options_are_named() -> None:
    with pytest.raises(ValueError, match="crash_rate must be from 0 to 1, not 2"):
        Engine(SERVICES, crash_rate=2.0)
    with pytest.raises(ValueError, match="replay must be"):
        Engine(SERVICES, replay="sometimes")  # type: ignore[arg-type]
    async with Engine(SERVICES) as engine:
        with pytest.raises(ValueError, match="'3 moons' is not a duration"):
            await engine.advance("3 moons")
    with pytest.raises(RuntimeError, match="closed"):
        await engine.call(app.two_steps)


async def test_a_send_may_name_the_time_at_which_it_begins() -> None:
    async with Engine([orders]) as engine:
        at = engine.now + timedelta(days=2)
        for delay in (at, "2d", timedelta(days=2)):
            sent = await engine.send(remind, delay=delay)
            assert abs(sent.execution_time_ms - at.timestamp() * 1000) < 60_000
        over = await engine.send(remind, delay=at - timedelta(days=9))
        await over.result()
        with pytest.raises(ValueError, match="time zone"):
            await engine.send(remind, delay=datetime(2030, 1, 1))


orders = Service("timed_orders")


@orders.handler
async def remind(ctx: Context) -> None: ...


async def test_attributes_find_an_invocation_and_its_logs_come_once(
    caplog: pytest.LogCaptureFixture, request: pytest.FixtureRequest
) -> None:
    """Though each await is a replay."""
    shop = Service("shop")

    @shop.handler
    async def order(ctx: Context, customer: str) -> None:
        ctx.log.info("begins")
        ctx.set_attributes(customer=customer, cents=1200)
        await ctx.sleep(1)
        ctx.set_attributes(cents=1300)
        ctx.log.info("ends")
        await ctx.sleep(1)

    caplog.set_level("INFO")
    keeps = InvocationFilter()
    caplog.handler.addFilter(keeps)
    request.addfinalizer(lambda: caplog.handler.removeFilter(keeps))
    async with Engine([shop]) as engine:
        await engine.call(order, "c-7")
        await engine.call(order, "c-8")
        (found,) = await engine.find(customer="c-7", cents=1300)
        assert found.attributes == {"customer": "c-7", "cents": "1300"}
        storage = engine._driver.node.storage
        lines = log_lines(storage, decode_invocation_id(found.id))
        assert [(line.text, line.attempt) for line in lines] == [("begins", 1), ("ends", 2)]


@pytest.mark.parametrize(
    ("attributes", "words"),
    [
        ({"customer": "é" * 513}, "the attribute customer has 1026 bytes, the limit is 1024"),
        ({f"n{number}": 1 for number in range(33)}, "33 attributes, the limit is 32"),
        ({"a=b": 1}, "'a=b' can't be the name"),
        ({"amount": math.inf}, "not a finite 64-bit number"),
        ({"amount": 2**63}, "not a finite 64-bit number"),
    ],
)
async def test_attributes_have_limits(attributes: dict[str, Any], words: str) -> None:
    shop = Service("shop")

    @shop.handler
    async def order(ctx: Context) -> None:
        ctx.set_attributes(**attributes)

    async with Engine([shop]) as engine:
        with pytest.raises(TerminalError, match=words):
            await engine.call(order)


async def test_an_argument_in_the_url_is_not_taken_for_its_default() -> None:
    """As somebody asks who is used to web frameworks: `GET /shop/listing?page=7`."""
    shop = Service("shop")

    @shop.handler
    async def listing(ctx: Context, page: int = 1) -> int:
        return page

    async with Engine([shop]) as engine:
        for query in ("?page=7", "?size=3&page="):
            asked = engine.options(headers={"x-restate-ingress-path": f"/shop/listing{query}"})
            with pytest.raises(TerminalError, match=r"`page` is in the URL's query string") as refused:
                await asked.call(listing)
            assert refused.value.code == 400
            assert await asked.call(listing, 2) == 2
        for path in ("/shop/listing", "/shop/listing?token=page", "/shop/listing/send?delay=1s"):
            assert await engine.options(headers={"x-restate-ingress-path": path}).call(listing) == 1
