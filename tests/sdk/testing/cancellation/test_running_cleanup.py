"""A first cancellation spares the steps and calls of cleanup that is already under way."""

import asyncio
import time
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress

import pytest

from holdfast import Cancelled, Context, ObjectContext, RetryPolicy, Service, TerminalError, VirtualObject, saga
from holdfast._handler.journal.cancellation import Cancellation
from holdfast.testing import Engine, _driver
from tests.waiting import SECONDS_MAX, until

REPLAYS = pytest.mark.parametrize("replay", ["never", "always"])


class Depot:
    def __init__(self):
        self.ledger, self.is_asked, self.answers, self.cancellations = [], False, False, 0


depot = Depot()


@pytest.fixture(autouse=True)
def _new_depot(monkeypatch):
    depot.__init__()
    monkeypatch.setattr(_driver, "CLEANUP_SECONDS_MAX", SECONDS_MAX)
    deliver = Cancellation.deliver

    def noting(*args):
        depot.cancellations += 1
        return deliver(*args)

    monkeypatch.setattr(Cancellation, "deliver", noting)


async def unplug() -> None:
    depot.is_asked = True
    await until(lambda: depot.answers)
    depot.ledger.append("unplug")


async def note(what: str) -> None:
    depot.ledger.append(what)


vans = Service("vans")


@vans.handler
async def unplug_van(ctx: Context) -> None:
    await ctx.run(unplug)


async def release(ctx):
    await ctx.run(unplug)
    await ctx.run(note, "return")


@asynccontextmanager
async def rented(ctx):
    yield
    await release(ctx)


async def in_finally(ctx):
    try:
        await ctx.run(str)
    finally:
        await release(ctx)


async def in_a_call(ctx):
    try:
        await ctx.run(str)
    finally:
        await ctx.call(unplug_van)
        await ctx.run(note, "return")


async def in_a_call_that_is_awaited_later(ctx):
    async def wait_for_answer() -> None:
        await until(lambda: depot.answers)

    try:
        await ctx.run(str)
    finally:
        call = ctx.call(unplug_van)
        await ctx.run(wait_for_answer)
        await call
        await ctx.run(note, "return")


async def in_tasks(ctx):
    async def in_a_group():
        async with asyncio.TaskGroup() as group:
            group.create_task(release(ctx))

    try:
        await ctx.run(str)
    finally:
        await asyncio.gather(in_a_group())


async def with_a_timeout(ctx):
    try:
        await ctx.run(str)
    finally:
        await asyncio.wait([asyncio.ensure_future(asyncio.wait_for(release(ctx), 3_600))])


async def in_an_exit(ctx):
    async with rented(ctx):
        await ctx.run(str)


async def in_a_stack_of_futures(ctx):
    async with AsyncExitStack() as stack:
        stack.push_async_callback(ctx.run, note, "return")
        stack.push_async_callback(ctx.run, unplug)


async def in_a_clause_that_raises(ctx):
    with suppress(KeyError):
        try:
            raise KeyError
        except KeyError:
            await release(ctx)
            raise


async def beside_other_work(ctx):
    await asyncio.gather(
        in_finally(ctx), ctx.run(asyncio.Event().wait), ctx.signal("never", bool), return_exceptions=True
    )


def later(begin):
    async def work(ctx):
        try:
            await ctx.run(str)
        finally:
            await ctx.run(unplug)
            await asyncio.wait([begin(ctx)])

    return work


async def return_van(ctx):
    await ctx.run(str)
    await ctx.run(note, "return")


@vans.handler
async def take_back(ctx: Context) -> None:
    await return_van(ctx)


async def in_an_awaited_task(ctx):
    await asyncio.ensure_future(in_finally(ctx))


async def failing_in_an_awaited_task(ctx):
    async def middle():
        await asyncio.ensure_future(failing(ctx))

    with suppress(TerminalError):
        await asyncio.ensure_future(middle())


async def in_each_round(ctx):
    for _ in range(3):
        await in_an_exit_alone(ctx)


async def in_an_exit_alone(ctx):
    async with rented(ctx):
        pass


async def before_a_fallback(ctx):
    try:
        await failing(ctx)
    except Cancelled:
        raise
    except TerminalError:
        await ctx.run(note, "fallback")


async def failing(ctx):
    try:
        raise TerminalError("declined")
    finally:
        await release(ctx)


def before(wait):
    async def work(ctx):
        try:
            await ctx.run(str)
        finally:
            await release(ctx)
            await wait(ctx)
            await ctx.run(note, "waited")

    return work


async def after_a_commit(ctx):
    try:
        async with saga(ctx) as steps:
            steps.undo(note, "plug in")
            await steps.commit(unplug)
    finally:
        await ctx.run(note, "return")


async def cancelled(code, replay="never", *, times=1, answers=True):
    """Cancel the handler while the depot is answering, and return its error's code."""
    service = Service("shop")
    handler = service.handler(name="code")(code)
    async with asyncio.timeout(SECONDS_MAX / 2), Engine([service, vans], replay=replay) as engine:
        run = await engine.send(handler)
        await until(lambda: depot.is_asked)
        for _ in range(times):
            before = depot.cancellations
            await run.cancel()
            await until(lambda: depot.cancellations > before)  # noqa: B023
        await asyncio.sleep(0.01)  # An interruption would happen now.
        depot.answers = answers
        with pytest.raises(TerminalError) as failed:
            await run.result()
        depot.answers = True
        return failed.value.code


@REPLAYS
@pytest.mark.parametrize(
    "work",
    [
        *(in_finally, in_a_call, in_tasks, with_a_timeout, in_an_exit, in_a_stack_of_futures),
        *(in_a_clause_that_raises, in_a_call_that_is_awaited_later, beside_other_work, after_a_commit),
        *map(later, (lambda ctx: ctx.call(take_back), lambda ctx: asyncio.ensure_future(return_van(ctx)))),
        *(in_an_awaited_task, failing_in_an_awaited_task, in_each_round, before_a_fallback),
        *map(before, (lambda ctx: ctx.sleep("1d"), lambda _: asyncio.sleep(60), lambda _: asyncio.Event().wait())),
    ],
)
async def test_the_cleanup_ends_and_the_work_after_it_is_refused(work, replay):
    async def code(ctx: Context) -> None:
        await work(ctx)
        await ctx.run(note, "ship")

    assert await cancelled(code, replay) == 409
    assert depot.ledger == ["unplug", "return"]


def blocking(is_call):
    @contextmanager
    def held(ctx):
        yield
        (ctx.call(unplug_van) if is_call else ctx.run(unplug)).result()
        ctx.run(note, "return").result()

    def code(ctx: Context) -> None:
        with held(ctx):
            ctx.run(str).result()
        ctx.run(note, "ship").result()

    return code


@REPLAYS
@pytest.mark.parametrize("is_call", [False, True])
async def test_a_def_handler_ends_its_cleanup_too(is_call, replay):
    assert await cancelled(blocking(is_call), replay) == 409
    assert depot.ledger == ["unplug", "return"]


@pytest.mark.parametrize("sleeps", [False, True])
async def test_a_def_handler_begins_no_further_round_and_no_sleep(sleeps):
    @contextmanager
    def committed(ctx):
        yield
        ctx.run(unplug).result()
        if sleeps:
            ctx.sleep("1d").result()
            ctx.run(note, "waited").result()

    def code(ctx: Context) -> None:
        for _ in range(3):
            with committed(ctx):
                pass

    assert await cancelled(code) == 409
    assert depot.ledger == ["unplug"]


async def test_a_step_that_waits_for_its_retry_gets_it():
    async def flaky() -> None:
        depot.is_asked = True
        if not depot.answers:
            raise ConnectionError
        await note("unplug")

    async def code(ctx: Context) -> None:
        try:
            await ctx.run(str)
        finally:
            await ctx.step(retry=RetryPolicy(initial_interval=0.01, max_attempts=1_000_000))(flaky)
        await ctx.signal("never", bool)

    service = Service("shop")
    handler = service.handler(code)
    async with Engine([service]) as engine:
        run = await engine.send(handler)
        await until(lambda: depot.is_asked)
        await run.cancel()
        await until(lambda: depot.cancellations)
        depot.answers = True
        with pytest.raises(TerminalError, match="cancelled"):
            await run.result()
    assert depot.ledger == ["unplug"]


@pytest.mark.parametrize("work", [in_finally, in_a_call, in_tasks, False, True])
async def test_a_second_cancellation_interrupts_it(work):
    async def code(ctx: Context) -> None:
        await work(ctx)

    assert await cancelled(code if callable(work) else blocking(work), times=2, answers=False) == 409
    assert "return" not in depot.ledger


async def joined_in_finally(ctx):
    task = asyncio.ensure_future(release(ctx))
    try:
        await ctx.run(str)
    finally:
        await task


async def left_by_cleanup(ctx):
    try:
        await ctx.run(str)
    finally:
        task = asyncio.ensure_future(release(ctx))
    await task


async def waiting_in_finally(ctx):
    try:
        await ctx.run(str)
    finally:
        depot.is_asked = True
        await ctx.signal("never", bool)


@pytest.mark.parametrize("work", [joined_in_finally, left_by_cleanup, waiting_in_finally])
async def test_other_work_is_interrupted(work):
    async def code(ctx: Context) -> None:
        await work(ctx)

    assert await cancelled(code, answers=False) == 409
    assert depot.ledger == []


async def test_a_cancellation_just_after_the_deadline_counts_as_one_with_it():
    service = Service("shop")

    @service.handler(deadline="1h")
    async def rent(ctx: Context) -> None:
        try:
            await ctx.signal("never", bool)
        finally:
            await release(ctx)

    async with Engine([service]) as engine:
        run = await engine.send(rent)
        result = asyncio.ensure_future(run.result())
        await until(lambda: depot.is_asked)
        await run.cancel()
        await asyncio.sleep(0.05)  # An interruption would happen now.
        depot.answers = True
        with pytest.raises(TerminalError):
            await result
    assert depot.ledger == ["unplug", "return"]


@REPLAYS
@pytest.mark.parametrize("lazy_state", [False, True])
async def test_a_read_of_state_is_no_wait_at_which_the_cancellation_is_raised(lazy_state, replay):
    stock = VirtualObject("stock", lazy_state=lazy_state)

    def reserve_item() -> None:
        depot.is_asked = True
        while not depot.answers:
            time.sleep(0.001)

    @stock.handler
    async def reserve(ctx: ObjectContext) -> int:
        await ctx.run(reserve_item)
        return await ctx.get("count", int, 1) + len(await ctx.keys()) + len(await ctx.state_list("log", int).last(1))

    async with Engine([stock], replay=replay) as engine:
        run = await engine.send(reserve["van"])
        await until(lambda: depot.is_asked)
        await run.cancel()
        await until(lambda: depot.cancellations)
        depot.answers = True
        assert await run.result() == 1


@REPLAYS
async def test_that_holds_for_a_read_that_is_under_way(replay):
    stock = VirtualObject("stock", lazy_state=True)

    @stock.handler
    async def count(ctx: ObjectContext) -> int:
        ctx.cancel(ctx.id)
        return sum([await ctx.get(f"shelf {number}", int, 1) for number in range(10)])

    async with Engine([stock], replay=replay) as engine:
        assert await engine.call(count["van"]) == 10
    assert depot.cancellations


@REPLAYS
async def test_cleanup_that_awaits_a_stopped_upload_ends_there_and_says_so(replay, caplog):
    service = Service("archive")

    @service.handler
    async def archive(ctx: Context) -> None:
        upload = asyncio.create_task(ctx.run(unplug))
        try:
            await ctx.signal("closed", bool)
        finally:
            await upload
            await ctx.run(note, "deleted the only copy")

    async with Engine([service], replay=replay) as engine:
        run = await engine.send(archive)
        await until(lambda: depot.is_asked)
        await run.cancel()
        with pytest.raises(TerminalError):
            await run.result()
    assert depot.ledger == []
    assert caplog.text.count("skips the rest of its cleanup from") == 1
