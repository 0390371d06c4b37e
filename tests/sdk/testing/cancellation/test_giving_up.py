"""A timeout or ``cancel()`` stops a step or a call, and later steps don't overtake those that the handler has left."""

import asyncio
import sys
import threading
from contextlib import suppress

import pytest

from holdfast import Cancelled, Context, Limit, OutcomeUnknown, RetryPolicy, Service, TerminalError, saga
from holdfast._handler.journal import journal
from holdfast._handler.journal.rules import GIVING_UP_RULES, rules_field
from holdfast._handler.steps.attempt.attempt_steps import AttemptSteps
from holdfast._handler.steps.attempt.left_steps import LeftSteps
from holdfast.adapters import FrameworkRun
from holdfast.testing import Engine, _driver
from tests.sdk.testing.step_tools import pass_time
from tests.waiting import until

SECONDS_MAX = 20
WIDE = 1_000


class Hotel:
    def __init__(self):
        self.ledger, self.is_asked, self.answers = [], threading.Event(), threading.Event()
        self.has_follower = False


hotel = Hotel()
hotels = Service("hotels")


@pytest.fixture(autouse=True)
def _new_hotel(monkeypatch):
    def noting(*args, method=LeftSteps._limit_wait):
        hotel.has_follower = True
        method(*args)

    hotel.__init__()
    monkeypatch.setattr(_driver, "CLEANUP_SECONDS_MAX", 600)  # The engine's short limit would end each wait.
    monkeypatch.setattr(LeftSteps, "_limit_wait", noting)
    yield
    hotel.answers.set()


@pytest.fixture
def previous_release(monkeypatch):
    monkeypatch.setattr(journal, "CURRENT_RULES", GIVING_UP_RULES - 1)
    monkeypatch.setattr(journal, "RULES_FIELD", rules_field(GIVING_UP_RULES - 1))


async def note(what: str) -> None:
    hotel.ledger.append(what)


async def book() -> None:
    hotel.is_asked.set()
    try:
        await until(hotel.answers.is_set)
    except asyncio.CancelledError:
        for _ in range(50):
            await asyncio.sleep(0)
        await note("hung up")
        raise
    await note("booked")


def book_in_a_thread() -> None:
    hotel.is_asked.set()
    hotel.answers.wait(SECONDS_MAX)
    hotel.ledger.append("booked")


async def book_with_a_thread() -> None:
    await asyncio.to_thread(book_in_a_thread)
    await asyncio.sleep(0)


async def decline() -> None:
    await until(hotel.is_asked.is_set)
    raise TerminalError("declined")


@hotels.handler
async def book_slowly(ctx: Context) -> None:
    try:
        await ctx.sleep(100)
    except Cancelled:
        await ctx.run(note, "hung up")
        raise
    await ctx.run(note, "booked")


def served(code, **options):
    service = Service("trips")
    return [service, hotels], service.handler(name="code", **options)(code)


# ---------------------------------------------------------------- steps


async def after_a_timeout(start) -> list[str]:
    """Give up what ``start`` returns. The hotel answers once the fallback has run."""

    async def code(ctx: Context) -> None:
        try:
            await asyncio.wait_for(start(ctx), 1)
        except TimeoutError:
            await ctx.run(note, "fallback")
        await ctx.signal("never", None)

    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        await engine.send(handler)
        await until(hotel.is_asked.is_set)
        await pass_time(engine, 2)
        await until(lambda: "fallback" in hotel.ledger)
        hotel.answers.set()
        await until(lambda: len(hotel.ledger) == 2)
    return hotel.ledger


async def in_a_group(ctx):
    async with asyncio.TaskGroup() as group:
        group.create_task(ctx.run(book))


@pytest.mark.parametrize("start", [lambda ctx: ctx.run(book), lambda ctx: asyncio.gather(ctx.run(book)), in_a_group])
async def test_a_timeout_interrupts_a_coroutine_before_the_fallback_begins(start):
    assert await after_a_timeout(start) == ["hung up", "fallback"]


@pytest.mark.parametrize(
    "start",
    [
        lambda ctx: asyncio.shield(ctx.run(book)),
        lambda ctx: ctx.step(at_most_once=True)(book),
        lambda ctx: ctx.run(book_in_a_thread),
        lambda ctx: ctx.run(book_with_a_thread),
    ],
    ids=["shield", "at most once", "def", "to_thread"],
)
async def test_a_step_that_goes_on_does_not_delay_the_fallback(start):
    assert await after_a_timeout(start) == ["fallback", "booked"]
    assert not hotel.has_follower


async def test_an_at_most_once_step_finishes_after_its_handler_has_returned():
    async def code(ctx: Context) -> str:
        with suppress(TimeoutError):
            await asyncio.wait_for(ctx.step(at_most_once=True)(book), 1)
        return "still working"

    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        run = await engine.send(handler)
        await until(hotel.is_asked.is_set)
        await pass_time(engine, 2)
        assert await run.result() == "still working"
        hotel.answers.set()
        await until(lambda: hotel.ledger)
    assert hotel.ledger == ["booked"]


async def cancelled_during_the_booking(code):
    """The hotel answers once the step has been asked to stop."""
    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        run = await engine.send(handler)
        await until(hotel.is_asked.is_set)
        await run.cancel()
        await pass_time(engine, 1)
        hotel.answers.set()
        try:
            return await run.result()
        except TerminalError as error:
            return error.metadata


@pytest.mark.parametrize(("is_lost", "end"), [(False, "booked"), (True, {"outcome": "unknown"})])
async def test_a_cancellation_leads_into_no_fallback_for_an_at_most_once_step(is_lost, end):
    async def book_once() -> None:
        await book()
        if is_lost:
            raise ConnectionError

    async def code(ctx: Context) -> str:
        try:
            await ctx.step(at_most_once=True)(book_once)
        except TerminalError:
            await ctx.run(note, "fallback")
        return "booked"

    assert await cancelled_during_the_booking(code) == end
    assert hotel.ledger == ["booked"]


async def test_the_clause_for_an_unknown_outcome_is_cleanup_during_a_cancellation():
    async def book_once() -> None:
        await book()
        raise ConnectionError

    async def code(ctx: Context) -> str:
        try:
            await ctx.step(at_most_once=True)(book_once)
        except Cancelled:
            raise
        except OutcomeUnknown:
            await ctx.run(note, "reconciled")
        return "unknown"

    assert await cancelled_during_the_booking(code) == "unknown"
    assert hotel.ledger == ["booked", "reconciled"]


@pytest.mark.parametrize("limit", [None, Limit(1, "hotel")])
@pytest.mark.parametrize("replay", ["never", "always"])
async def test_a_crash_and_a_cancellation_lead_into_no_fallback_for_an_at_most_once_step(limit, replay):
    async def code(ctx: Context) -> None:
        try:
            await ctx.step(at_most_once=True, limit=limit)(book)
        except TerminalError:
            await ctx.run(note, "fallback")

    services, handler = served(code)
    async with Engine(services, replay=replay) as engine:
        run = await engine.send(handler)
        await until(hotel.is_asked.is_set)
        await run.cancel()
        await engine.crash()
        with pytest.raises(TerminalError) as failed:
            await run.result()
    assert failed.value.metadata == {"outcome": "unknown"}
    assert "fallback" not in hotel.ledger


async def test_the_outcome_is_unknown_also_if_the_node_has_recorded_the_failure_of_another_step():
    async def fail() -> None:
        await note("tried")
        raise ConnectionError

    async def code(ctx: Context) -> None:
        retried = ctx.step(retry=RetryPolicy(initial_interval="1h", max_interval="1h"))(fail)
        await ctx.step(at_most_once=True)(book)
        await retried

    services, handler = served(code)
    async with Engine(services) as engine:
        run = await engine.send(handler)
        await until(lambda: hotel.is_asked.is_set() and hotel.ledger)
        await pass_time(engine, 1)
        await run.cancel()
        await engine.crash()
        with pytest.raises(TerminalError) as failed:
            await run.result()
    assert failed.value.metadata == {"outcome": "unknown"}


async def test_an_at_most_once_step_that_waits_for_its_permit_is_simply_cancelled():
    one = Limit(1, "hotel")

    async def code(ctx: Context, holds: bool) -> str:
        if holds:
            async with ctx.hold(one):
                await ctx.sleep("1d")
        try:
            await ctx.step(at_most_once=True, limit=one)(book)
        except Cancelled:
            return "cancelled"
        return "booked"

    services, handler = served(code)
    async with Engine(services, replay="always") as engine:
        await engine.send(handler, True)
        await engine.advance(1)
        run = await engine.send(handler, False)
        await engine.advance(600)
        await run.cancel()
        await engine.crash("node")  # The next attempt replays the step, and finds the cancellation.
        assert await run.result() == "cancelled"


@pytest.mark.parametrize("goes_on", [False, True])
async def test_a_cancellation_lets_only_the_running_step_of_a_clause_finish(goes_on, caplog):
    async def code(ctx: Context) -> str:
        try:
            raise TerminalError("sold out")
        except TerminalError:
            await ctx.run(book)
            if goes_on:
                await ctx.run(note, "went on")
            return "replaced"

    assert await cancelled_during_the_booking(code) == ({} if goes_on else "replaced")
    is_reported = any("skips the rest of that clause" in text and __file__ in text for text in caplog.messages)
    assert is_reported == (goes_on and sys.version_info >= (3, 12))
    assert hotel.ledger == ["booked"]


async def test_a_step_of_the_previous_release_goes_on(previous_release):
    assert await after_a_timeout(lambda ctx: ctx.run(book)) == ["fallback", "booked"]


@pytest.mark.parametrize("is_callee", [False, True])
async def test_a_step_of_a_saga_or_its_callee_finishes(is_callee):
    async def give_up(ctx: Context) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(ctx.run(book), 1)
        await ctx.run(note, "fallback")
        await ctx.signal("never", None)

    async def code(ctx: Context) -> None:
        async with saga(ctx):
            await (ctx.call(callee) if is_callee else give_up(ctx))

    services, handler = served(code)
    callee = services[0].handler(give_up)
    async with Engine(services, replay="never") as engine:
        await engine.send(handler)
        await until(hotel.is_asked.is_set)
        await pass_time(engine, 2)
        await until(lambda: hotel.ledger)
        hotel.answers.set()
        await until(lambda: len(hotel.ledger) == 2)
    assert hotel.ledger == ["fallback", "booked"]


@pytest.mark.parametrize(("is_earlier", "ledger"), [(False, ["hung up", "fallback"]), (True, ["fallback", "booked"])])
async def test_a_plain_handler_interrupts_a_step_by_cancelling_its_future(is_earlier, ledger, request):
    if is_earlier:
        request.getfixturevalue("previous_release")

    async def until_asked() -> None:
        await until(hotel.is_asked.is_set)

    def code(ctx: Context) -> None:
        booking = ctx.run(book)
        ctx.run(until_asked).result()
        booking.cancel()
        ctx.run(note, "fallback").result()
        hotel.answers.set()
        ctx.signal("never", None).result()

    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        await engine.send(handler)
        await until(lambda: len(hotel.ledger) == 2)
    assert hotel.ledger == ledger


async def test_the_wait_for_a_coroutine_that_ignores_its_interruption_is_limited(monkeypatch):
    monkeypatch.setattr(_driver, "CLEANUP_SECONDS_MAX", 0.05)

    async def stubborn() -> None:
        with suppress(asyncio.CancelledError):
            await book()
        await until(hotel.answers.is_set)

    async def code(ctx: Context) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(ctx.run(stubborn), 1)
        await ctx.run(note, "fallback")
        hotel.has_follower = False
        await ctx.run(note, "next")

    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        run = await engine.send(handler)
        await until(hotel.is_asked.is_set)
        await pass_time(engine, 2)
        await run.result()
        hotel.answers.set()
    assert (hotel.ledger[-2:], hotel.has_follower) == (["fallback", "next"], False)


async def test_cleanup_does_not_wait_again_for_a_coroutine_that_has_outlasted_a_cancellation(monkeypatch):
    monkeypatch.setattr(_driver, "CLEANUP_SECONDS_MAX", 0.05)

    async def stubborn() -> None:
        with suppress(asyncio.CancelledError):
            await book()
        await until(hotel.answers.is_set)

    async def code(ctx: Context) -> None:
        try:
            await ctx.run(stubborn)
        finally:
            await ctx.run(note, "released")

    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        run = await engine.send(handler)
        await until(hotel.is_asked.is_set)
        await run.cancel()
        await until(lambda: "released" in hotel.ledger)
        hotel.answers.set()
    assert not hotel.has_follower


# ---------------------------------------------------------------- the cleanup after a failure


async def failed_group(ctx, step):
    async with asyncio.TaskGroup() as group:
        group.create_task(ctx.run(step))
        group.create_task(ctx.run(decline))


async def failed_graph(ctx, step):
    async def node(function):
        await ctx.run(function)

    with FrameworkRun().entered():
        sibling, failing = asyncio.create_task(node(step)), asyncio.create_task(node(decline))
        await asyncio.wait([failing])
        sibling.cancel()
        await failing


async def failed_nested_gather(ctx, step):
    await asyncio.gather(asyncio.gather(ctx.run(step)), ctx.run(decline))


async def failed_gather(ctx, step):
    await asyncio.gather(ctx.run(step), ctx.run(decline))


@pytest.mark.parametrize(
    ("fail", "step", "first"),
    [
        (failed_group, book, "hung up"),
        (failed_group, book_in_a_thread, "booked"),
        (failed_graph, book_in_a_thread, "booked"),
        (failed_nested_gather, book, "booked"),
        (failed_gather, book, "booked"),
        (failed_gather, book_in_a_thread, "booked"),
    ],
)
@pytest.mark.parametrize("in_task", [False, True])
async def test_cleanup_follows_the_sibling_of_a_failed_step(fail, step, first, in_task):
    async def release(ctx):
        await ctx.run(note, "released")

    async def code(ctx: Context) -> None:
        try:
            await fail(ctx, step)
        finally:
            await (asyncio.gather(release(ctx)) if in_task else release(ctx))

    services, handler = served(code)
    async with Engine(services) as engine:
        run = await engine.send(handler)
        await until(lambda: hotel.has_follower or hotel.ledger)
        hotel.answers.set()
        with pytest.raises(TerminalError, match="declined"):
            await run.result()
    assert hotel.ledger == [first, "released"]


async def test_cleanup_begins_before_a_timeout_could_give_it_up():
    async def endless() -> None:
        hotel.is_asked.set()
        await asyncio.Event().wait()

    async def code(ctx: Context) -> None:
        try:
            await failed_gather(ctx, endless)
        finally:
            await asyncio.wait_for(ctx.run(note, "released"), 0.1)

    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        await engine.send(handler)
        await until(lambda: hotel.ledger)
    assert hotel.ledger[0] == "released"


async def test_a_handler_that_goes_on_after_a_failed_gather_is_not_delayed():
    async def code(ctx: Context) -> None:
        booking = ctx.run(book)
        try:
            await asyncio.gather(booking, ctx.run(decline))
        except TerminalError:
            await ctx.run(note, "reported")
        try:
            await ctx.run(note, "tried")
        finally:
            await ctx.run(note, "tidied")
        hotel.answers.set()
        await booking

    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        await engine.call(handler)
    assert (hotel.ledger, hotel.has_follower) == (["reported", "tried", "tidied", "booked"], False)


async def test_a_shielded_step_that_began_alone_is_retried_during_the_cleanup_that_waits_for_it():
    async def export(rows: list[int]) -> None:
        hotel.is_asked.set()
        await until(hotel.answers.is_set)
        await note("exported" if hotel.ledger else "failed")
        if hotel.ledger == ["failed"]:
            raise ConnectionError

    async def clean_up() -> None:
        hotel.answers.set()
        await until(lambda: "exported" in hotel.ledger)

    async def code(ctx: Context) -> None:
        try:
            await asyncio.shield(ctx.step(retry=RetryPolicy(initial_interval=0.001))(export, [1]))
        finally:
            await ctx.run(clean_up)

    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        run = await engine.send(handler)
        await until(hotel.is_asked.is_set)
        await run.cancel()
        await until(lambda: hotel.ledger)
        await pass_time(engine, 2)
        await until(lambda: "exported" in hotel.ledger)


async def test_many_steps_wait_for_many_others_with_one_check_for_each_that_ends(monkeypatch):
    checks = []

    def counting(*args, method=AttemptSteps._must_wait):
        checks.append(None)
        return method(*args)

    async def endless() -> None:
        hotel.is_asked.set()
        await asyncio.Event().wait()

    async def code(ctx: Context) -> None:
        steps = [ctx.run(endless) for _ in range(WIDE)]
        with suppress(TerminalError):
            await ctx.run(decline)
        for step in steps:
            step.cancel()
        await asyncio.gather(*(ctx.run(note, "released") for _ in range(WIDE)))

    monkeypatch.setattr(AttemptSteps, "_must_wait", counting)
    services, handler = served(code)
    async with Engine(services, replay="never") as engine:
        await engine.call(handler)
    assert hotel.has_follower
    assert len(checks) <= WIDE + 1


# ---------------------------------------------------------------- calls


async def calls_after(code, replay, **options) -> list[str]:
    services, handler = served(code, **options)
    async with Engine(services, replay=replay) as engine:
        with suppress(TerminalError):
            await engine.call(handler)
        await engine.advance(1000)
    return hotel.ledger


REPLAYS = pytest.mark.parametrize("replay", ["never", "always"])


async def attach(ctx):
    await ctx.attach(await ctx.send(book_slowly).invocation_id)


@REPLAYS
@pytest.mark.parametrize("goes_on", [False, True])
@pytest.mark.parametrize(
    ("start", "end"),
    [
        (lambda ctx: ctx.call(book_slowly), "hung up"),
        (lambda ctx: asyncio.shield(ctx.call(book_slowly)), "booked"),
        (lambda ctx: ctx.options(cancel_abandoned=False).call(book_slowly), "booked"),
        (attach, "booked"),
    ],
    ids=["default", "shield", "kept", "attach"],
)
async def test_a_timeout_cancels_a_call(start, end, goes_on, replay):
    async def code(ctx: Context) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(start(ctx), 1)
        if goes_on:
            await ctx.sleep(500)

    assert await calls_after(code, replay) == [end]


@REPLAYS
async def test_a_plain_handler_cancels_a_call_when_it_next_waits(replay):
    def code(ctx: Context) -> None:
        call = ctx.call(book_slowly)
        ctx.sleep(1).result()
        call.cancel()
        ctx.sleep(500).result()

    assert await calls_after(code, replay) == ["hung up"]


@REPLAYS
async def test_a_call_of_the_previous_release_goes_on(replay, previous_release):
    async def code(ctx: Context) -> None:
        await asyncio.wait_for(ctx.call(book_slowly), 1)

    assert await calls_after(code, replay) == ["booked"]


@REPLAYS
@pytest.mark.parametrize("option", [{}, {"cancel_abandoned": True}])
@pytest.mark.parametrize(("error", "end"), [(TerminalError, "hung up"), (ConnectionError, "booked")])
async def test_a_task_group_cancels_its_calls_unless_its_error_is_retried(error, end, option, replay):
    errors = [error()]

    async def code(ctx: Context) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(ctx.call(book_slowly))
            await ctx.sleep(1)
            if errors:
                raise errors.pop() if error is ConnectionError else error()

    assert await calls_after(code, replay, **option) == [end]
