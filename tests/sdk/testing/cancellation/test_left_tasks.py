"""The tasks that a handler leaves behind clean up before it ends, and those without cleanup notice no difference."""

import asyncio
import threading
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from holdfast import Context, IngressError, Service, TerminalError, saga
from holdfast._handler.journal import journal
from holdfast._handler.journal.rules import GIVING_UP_RULES, rules_field
from holdfast.testing import Engine, _driver
from tests.sdk.testing.step_tools import pass_time
from tests.waiting import until

SECONDS_MAX = 20


class Store:
    def __init__(self):
        self.ledger, self.is_asked, self.answers = [], threading.Event(), threading.Event()
        self.is_broken, self.has_ended = True, False


store = Store()
stores = Service("stores")


@pytest.fixture(autouse=True)
def _new_store(monkeypatch):
    store.__init__()
    monkeypatch.setattr(_driver, "CLEANUP_SECONDS_MAX", 600)  # The engine's short limit would end each wait.
    yield
    store.answers.set()


async def note(what: str) -> None:
    store.ledger.append(what)


def pack() -> None:
    store.is_asked.set()
    store.answers.wait(SECONDS_MAX)
    store.ledger.append("packed")


async def check() -> None:
    await until(store.is_asked.is_set)
    if store.is_broken:
        raise TerminalError("declined")


@stores.handler
async def unlock(ctx: Context) -> None:
    await ctx.run(note, "unlocked")


@stores.handler
async def deliver(ctx: Context) -> None:
    store.is_asked.set()
    await ctx.sleep("1h")
    await ctx.run(note, "delivered")


async def work(ctx):
    await ctx.run(pack)
    await ctx.run(note, "shipped")


async def in_finally(ctx, work=work):
    try:
        await work(ctx)
    finally:
        await ctx.run(note, "unlocked")


async def in_clause(ctx):
    try:
        await work(ctx)
    except asyncio.CancelledError:
        await ctx.call(unlock)


async def in_generator_exit(ctx):
    @asynccontextmanager
    async def locked():
        try:
            yield
        finally:
            await ctx.run(note, "unlocked")

    async with locked():
        await work(ctx)


async def in_class_exit(ctx):
    class Locked:
        async def __aenter__(self):
            return self

        async def __aexit__(self, *_):
            await asyncio.shield(ctx.call(unlock))

    async with Locked():
        await work(ctx)


async def in_exit_stack(ctx):
    async with AsyncExitStack() as stack:
        stack.push_async_callback(ctx.run, note, "unlocked")
        await work(ctx)


async def in_generator(ctx):
    async def pages():
        try:
            yield 1
        finally:
            await ctx.run(note, "unlocked")

    async for _ in pages():
        await work(ctx)


async def in_nested_task(ctx):
    await asyncio.wait([asyncio.create_task(in_finally(ctx))])


async def in_group(ctx):
    async with asyncio.TaskGroup() as group:
        group.create_task(in_finally(ctx))


def served(part, ending="fails"):
    async def code(ctx: Context) -> None:
        try:
            if ending == "fails":
                await asyncio.gather(part(ctx), ctx.run(check))
            else:
                task = asyncio.create_task(part(ctx))
                await ctx.run(until, store.is_asked.is_set)
                if ending == "cancels":
                    task.cancel()
        except TerminalError:
            store.has_ended = True
            raise
        store.has_ended = True

    service = Service("orders")
    return [service, stores], service.handler(name="code")(code)


async def end_of(engine, handler):
    """Let the step answer only after the cleanup could have overtaken it."""
    run = await engine.send(handler)
    await until(lambda: store.has_ended)
    await pass_time(engine, 2)
    store.answers.set()
    [outcome] = await asyncio.gather(run.result(), return_exceptions=True)
    return run, outcome


FORMS = [in_clause, in_generator_exit, in_class_exit, in_exit_stack, in_generator, in_nested_task, in_group]


@pytest.mark.parametrize(
    ("part", "ending", "replay"),
    [
        *((in_finally, ending, replay) for ending in ("fails", "returns") for replay in ("always", "never")),
        *((form, "fails", "always") for form in FORMS),
    ],
)
async def test_cleanup_runs_after_its_step_and_before_the_end(part, ending, replay):
    services, handler = served(part, ending)
    async with Engine(services, replay=replay) as engine:
        _, outcome = await end_of(engine, handler)
        assert store.ledger == ["packed", "unlocked"]
    assert "declined" in str(outcome) if ending == "fails" else outcome is None


async def wait_a_month(ctx):
    store.is_asked.set()
    await ctx.sleep("30d")


async def pauses_in_clause(ctx):
    try:
        await wait_a_month(ctx)
    except asyncio.CancelledError:
        await ctx.sleep(1)
        await ctx.run(note, "unlocked")


async def needs_its_task(ctx):
    async def flush():
        await is_closing.wait()
        await ctx.run(note, "unlocked")

    is_closing, flushing = asyncio.Event(), asyncio.create_task(flush())
    try:
        await wait_a_month(ctx)
    finally:
        is_closing.set()
        await flushing


@pytest.mark.parametrize(("part", "ending"), [(pauses_in_clause, "cancels"), (needs_its_task, "returns")])
async def test_cleanup_is_not_interrupted_and_keeps_its_tasks(part, ending):
    services, handler = served(part, ending)
    async with Engine(services) as engine:
        await engine.call(handler)
        assert store.ledger == ["unlocked"]


async def test_cleanup_that_is_under_way_is_finished_and_nothing_follows_it():
    async def part(ctx):
        try:
            await ctx.run(note, "locked")
        finally:
            await ctx.run(pack)
            await asyncio.gather(ctx.call(unlock))
        await ctx.run(note, "shipped")

    services, handler = served(part)
    async with Engine(services) as engine:
        await end_of(engine, handler)
        assert store.ledger == ["locked", "packed", "unlocked"]


async def swallows(ctx):
    while True:
        try:
            await wait_a_month(ctx)
        except asyncio.CancelledError:
            store.ledger.append("swallowed")


async def sleeps_in_cleanup(ctx):
    try:
        await asyncio.sleep(0)
    finally:
        await wait_a_month(ctx)


async def waits_in_vain(ctx):
    try:
        await wait_a_month(ctx)
    finally:
        await asyncio.Event().wait()


async def only_leaves_blocks(ctx):
    class Saving:
        async def __aenter__(self):
            store.is_asked.set()

        async def __aexit__(self, *_):
            await ctx.run(asyncio.sleep, 0.001)

    while True:
        async with Saving():
            pass


async def starts_its_successor(ctx):
    try:
        await wait_a_month(ctx)
    finally:
        store.ledger.append(asyncio.create_task(starts_its_successor(ctx)))
        assert len(store.ledger) < 100


@pytest.mark.parametrize("part", [swallows, sleeps_in_cleanup, waits_in_vain, only_leaves_blocks, starts_its_successor])
async def test_a_task_that_never_ends_does_not_hold_the_run(part):
    services, handler = served(part, "returns")
    async with Engine(services, replay="never") as engine:
        began = engine.now
        await asyncio.wait_for(engine.call(handler), SECONDS_MAX)
        assert (engine.now - began).days == 0
    assert len(store.ledger) < 10


async def counted(ctx, work=work):
    running = 1
    try:
        await work(ctx)
    finally:
        running -= 1


async def in_semaphore(ctx):
    async with asyncio.Semaphore():
        await work(ctx)


@pytest.mark.parametrize("part", [work, counted, in_semaphore])
async def test_a_reset_keeps_the_late_success_of_a_task_that_has_undone_nothing(part):
    services, handler = served(part)
    async with Engine(services) as engine:
        run, _ = await end_of(engine, handler)
        store.is_broken = False
        await engine.reset(run.id)
        await run.result()
    assert store.ledger == ["packed", "shipped"]


async def test_a_reset_does_not_continue_a_task_whose_lock_was_released():
    services, handler = served(in_finally)
    async with Engine(services) as engine:
        run, _ = await end_of(engine, handler)
        with pytest.raises(IngressError, match="note"):
            await engine.reset(run.id)


async def hang() -> None:
    store.is_asked.set()
    await asyncio.Event().wait()


@pytest.mark.parametrize(
    ("part", "refusal"),
    [
        (lambda ctx: counted(ctx, lambda ctx: ctx.run(hang)), "hang .* may have acted"),
        (lambda ctx: in_finally(ctx, lambda ctx: ctx.run(hang)), "hang .* may have acted"),
        (lambda ctx: in_finally(ctx, wait_a_month), "note"),
    ],
)
async def test_a_reset_after_an_error_of_the_handler_needs_force_too(part, refusal):
    service = Service("orders")

    @service.handler
    async def code(ctx: Context) -> None:
        task = asyncio.create_task(part(ctx))
        await ctx.run(until, store.is_asked.is_set)
        if store.is_broken:
            raise TerminalError("declined")
        task.cancel()

    async with Engine([service]) as engine:
        run = await engine.send(code)
        with pytest.raises(TerminalError, match="declined"):
            await run.result()
        store.is_broken = False
        with pytest.raises(IngressError, match=refusal):
            await engine.reset(run.id)


async def call_deliver(ctx):
    await ctx.call(deliver)


async def keep_deliver(ctx):
    await ctx.options(cancel_abandoned=False).call(deliver)


async def emits_in_finally(ctx):
    try:
        await call_deliver(ctx)
    finally:
        ctx.emit("one part has ended")


async def beside_other_cleanup(ctx):
    await asyncio.gather(counted(ctx, call_deliver), in_finally(ctx, wait_a_month))


@pytest.mark.parametrize(
    ("part", "ledger"),
    [
        (lambda ctx: counted(ctx, call_deliver), ["delivered"]),
        (lambda ctx: in_finally(ctx, call_deliver), ["unlocked"]),
        (lambda ctx: in_finally(ctx, lambda ctx: asyncio.gather(call_deliver(ctx))), ["unlocked"]),
        (emits_in_finally, ["delivered"]),
        (beside_other_cleanup, ["unlocked", "delivered"]),
    ],
)
async def test_a_callee_is_cancelled_only_if_cleanup_follows_its_call(part, ledger, caplog):
    services, handler = served(part)
    async with Engine(services) as engine:
        await end_of(engine, handler)
        await engine.advance("2h")
    assert store.ledger == ledger
    assert ("keeps running" if "delivered" in ledger else "cancels its call") in caplog.text


async def test_the_option_that_the_warning_names_keeps_the_callee():
    services, handler = served(lambda ctx: in_finally(ctx, keep_deliver))
    async with Engine(services) as engine:
        await end_of(engine, handler)
        await engine.advance("2h")
    assert store.ledger == ["unlocked", "delivered"]


@pytest.mark.parametrize("replay", ["always", "never"])
async def test_a_cancellation_spares_that_cleanup(replay):
    async def part(ctx):
        try:
            await wait_a_month(ctx)
        finally:
            await ctx.run(pack)
            await ctx.run(note, "unlocked")

    services, handler = served(part)
    async with Engine(services, replay=replay) as engine:
        run = await engine.send(handler)
        await until(lambda: store.has_ended)
        await pass_time(engine, 2)
        await engine.cancel(run.id)
        await pass_time(engine, 2)
        store.answers.set()
        with pytest.raises(TerminalError, match="declined"):
            await run.result()
        assert store.ledger == ["packed", "unlocked"]


async def test_cancellations_end_cleanup_that_waits_for_ever():
    async def part(ctx):
        try:
            await wait_a_month(ctx)
        finally:
            await ctx.signal("released", bool)

    services, handler = served(part)
    async with Engine(services) as engine:
        run = await engine.send(handler)
        await until(lambda: store.has_ended)
        await engine.settle()
        assert (await run.status()).status == "suspended"
        for _ in range(2):
            await engine.cancel(run.id)
            await engine.settle()
        with pytest.raises(TerminalError, match="declined"):
            await run.result()


async def test_a_saga_undoes_the_step_that_a_left_task_was_waiting_for():
    async def part(ctx):
        async with saga(ctx) as steps:
            steps.undo(note, "unpacked")
            await work(ctx)

    services, handler = served(part)
    async with Engine(services) as engine:
        await end_of(engine, handler)
        assert store.ledger == ["packed", "unpacked"]


async def test_a_failure_of_that_cleanup_is_logged(caplog):
    async def refuse() -> None:
        raise TerminalError("the lock is stuck")

    async def part(ctx):
        try:
            await wait_a_month(ctx)
        finally:
            await ctx.run(refuse)

    services, handler = served(part)
    async with Engine(services, replay="never") as engine:
        _, outcome = await end_of(engine, handler)
    assert "declined" in str(outcome)
    assert "a task that it left failed: the lock is stuck" in caplog.text


async def test_a_task_that_was_never_awaited_is_still_a_mistake():
    service = Service("orders")

    @service.handler
    async def code(ctx: Context) -> None:
        asyncio.create_task(in_finally(ctx))  # noqa: RUF006

    async with Engine([service]) as engine:
        with pytest.raises(Exception, match="ends without awaiting pack"):
            await engine.call(code)
    assert store.ledger == []


async def test_a_journal_of_earlier_rules_drops_its_tasks(monkeypatch):
    monkeypatch.setattr(journal, "CURRENT_RULES", GIVING_UP_RULES - 1)
    monkeypatch.setattr(journal, "RULES_FIELD", rules_field(GIVING_UP_RULES - 1))
    services, handler = served(in_finally)
    async with Engine(services) as engine:
        await end_of(engine, handler)
    assert store.ledger == ["packed"]
