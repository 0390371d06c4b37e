"""A first cancellation spares the steps and calls of cleanup that is already under way."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress

import pytest

from holdfast import Context, RetryPolicy, Service, TerminalError, saga
from holdfast._handler.journal.cancellation import Cancellation
from holdfast.testing import Engine, _driver
from tests.waiting import SECONDS_MAX, until

pytestmark = pytest.mark.filterwarnings("ignore::holdfast.ReplayWarning")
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


async def in_a_fallback(ctx):
    try:
        raise TerminalError("declined")
    except TerminalError:
        await release(ctx)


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


@pytest.mark.parametrize("work", [in_a_fallback, joined_in_finally, left_by_cleanup, waiting_in_finally])
async def test_other_work_is_interrupted(work):
    async def code(ctx: Context) -> None:
        await work(ctx)

    assert await cancelled(code, answers=False) == 409
    assert depot.ledger == []
