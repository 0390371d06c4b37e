"""The test engine: real components on virtual time, with replays and crashes."""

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
from holdfast_proto.names.identifiers import decode_invocation_id
from tests.app import value
from tests.sdk.testing import app
from tests.sdk.testing.app import SERVICES, effects

pytestmark = pytest.mark.filterwarnings("ignore::holdfast.ReplayWarning")  # one of the handlers is meant to be wrong
START = datetime(2024, 2, 28, 12, tzinfo=UTC)


@pytest.fixture(autouse=True)
def reset_records() -> None:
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


async def test_handler_can_be_retried_without_limit_or_delay() -> None:
    """Without ``max_attempts``, the engine's node would stop after 10 attempts."""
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


async def test_step_policy_outlasts_the_attempt_limit_of_the_invocation() -> None:
    """The engine pauses an invocation after 10 attempts, but a step that fails after a day must reach its handler,
    which may need to compensate. A failure of the handler in between counts as the handler's first.
    """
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
async def test_time_advances_while_a_result_is_awaited(days: int) -> None:
    async with Engine(SERVICES, start=START) as engine:
        before, after = await engine.call(app.sleeper, days)
        assert before == START
        assert timedelta(0) <= after - before - timedelta(days=days) < timedelta(minutes=1)
        assert await engine.call(app.plain, "in a thread") == "in a thread"


async def test_nondeterministic_handler_is_detected() -> None:
    async with Engine(SERVICES) as engine:
        with pytest.raises(HandlerFailed, match="does not match the journal"):
            await engine.call(app.nondeterministic)


async def test_io_outside_a_step_is_reported_at_the_users_line() -> None:
    """httpx connects in its own task, whose errors arrive in an exception group."""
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


async def test_persistent_errors_raise_handler_failed() -> None:
    async with Engine(SERVICES) as engine:
        with pytest.raises(HandlerFailed, match="no such thing") as failed:
            await engine.call(app.broken)
        assert isinstance(failed.value.__cause__, KeyError)
        assert effects == ["before"]
        effects.clear()
        with pytest.raises(HandlerFailed, match=r"work/never after 10 attempts, .*nobody there"):
            await engine.call(app.never)
        assert effects == ["try"] * 10


async def test_retryable_error_can_set_a_delay_or_pause() -> None:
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


async def test_engine_raises_the_same_errors_as_a_client() -> None:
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
    """asyncio would log a warning when it collects a task that was merely dropped."""
    async with Engine(SERVICES, replay="never") as engine:
        run = await engine.send(app.sleeper, 1)
        await engine.settle()
        await engine.crash("node")
        gc.collect()
        await run.result()
    assert caplog.text == ""


async def test_time_advances_for_plain_handlers_replayed_after_a_crash() -> None:
    """They block in a thread without sending any new command."""
    async with Engine(SERVICES, replay="never") as engine:
        run = await engine.send(app.plain, "in a thread")
        await engine.advance(30)
        await engine.crash()
        assert await run.result(timeout=20) == "in a thread"


async def test_time_advances_while_failed_steps_back_off() -> None:
    """Steps that fail beside each other are retried within the same attempt."""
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


@pytest.mark.slow
async def test_steps_retried_for_hours_are_not_treated_as_stuck() -> None:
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


async def test_infinite_float_is_refused_instead_of_stored_as_null() -> None:
    account = VirtualObject("account")

    @account.handler
    async def add(ctx: ObjectContext, cents: float) -> None:
        ctx.set("balance", await ctx.get("balance", float, 0.0) + cents * math.inf)

    async with Engine([account]) as engine:
        with pytest.raises(TerminalError, match="state 'balance' can't be serialised: JSON cannot represent inf"):
            await engine.call(add["ada"], 1.0)


async def test_acknowledged_work_survives_a_node_crash() -> None:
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


async def test_result_that_never_arrives_raises_call_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_driver, "TIMERS_MAX", 50)
    async with Engine(SERVICES) as engine:
        with pytest.raises(CallTimeout, match="50 timers fired"):
            await engine.call(app.ask["nobody decides"], "Ada")
        assert Counter(effects)["remind Ada"] > 10


async def test_waiting_test_that_deadlocks_on_its_own_signal_raises_call_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(_driver, "IDLE_SECONDS_MAX", 0.1)
    door = Service("door")

    @door.handler
    async def knock(ctx: Context) -> str:
        return await ctx.signal("open", str)

    async with Engine([door]) as engine:
        with pytest.raises(CallTimeout, match="waits for the test to act"):
            await engine.call(knock)
        monkeypatch.setattr(_driver, "IDLE_SECONDS_MAX", 10)  # allow for a busy machine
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


def test_engine_starts_quickly() -> None:
    """This measures CPU time, because wall time depends on the machine's load."""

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


async def test_send_accepts_a_start_time() -> None:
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


async def test_attributes_find_an_invocation_and_log_lines_are_stored_once(
    caplog: pytest.LogCaptureFixture, request: pytest.FixtureRequest
) -> None:
    """The engine replays the handler at each await."""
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
    ("attributes", "text"),
    [
        ({"customer": "é" * 513}, "the attribute customer has 1026 bytes, the limit is 1024"),
        ({f"n{number}": 1 for number in range(33)}, "33 attributes, the limit is 32"),
        ({"a=b": 1}, "'a=b' can't be the name"),
        ({"amount": math.inf}, "not a finite 64-bit number"),
        ({"amount": 2**63}, "not a finite 64-bit number"),
    ],
)
async def test_attributes_have_limits(attributes: dict[str, Any], text: str) -> None:
    shop = Service("shop")

    @shop.handler
    async def order(ctx: Context) -> None:
        ctx.set_attributes(**attributes)

    async with Engine([shop]) as engine:
        with pytest.raises(TerminalError, match=text):
            await engine.call(order)


async def test_an_attribute_beyond_the_limit_is_refused_where_it_is_set() -> None:
    shop = Service("shop")

    @shop.handler
    async def order(ctx: Context) -> str:
        for number in range(32):
            ctx.set_attributes(**{f"n{number}": 1})
        ctx.set_attributes(n0=2, n1=None, other=1)
        with pytest.raises(TerminalError, match="33 attributes, the limit is 32") as refused:
            ctx.set_attributes(n0=None, extra=1, more=1)
        await ctx.sleep("1h")
        ctx.set_attributes(n2=None, last=1)
        return str(refused.value.code)

    async with Engine([shop]) as engine:
        assert await engine.call(order) == "400"
        (found,) = await engine.find(n0=2, last=1)
        assert len(found.attributes) == 32


async def test_an_invocation_pauses_if_earlier_attributes_take_it_beyond_the_limit() -> None:
    """The app does not know those of the caller, or those from before a checkpoint."""
    shop = Service("shop")

    @shop.handler
    async def order(ctx: Context, number: int) -> None:
        ctx.set_attributes(**{f"n{number}-{each}": 1 for each in range(11)})
        if number < 2:
            await ctx.checkpoint(number + 1)

    async with Engine([shop]) as engine:
        with pytest.raises(HandlerFailed, match=r"paused: .*33 attributes, the limit is 32"):
            await engine.call(order, 0)


async def test_argument_in_the_query_string_is_refused_instead_of_defaulted() -> None:
    """Users of web frameworks expect `GET /shop/listing?page=7` to work."""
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


async def test_argument_in_the_query_string_is_refused_if_the_body_omits_it() -> None:
    shop = Service("shop")

    @shop.handler
    async def listing(ctx: Context, shelf: str, page: int = 1) -> int:
        if shelf == "moved":
            await ctx.checkpoint("tea")  # Its arguments replace the body, but the URL remains.
        return page

    async with Engine([shop]) as engine:
        asked = engine.options(headers={"x-restate-ingress-path": "/shop/listing?utm=x&shelf=tea&page=7"})
        assert await asked.call(listing, "tea", 7) == 7
        assert await asked.call(listing, "moved", 7) == 1
        for path in ("/shop/listing?utm=page&shelf=tea", "/hooks/receive?page=7"):  # A caller passes on the second.
            assert await engine.options(headers={"x-restate-ingress-path": path}).call(listing, "tea") == 1
        with pytest.raises(TerminalError, match="`page` is in the URL's query string"):
            await asked.call(listing, "tea")


@pytest.mark.parametrize("iterations", range(8))
async def test_a_step_survives_a_crash_of_the_node_at_any_moment(iterations: int) -> None:
    shop, charges = Service("shop"), list[int]()

    async def charge() -> None:
        charges.append(1)

    @shop.handler
    async def buy(ctx: Context) -> None:
        await ctx.run(charge)
        await ctx.run(charge)

    async with Engine([shop]) as engine:
        run = await engine.send(buy)
        for _ in range(iterations):
            await asyncio.sleep(0)
        await engine.crash("node")
        await run.result()
    assert charges == [1, 1]


async def test_the_seed_decides_the_times_of_retries() -> None:
    shop = Service("shop")

    async def decline() -> None:
        raise ConnectionError("declined")

    @shop.handler(retry=RetryPolicy(initial_interval="1h", max_interval="1h", max_attempts=4), on_max_attempts="fail")
    async def buy(ctx: Context) -> None:
        await ctx.run(decline)

    durations = []
    for seed in (0, 0, 1):
        async with Engine([shop], seed=seed) as engine:
            start = engine.now
            with pytest.raises(TerminalError, match="declined"):
                await engine.call(buy)
            durations.append(engine.now - start)
    assert durations[0] == durations[1] != durations[2]
