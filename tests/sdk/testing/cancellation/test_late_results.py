"""A task that its handler has left gets the result of its running step, if that may lead it into cleanup."""

import asyncio
import threading
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest

from holdfast import (
    Context,
    IngressError,
    ObjectContext,
    RetryPolicy,
    Service,
    TerminalError,
    VirtualObject,
    step_cancelled,
)
from holdfast._handler.steps.attempt import stop_requests
from holdfast._handler.steps.attempt.time_limit import TimeLimit
from holdfast.testing import Engine, _driver
from tests.sdk.testing.step_tools import detail_of, pass_time
from tests.waiting import until

SECONDS_MAX = 20


class Store:
    def __init__(self):
        self.ledger, self.is_asked, self.answers = [], threading.Event(), threading.Event()
        self.is_broken, self.has_ended, self.is_stuck = True, False, threading.Event()


store = Store()
stores = Service("stores")


@pytest.fixture(autouse=True)
def _new_store(monkeypatch):
    store.__init__()
    monkeypatch.setattr(_driver, "CLEANUP_SECONDS_MAX", 600)  # The engine's short limit would end each wait.
    yield
    store.answers.set()
    store.is_stuck.set()


async def note(what: str) -> None:
    store.ledger.append(what)


def lock() -> str:
    store.is_asked.set()
    store.answers.wait(SECONDS_MAX)
    store.ledger.append("locked")
    return "unlocked"


async def check() -> None:
    await until(store.is_asked.is_set)
    if store.is_broken:
        raise TerminalError("declined")


@stores.handler
async def record(ctx: Context, what: str) -> None:
    await ctx.run(note, what)


async def by_step(ctx):
    await ctx.run(note, "shipped")


async def by_call(ctx):
    await ctx.call(record, "shipped")


async def by_send(ctx):
    ctx.send(record, "shipped")


async def by_tasks(ctx):
    await asyncio.gather(by_call(ctx), by_send(ctx))


async def by_sleep(ctx):
    await asyncio.sleep(0.5)
    await by_call(ctx)


async def by_fallback(ctx):
    try:
        raise TerminalError("no carrier")
    except TerminalError:
        await by_call(ctx)


async def line(ctx, ship=by_step, lock=lock):
    token = await ctx.run(lock)
    try:
        await ship(ctx)
    finally:
        await ctx.run(note, token)


async def with_flag(ctx):
    token = None
    try:
        token = await ctx.run(lock)
        await by_call(ctx)
    finally:
        if token:
            await ctx.sleep(1)
            await ctx.sleep(1)
            await asyncio.shield(ctx.call(record, token))


async def with_send(ctx):
    token = await ctx.run(lock)
    try:
        await by_call(ctx)
    finally:
        ctx.send(record, token)


async def with_clause(ctx):
    async def unlock():
        await ctx.run(note, token)

    token = await ctx.run(lock)
    try:
        await by_tasks(ctx)
    except asyncio.CancelledError:
        await asyncio.sleep(0)
        await ctx.sleep(0)
        await asyncio.gather(unlock())


async def with_generator(ctx):
    @asynccontextmanager
    async def locked():
        token = await ctx.run(lock)
        try:
            yield
        finally:
            await ctx.run(note, token)

    async with locked():
        await by_call(ctx)


async def with_class(ctx):
    class Locked:
        async def __aenter__(self):
            self.token = await ctx.run(lock)

        async def __aexit__(self, *_):
            await ctx.run(note, self.token)

    async with Locked():
        await by_call(ctx)


async def with_stack(ctx):
    async with AsyncExitStack() as stack:
        stack.push_async_callback(ctx.run, note, await ctx.run(lock))
        await by_call(ctx)


async def locked_by_a_task(ctx):
    async def take():
        return await ctx.run(lock)

    async def unlock():
        await ctx.run(note, token)

    [token] = await asyncio.gather(take())
    try:
        await by_call(ctx)
    finally:
        await asyncio.gather(unlock())


async def in_group(ctx):
    async with asyncio.TaskGroup() as group:
        group.create_task(line(ctx))


async def in_gather(ctx):
    async def sleeper():
        await ctx.sleep(0.5)
        await ctx.sleep("30d")

    await asyncio.gather(line(ctx), sleeper())


async def in_awaited_task(ctx):
    async def inner():
        token = None
        try:
            token = await ctx.run(lock)
        finally:
            await ctx.run(note, token)

    await asyncio.create_task(inner())
    await by_call(ctx)


async def around_a_task(ctx):
    async def inner():
        tokens.append(await ctx.run(lock))
        try:
            await by_call(ctx)
        finally:
            await ctx.sleep(1)

    tokens = []
    try:
        await asyncio.create_task(inner())
    finally:
        await ctx.sleep(1)
        await ctx.run(note, *tokens)


async def by_a_new_task(ctx):
    async def ship():
        try:
            await by_call(ctx)
        finally:
            await ctx.run(note, token)

    token = await ctx.run(lock)
    async with asyncio.Semaphore():
        await asyncio.gather(by_call(ctx), ship())


async def in_fallback(ctx):
    try:
        raise TerminalError("no carrier")
    except TerminalError:
        async with asyncio.TaskGroup() as group:
            group.create_task(line(ctx))
            await ctx.signal("never", bool)


async def in_background(ctx):
    await asyncio.wait([asyncio.create_task(line(ctx))])


def served(part, ending="fails"):
    async def code(ctx: Context) -> None:
        with suppress(*([TerminalError] if ending == "returns" else [])):
            try:
                await asyncio.gather(part(ctx), ctx.run(check))
            finally:
                store.has_ended = True

    service = Service("orders")
    return [service, stores], service.handler(name="code")(code)


async def ended_handler(engine, handler):
    run = await engine.send(handler)
    await until(lambda: store.has_ended)
    await pass_time(engine, 2)
    return run


async def end_of(engine, handler):
    run = await ended_handler(engine, handler)
    store.answers.set()
    [outcome] = await asyncio.gather(run.result(), return_exceptions=True)
    await engine.advance(1)
    return run, outcome


FORMS = [
    *(with_flag, with_send, with_clause, with_generator, with_class, with_stack, locked_by_a_task),
    *(in_group, in_gather, in_awaited_task, around_a_task, by_a_new_task, in_fallback, in_background),
]


@pytest.mark.parametrize(
    ("part", "ending", "replay"),
    [
        *((line, ending, replay) for ending in ("fails", "returns") for replay in ("always", "never")),
        *((form, "fails", "always") for form in FORMS),
    ],
)
async def test_a_lock_that_is_taken_late_is_released(part, ending, replay):
    services, handler = served(part, ending)
    async with Engine(services, replay=replay) as engine:
        _, outcome = await end_of(engine, handler)
    assert store.ledger == ["locked", "unlocked"]
    assert "declined" in str(outcome) if ending == "fails" else outcome is None


@pytest.mark.parametrize("ship", [by_call, by_send, by_tasks, by_sleep, by_fallback])
async def test_the_result_leads_to_no_further_work(ship):
    services, handler = served(lambda ctx: line(ctx, ship))
    async with Engine(services) as engine:
        await end_of(engine, handler)
    assert store.ledger == ["locked", "unlocked"]


async def test_the_cleanup_comes_after_all_of_the_steps():
    def lock_sooner() -> str:
        store.is_stuck.wait(SECONDS_MAX)
        store.ledger.append("locked sooner")
        return "unlocked"

    async def charge(ctx):
        await ctx.run(lock)

    services, handler = served(lambda ctx: asyncio.gather(line(ctx, lock=lock_sooner), charge(ctx)))
    async with Engine(services, replay="never") as engine:
        run = await ended_handler(engine, handler)
        store.is_stuck.set()
        await until(lambda: has_result(engine, run, "lock_sooner"))
        await pass_time(engine, 2)
        store.answers.set()
        await asyncio.gather(run.result(), return_exceptions=True)
    assert store.ledger == ["locked sooner", "locked", "unlocked"]


async def test_the_wait_does_not_stop_the_step_of_cleanup_that_is_under_way():
    async def release() -> None:
        await until(store.is_stuck.is_set)
        await note("released")

    async def cleaning(ctx):
        try:
            await asyncio.sleep(0)
        finally:
            await ctx.run(release)

    async def part(ctx):
        await asyncio.gather(line(ctx), cleaning(ctx))

    services, handler = served(part)
    async with Engine(services, replay="never") as engine:
        run = await ended_handler(engine, handler)
        store.is_stuck.set()
        await until(lambda: store.ledger)
        store.answers.set()
        await asyncio.gather(run.result(), return_exceptions=True)
    assert store.ledger == ["released", "locked", "unlocked"]


async def hang() -> str:
    store.is_asked.set()
    await asyncio.Event().wait()


def poll() -> str:
    store.is_asked.set()
    while not step_cancelled():
        store.answers.wait(0.001)
    return "unlocked"


async def flaky() -> str:
    store.is_asked.set()
    raise ConnectionError


@pytest.mark.parametrize("step", [hang, poll, flaky])
async def test_a_step_that_stops_or_would_be_retried_gives_no_result(step):
    async def part(ctx):
        try:
            await ctx.step(retry=RetryPolicy(initial_interval="1h", max_interval="1h"))(step)
            await by_step(ctx)
        finally:
            await ctx.run(note, "hung up")

    services, handler = served(part)
    async with Engine(services, replay="never") as engine:
        began = engine.now
        with pytest.raises(TerminalError, match="declined"):
            await asyncio.wait_for(engine.call(handler), SECONDS_MAX)
        assert (engine.now - began).total_seconds() < 60
    assert store.ledger == ["hung up"]


def has_result(engine, run, step):
    return any(each.name == step and each.completed for each in detail_of(engine, run.id).journal)


def stick() -> str:
    store.is_stuck.wait(SECONDS_MAX)
    return "unstuck"


@pytest.mark.parametrize("way_out", ["limit", "cancellations"])
async def test_a_hung_step_does_not_keep_the_other_results_back_for_good(way_out, monkeypatch):
    limits = []
    monkeypatch.setattr(stop_requests, "TimeLimit", lambda *given: limits.append(given[-1]) or TimeLimit(*given))
    services, handler = served(lambda ctx: asyncio.gather(line(ctx, lock=stick), line(ctx)))
    async with Engine(services, replay="never") as engine:
        run = await ended_handler(engine, handler)
        store.answers.set()
        await until(lambda: has_result(engine, run, "lock"))
        await pass_time(engine, 2)
        if way_out == "cancellations":
            await engine.cancel(run.id)
            await pass_time(engine, 2)
            assert store.ledger == ["locked"]
            await engine.cancel(run.id)
        else:
            limits.pop()()
        await until(lambda: "unlocked" in store.ledger)
        with pytest.raises(TerminalError, match="declined"):
            await run.result()
    assert store.ledger == ["locked", "unlocked"]


@pytest.mark.parametrize("replay", ["always", "never"])
async def test_a_cancellation_in_the_wait_loses_no_result(replay):
    services, handler = served(with_flag)
    async with Engine(services, replay=replay) as engine:
        run = await ended_handler(engine, handler)
        await engine.cancel(run.id)
        await pass_time(engine, 2)
        store.answers.set()
        with pytest.raises(TerminalError, match="declined"):
            await run.result()
    assert store.ledger == ["locked", "unlocked"]


@pytest.mark.parametrize(("cancellations", "unlocked"), [(1, ["unlocked"]), (2, [])])
async def test_only_a_second_cancellation_loses_the_result_of_a_left_tasks_child(cancellations, unlocked):
    async def keeper(ctx):
        store.child = asyncio.create_task(line(ctx))
        try:
            await ctx.sleep(1_000)
        finally:
            await ctx.run(stick)

    services, handler = served(keeper)
    async with Engine(services) as engine:
        run = await ended_handler(engine, handler)
        for _ in range(cancellations):
            await engine.cancel(run.id)
            await pass_time(engine, 2)
        store.is_stuck.set()
        await pass_time(engine, 2)
        store.answers.set()
        with pytest.raises(TerminalError, match="declined"):
            await asyncio.wait_for(run.result(), SECONDS_MAX / 2)
    assert store.ledger[1:] == unlocked


async def test_no_further_wait_begins_after_two_cancellations_have_ended_one():
    async def keeper(ctx):
        store.child = asyncio.create_task(line(ctx))
        await line(ctx, lock=stick)

    services, handler = served(keeper)
    async with Engine(services, replay="never") as engine:
        run = await ended_handler(engine, handler)
        for _ in range(2):
            await engine.cancel(run.id)
            await pass_time(engine, 2)
        with pytest.raises(TerminalError, match="declined"):
            await asyncio.wait_for(run.result(), SECONDS_MAX / 2)
        assert not store.ledger
        store.answers.set()
        store.is_stuck.set()


@pytest.mark.parametrize("replay", ["always", "never"])
@pytest.mark.parametrize("place", ["handler", "cleanup"])
async def test_a_task_that_is_left_in_the_wait_of_a_cancellation_gets_its_result(place, replay):
    async def keeper(ctx):
        store.child = asyncio.create_task(line(ctx))
        try:
            await ctx.sleep(1_000)
        finally:
            await asyncio.shield(ctx.run(stick))

    async def code(ctx: Context) -> None:
        store.child, store.has_ended = asyncio.create_task(line(ctx)), True
        await asyncio.shield(ctx.run(stick))
        raise TerminalError("declined")

    services, handler = served(keeper)
    handler = services[0].handler(name="shielded")(code) if place == "handler" else handler
    async with Engine(services, replay=replay) as engine:
        run = await ended_handler(engine, handler)
        await until(store.is_asked.is_set)
        await engine.cancel(run.id)
        await pass_time(engine, 2)
        store.is_stuck.set()
        await until(lambda: has_result(engine, run, "stick"))
        await pass_time(engine, 2)
        store.answers.set()
        with pytest.raises(TerminalError, match="declined"):
            await asyncio.wait_for(run.result(), SECONDS_MAX / 2)
    assert store.ledger == ["locked", "unlocked"]


async def test_a_step_that_has_not_begun_causes_no_wait():
    async def decline():
        raise TerminalError("declined")

    async def code(ctx: Context) -> None:
        await asyncio.gather(line(ctx), decline())

    service = Service("orders")
    handler = service.handler(code)
    async with Engine([service, stores]) as engine:
        run = await engine.send(handler)
        with pytest.raises(TerminalError, match="declined"):
            await run.result()
        assert [each.name for each in detail_of(engine, run.id).journal if each.name] == ["lock"]
    assert not store.is_asked.is_set()


async def test_a_task_that_swallows_the_error_in_a_loop_does_not_hold_the_run():
    async def insist(ctx):
        while True:
            with suppress(asyncio.CancelledError):
                await ctx.sleep("30d")

    services, handler = served(lambda ctx: line(ctx, insist))
    async with Engine(services) as engine:
        _, outcome = await end_of(engine, handler)
    assert "declined" in str(outcome)


async def test_a_background_task_that_the_cleanup_awaits_goes_on():
    async def upload(ctx):
        await ctx.run(until, store.answers.is_set)
        await ctx.run(note, "uploaded")

    async def part(ctx):
        uploading = asyncio.create_task(upload(ctx))
        token = await ctx.run(lock)
        try:
            await by_step(ctx)
        finally:
            await uploading
            await ctx.run(note, token)

    services, handler = served(part)
    async with Engine(services, replay="never") as engine:
        await end_of(engine, handler)
    assert store.ledger == ["locked", "uploaded", "unlocked"]


async def counted(ctx):
    running = 1
    try:
        await ctx.run(lock)
    finally:
        running -= 1


async def in_semaphore(ctx):
    places = asyncio.Semaphore()
    while True:
        async with places, asyncio.timeout(100):
            with suppress(ValueError):
                await ctx.run(lock)


async def after_its_cleanup(ctx):
    try:
        await asyncio.sleep(0)
    finally:
        await asyncio.sleep(0)
    await ctx.run(lock)


@pytest.mark.parametrize("part", [counted, in_semaphore, after_its_cleanup])
async def test_an_answer_does_not_wait_for_a_result_that_no_cleanup_can_use(part):
    services, handler = served(part, "returns")
    async with Engine(services, replay="never") as engine:
        run = await engine.send(handler)
        await until(lambda: store.has_ended)
        await pass_time(engine, 2)
        assert (await run.status()).status == "succeeded"
        assert store.ledger == []
        store.answers.set()


async def test_the_answer_of_a_race_does_not_wait_for_its_loser():
    service = Service("orders")

    @service.handler
    async def code(ctx: Context) -> None:
        racers = [asyncio.create_task(line(ctx)), ctx.run(until, store.is_asked.is_set)]
        await asyncio.wait(racers, return_when=asyncio.FIRST_COMPLETED)

    async with Engine([service], replay="never") as engine:
        await engine.call(code)
        assert store.ledger == []
        store.answers.set()


@pytest.mark.parametrize("ending", ["fails", "returns"])
async def test_neither_a_step_nor_a_queued_task_begins_in_the_wait(ending):
    async def pay(ctx, places, number):
        async with places:
            try:
                await [lambda: ctx.run(check), lambda: ctx.run(lock), lambda: by_step(ctx)][min(number, 2)]()
            finally:
                ctx.send(record, f"processed {number}")

    async def code(ctx: Context) -> None:
        places = asyncio.Semaphore(2)
        with suppress(*([TerminalError] if ending == "returns" else [])):
            try:
                await asyncio.gather(*(pay(ctx, places, number) for number in range(5)))
            finally:
                store.has_ended = True

    service = Service("orders")
    handler = service.handler(code)
    async with Engine([service, stores], replay="never") as engine:
        await end_of(engine, handler)
    assert sorted(store.ledger) == ["locked", "processed 0", "processed 1", "processed 2"]


@pytest.mark.parametrize(
    "write",
    [
        lambda ctx: ctx.set("status", "loading"),
        lambda ctx: ctx.clear("status"),
        lambda ctx: ctx.set_attributes(status="loading"),
    ],
)
async def test_only_cleanup_writes_state_after_the_handler_has_ended(write):
    orders = VirtualObject("orders")

    @orders.handler
    async def place(ctx: ObjectContext) -> None:
        async def load():
            try:
                token = await ctx.run(lock)
                write(ctx)
                store.ledger.append("written")
            finally:
                ctx.set("lock", token)
                await ctx.run(note, token)

        try:
            await asyncio.gather(load(), ctx.run(check))
        except TerminalError:
            ctx.set("status", "failed")
            store.has_ended = True

    @orders.handler
    async def show(ctx: ObjectContext) -> list[str]:
        return [await ctx.get(name, str, "") for name in ("status", "lock")]

    async with Engine([orders]) as engine:
        await end_of(engine, place["k"])
        assert await engine.call(show["k"]) == ["failed", "unlocked"]
    assert store.ledger == ["locked", "unlocked"]


async def test_a_reset_does_not_continue_after_the_release():
    services, handler = served(line)
    async with Engine(services) as engine:
        run, _ = await end_of(engine, handler)
        with pytest.raises(IngressError, match="note"):
            await engine.reset(run.id)


async def test_a_reset_keeps_the_result_if_no_cleanup_has_followed():
    async def part(ctx):
        await ctx.run(lock)
        await by_step(ctx)
        try:
            await asyncio.sleep(0)
        finally:
            await ctx.run(note, "logged")

    services, handler = served(part)
    async with Engine(services) as engine:
        run, _ = await end_of(engine, handler)
        store.is_broken = False
        await engine.reset(run.id)
        await run.result()
    assert store.ledger == ["locked", "shipped", "logged"]
