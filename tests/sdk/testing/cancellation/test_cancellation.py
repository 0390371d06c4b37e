"""A cancellation cancels the handler's task as asyncio does, and what happens to the calls that it made."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any
from unittest import mock

import anyio
import pytest

from holdfast import Cancelled, Context, DefinitionError, Service, TerminalError, saga
from holdfast._handler.journal import journal
from holdfast._handler.journal.rules import FUTURE_RULES
from holdfast.testing import Engine, HandlerFailed

shop = Service("shop")
strict = Service("strict", cancel_abandoned=True)
world: list[str] = []
Body = Callable[[Context], Awaitable[Any]]
bodies: dict[str, Any] = {}


def note(what: str) -> None:
    world.append(what)


@shop.handler
async def ship(ctx: Context, seconds: int = 100) -> str:
    """Takes 10 s to call the parcel back."""
    try:
        await ctx.sleep(seconds)
    except Cancelled:
        await ctx.sleep(10)
        await ctx.run(note, "recalled")
        raise
    await ctx.run(note, "shipped")
    return "shipped"


@shop.handler
async def run(ctx: Context) -> Any:
    return await bodies["body"](ctx)


@shop.handler
def run_in_thread(ctx: Context) -> Any:
    return bodies["body"](ctx)


@strict.handler
async def run_strictly(ctx: Context) -> Any:
    return await bodies["body"](ctx)


@pytest.fixture(params=["always", "never"])
async def engine(request: pytest.FixtureRequest) -> AsyncIterator[Engine]:
    world.clear()
    async with Engine([shop, strict], replay=request.param) as engine:
        yield engine


async def outcome(engine: Engine, body: Any, *cancel_at: int, handler: Any = None) -> Any:
    """Run ``body`` as a handler, cancel it at these seconds, and let everything that it began come to an end."""
    bodies["body"] = body
    sent = await engine.send(handler or (run if inspect.iscoroutinefunction(body) else run_in_thread))
    for before, second in zip((0, *cancel_at), cancel_at, strict=False):
        await engine.advance(second - before)
        await engine.cancel(sent.id)
    try:
        return await sent.result()
    except TerminalError as error:
        return f"{error.code} {error.message}"
    finally:
        await engine.advance(1000)


async def book(ctx: Context, what: str, undo_seconds: int = 1) -> None:
    try:
        await ctx.sleep(100)
        await ctx.run(note, f"booked {what}")
    except Cancelled:
        await ctx.sleep(undo_seconds)
        await ctx.run(note, f"undid {what}")
        raise


async def fail_after(ctx: Context, seconds: int) -> None:
    await ctx.sleep(seconds)
    raise TerminalError("sold out", code=410)


# ---------------------------------------------------------------- through asyncio and anyio


async def in_gather(ctx: Context) -> None:
    await asyncio.gather(book(ctx, "a"), book(ctx, "b", 2))


async def in_tolerant_gather(ctx: Context) -> None:
    await asyncio.gather(book(ctx, "a"), book(ctx, "b", 2), return_exceptions=True)


async def in_wait(ctx: Context) -> None:
    await asyncio.wait([asyncio.create_task(book(ctx, "a")), asyncio.create_task(book(ctx, "b", 2))])


async def in_as_completed(ctx: Context) -> None:
    for each in asyncio.as_completed([asyncio.create_task(book(ctx, "a")), asyncio.create_task(book(ctx, "b", 2))]):
        await each


async def at_the_end_of_a_group(ctx: Context) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(book(ctx, "a"))
        group.create_task(book(ctx, "b", 2))


async def in_the_body_of_a_group(ctx: Context) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(book(ctx, "b", 2))
        await book(ctx, "a")


async def in_timeouts(ctx: Context) -> None:
    async with asyncio.timeout(500):
        await asyncio.wait_for(in_gather(ctx), 400)


async def at_the_end_of_an_anyio_group(ctx: Context) -> None:
    async with anyio.create_task_group() as group:
        group.start_soon(book, ctx, "a")
        group.start_soon(book, ctx, "b", 2)


async def in_the_body_of_an_anyio_group(ctx: Context) -> None:
    with anyio.move_on_after(500):
        async with anyio.create_task_group() as group:
            group.start_soon(book, ctx, "b", 2)
            await book(ctx, "a")


@pytest.mark.parametrize("caught", [Cancelled, asyncio.CancelledError])
@pytest.mark.parametrize(
    "wait",
    [
        *(in_gather, in_tolerant_gather, in_wait, in_as_completed, at_the_end_of_a_group, in_the_body_of_a_group),
        *(in_timeouts, at_the_end_of_an_anyio_group, in_the_body_of_an_anyio_group),
    ],
)
async def test_the_handler_and_each_of_its_tasks_undo_their_work(engine: Engine, wait: Body, caught: Any) -> None:
    async def body(ctx: Context) -> None:
        try:
            await wait(ctx)
        except caught as error:
            await ctx.run(note, f"caught {type(error).__name__}")
            raise
        await ctx.run(note, "went on")

    assert await outcome(engine, body, 5) == "409 cancelled"
    assert sorted(world) == ["caught Cancelled", "undid a", "undid b"]


async def test_timeouts_and_task_groups_work_in_cleanup_code(engine: Engine) -> None:
    async def body(ctx: Context) -> str:
        try:
            await ctx.sleep(100)
        except Cancelled:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(1):
                    await book(ctx, "a")
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(book(ctx, "b"), 1)
            with pytest.raises(ExceptionGroup) as failed:  # noqa: PT012
                async with asyncio.TaskGroup() as group:
                    group.create_task(book(ctx, "c"))
                    group.create_task(fail_after(ctx, 1))
            await ctx.run(note, str(failed.value.exceptions))
        return "went on"

    assert await outcome(engine, body, 5) == "went on"
    assert world == ["(TerminalError('sold out'),)"]


async def slow_to_stop(ctx: Context) -> None:
    try:
        await ctx.sleep(100)
    except asyncio.CancelledError:
        await ctx.sleep(10)
        raise


async def test_a_cancellation_is_not_taken_for_the_timeout_that_came_before_it(engine: Engine) -> None:
    async def body(ctx: Context) -> str:
        try:
            async with asyncio.timeout(1), asyncio.TaskGroup() as group:
                group.create_task(slow_to_stop(ctx))
        except TimeoutError:
            return "timed out"
        except Cancelled:
            return "cancelled"
        return "done"

    assert await outcome(engine, body, 5) == "cancelled"


async def test_a_cancellation_is_not_lost_in_a_group_that_has_failed(engine: Engine) -> None:
    async def body(ctx: Context) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(slow_to_stop(ctx))
                group.create_task(fail_after(ctx, 1))
        except* Cancelled:
            await ctx.run(note, "cancelled")

    assert await outcome(engine, body, 5) == "410 sold out"
    assert world == ["cancelled"]


async def pay_and_ship(ctx: Context) -> None:
    shipping = ctx.call(ship, 20)
    await ctx.sleep(10)
    await ctx.run(note, "paid")
    await shipping


@pytest.mark.parametrize(
    ("work", "done"),
    [
        (pay_and_ship, ["paid", "shipped"]),
        (lambda ctx: asyncio.gather(pay_and_ship(ctx)), ["paid", "shipped"]),
        (lambda ctx: ctx.call(ship), ["shipped"]),
        (lambda ctx: ctx.signal("never", str), []),
    ],
)
async def test_shielded_work_ends_before_the_invocation(engine: Engine, work: Body, done: list[str]) -> None:
    async def body(ctx: Context) -> None:
        await asyncio.shield(work(ctx))

    bodies["body"] = body
    sent = await engine.send(run)
    await engine.advance(5)
    await engine.cancel(sent.id)
    with pytest.raises(TerminalError, match="cancelled"):
        await sent.result()
    assert world == done


async def test_a_second_cancellation_ends_the_tasks_that_outlive_the_handler(engine: Engine) -> None:
    async def stubborn(ctx: Context) -> None:
        try:
            await ctx.sleep(100)
        except Exception:  # noqa: BLE001 - as people do
            await ctx.run(note, "swallowed")
            await stubborn(ctx)

    async def body(ctx: Context) -> None:
        await asyncio.wait([asyncio.create_task(stubborn(ctx)), asyncio.shield(ctx.call(ship))])

    assert await outcome(engine, body, 5, 10) == "409 cancelled"
    assert world == ["swallowed", "recalled"]


async def test_a_handler_that_cleans_up_can_be_cancelled_again(engine: Engine) -> None:
    async def body(ctx: Context) -> None:
        try:
            await ctx.sleep(100)
        except Cancelled:
            await in_tolerant_gather(ctx)

    assert await outcome(engine, body, 5, 10) == "409 cancelled"
    assert world == ["undid a", "undid b"]


# ---------------------------------------------------------------- calls outside a saga


async def times_out(call: Awaitable[Any]) -> None:
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(call, 1)


def warnings_of(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize(
    ("handler", "option", "if_given_up", "if_never_awaited"),
    [
        (run, None, "recalled", "shipped"),
        (run, False, "shipped", "shipped"),
        (run, True, "recalled", "recalled"),
        (run_strictly, None, "recalled", "recalled"),
        (run_strictly, False, "shipped", "shipped"),
    ],
)
@pytest.mark.parametrize("is_awaited", [True, False])
async def test_only_a_call_that_is_given_up_is_cancelled_unless_an_option_decides(
    engine: Engine, caplog: pytest.LogCaptureFixture, handler, option, if_given_up, if_never_awaited, is_awaited
) -> None:
    async def body(ctx: Context) -> None:
        call = ctx.options(cancel_abandoned=option).call(ship)
        if is_awaited:
            await times_out(call)

    await outcome(engine, body, handler=handler)
    assert world == [if_given_up if is_awaited else if_never_awaited]
    is_logged = option is None and world == ["shipped"]
    assert ["call of shop/ship" in text for text in warnings_of(caplog)] == [True] * is_logged


@pytest.mark.parametrize("cancels_future", [True, False])
async def test_a_plain_handler_cancels_a_call_whose_id_has_not_arrived(engine: Engine, cancels_future: bool) -> None:
    def body(ctx: Context) -> None:
        call = ctx.options(cancel_abandoned=True).call(ship)
        call.invocation_id.cancel()
        if cancels_future:
            call.cancel()

    await outcome(engine, body)
    assert world == ["recalled"]


async def test_the_option_is_refused_where_it_has_no_meaning(engine: Engine) -> None:
    async def body(ctx: Context) -> None:
        ctx.options(cancel_abandoned=True).send(ship)

    with pytest.raises(HandlerFailed, match="cancel_abandoned is for call"):
        await outcome(engine, body)
    with pytest.raises(DefinitionError, match="True or False"):
        Service("wrong", cancel_abandoned="yes")  # type: ignore[arg-type]


async def after_a_timeout(ctx: Context) -> None:
    await times_out(ctx.call(ship))
    await ctx.sleep(500)


async def after_a_shield_timed_out(ctx: Context) -> None:
    await times_out(asyncio.shield(ctx.call(ship)))
    await ctx.sleep(500)


async def in_wait_for_calls(ctx: Context) -> None:
    try:
        await asyncio.wait([ctx.call(ship)])
    finally:
        await ctx.sleep(500)


async def while_failing(ctx: Context) -> None:
    await ctx.call(ship).invocation_id
    raise ConnectionError


def in_a_thread(ctx: Context) -> None:
    ctx.call(ship).cancel()
    ctx.sleep(500).result()


def while_failing_in_a_thread(ctx: Context) -> None:
    ctx.call(ship).invocation_id.result()
    raise ConnectionError


@pytest.mark.parametrize(
    "body",
    [
        after_a_timeout,
        after_a_shield_timed_out,
        in_wait_for_calls,
        while_failing,
        in_a_thread,
        while_failing_in_a_thread,
    ],
)
async def test_a_cancellation_reaches_a_call_that_nothing_waits_for(engine: Engine, body: Body) -> None:
    assert await outcome(engine, body, 5) == "409 cancelled"
    assert world == ["recalled"]


# ---------------------------------------------------------------- sagas


def in_saga(work: Body, undo: Any = note, argument: Any = "refunded") -> Body:
    async def body(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(undo, argument)
            await work(ctx)

    return body


async def under_a_timeout(ctx: Context) -> None:
    async with asyncio.timeout(1):
        await ctx.call(ship)


async def beside_a_failure_in_a_group(ctx: Context) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(ctx.call(ship))
        group.create_task(fail_after(ctx, 1))


async def beside_a_failure(ctx: Context) -> None:
    await asyncio.gather(ctx.call(ship), fail_after(ctx, 1))


async def never_awaited(ctx: Context) -> None:
    ctx.call(ship)
    raise TerminalError("sold out", code=410)


async def in_an_inner_saga_that_succeeds(ctx: Context) -> None:
    async with saga(ctx):
        ctx.call(ship)
    await fail_after(ctx, 1)


async def in_a_task_that_would_go_on(ctx: Context) -> None:
    async def ship_twice() -> None:
        await asyncio.wait([ctx.call(ship)], timeout=5)
        await ctx.run(note, "shipped again")

    await asyncio.gather(ship_twice(), fail_after(ctx, 1))


async def in_an_anyio_scope(ctx: Context) -> None:
    async with anyio.create_task_group() as group:
        group.start_soon(in_saga(lambda ctx: ctx.call(ship), int, "0"), ctx)
        group.start_soon(fail_after, ctx, 1)


@pytest.mark.parametrize(
    "work",
    [
        *(under_a_timeout, beside_a_failure_in_a_group, beside_a_failure, never_awaited),
        *(in_an_inner_saga_that_succeeds, in_a_task_that_would_go_on, in_an_anyio_scope),
    ],
)
async def test_a_saga_cancels_and_awaits_its_calls_before_it_undoes(engine: Engine, work: Body) -> None:
    assert (await outcome(engine, in_saga(work)))[:3] in ("410", "504")
    assert world == ["recalled", "refunded"]


def plain_saga(ctx: Context) -> None:
    with saga(ctx) as steps:
        steps.undo(note, "refunded")
        ctx.call(ship).result()


@pytest.mark.parametrize("body", [in_saga(lambda ctx: ctx.call(ship)), plain_saga])
async def test_a_cancelled_saga_awaits_its_calls_before_it_undoes(engine: Engine, body: Body) -> None:
    assert await outcome(engine, body, 5) == "409 cancelled"
    assert world == ["recalled", "refunded"]


@pytest.mark.parametrize("body", [in_saga(lambda ctx: ctx.call(ship)), plain_saga])
async def test_a_second_cancellation_is_passed_on_to_the_calls_that_a_saga_awaits(engine: Engine, body: Body) -> None:
    assert await outcome(engine, body, 5, 7) == "409 cancelled"
    assert world == ["refunded"]


async def test_a_first_cancellation_does_not_cut_a_callees_cleanup_short(engine: Engine) -> None:
    assert await outcome(engine, in_saga(under_a_timeout), 5) == "409 cancelled"
    assert world == ["recalled", "refunded"]


async def test_a_saga_awaits_a_call_that_must_not_be_cancelled(engine: Engine) -> None:
    async def work(ctx: Context) -> None:
        await asyncio.wait_for(ctx.options(cancel_abandoned=False).call(ship), 1)

    await outcome(engine, in_saga(work))
    assert world == ["shipped", "refunded"]


async def test_a_saga_that_succeeds_leaves_its_calls_running(engine: Engine) -> None:
    async def body(ctx: Context) -> None:
        async with saga(ctx):
            call = ctx.call(ship)
        await times_out(asyncio.shield(call))

    await outcome(engine, body)
    assert world == ["shipped"]


def plain_slow_undo(ctx: Context) -> None:
    with saga(ctx) as steps:
        steps.undo(ship, 50)
        raise TerminalError("sold out", code=410)


@pytest.mark.parametrize("body", [in_saga(lambda ctx: fail_after(ctx, 1), ship, 50), plain_slow_undo])
async def test_a_cancellation_waits_for_a_compensation(engine: Engine, body: Body) -> None:
    assert await outcome(engine, body, 5, 10) == "409 cancelled"
    assert world == ["shipped"]


def plain_failing_saga(ctx: Context) -> None:
    with saga(ctx) as steps:
        steps.undo(note, "refunded")
        while_failing_in_a_thread(ctx)


@pytest.mark.parametrize("body", [in_saga(while_failing), plain_failing_saga])
async def test_cancelling_a_saga_that_keeps_failing_undoes_it(engine: Engine, body: Body) -> None:
    assert await outcome(engine, body, 5) == "409 cancelled"
    assert world == ["recalled", "refunded"]


async def test_a_cancellation_during_an_undo_leaves_a_task_group_as_it_is(engine: Engine) -> None:
    async def body(ctx: Context) -> str:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(in_saga(lambda ctx: fail_after(ctx, 1), ship, 50)(ctx))
        except Cancelled:
            return "cancelled"
        return "went on"

    assert await outcome(engine, body, 5) == "cancelled"
    assert world == ["shipped"]


async def test_a_saga_runs_on_the_stand_in_context_of_a_unit_test() -> None:
    async def sold_out(ctx: Context) -> None:
        raise TerminalError("sold out")

    ctx = mock.AsyncMock()
    with pytest.raises(TerminalError, match="sold out"):
        await in_saga(sold_out)(ctx)
    ctx.run.assert_awaited_once_with(note, "refunded")


async def test_a_saga_awaits_a_shielded_call_without_cancelling_it(engine: Engine) -> None:
    async def body(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(note, "undone")
            await asyncio.wait([asyncio.shield(ctx.call(ship))], timeout=5)
            raise TerminalError("late")

    assert await outcome(engine, body) == "500 late"
    assert world == ["shipped", "undone"]


async def test_a_saga_awaits_a_step_that_the_cleanup_of_an_inner_one_began(engine: Engine) -> None:
    async def slow() -> None:
        await asyncio.sleep(0.1)
        note("slow")

    async def task(ctx: Context) -> None:
        try:
            await ctx.sleep(100)
        finally:
            await asyncio.wait([ctx.run(slow), ctx.run(note, "quick")], return_when=asyncio.FIRST_COMPLETED)

    async def body(ctx: Context) -> None:
        async with saga(ctx) as steps, saga(ctx):
            steps.undo(note, "undone")
            await asyncio.wait([asyncio.create_task(task(ctx))], timeout=5)
            raise TerminalError("late")

    assert await outcome(engine, body) == "500 late"
    assert world[-1] == "undone"
    assert "slow" in world


async def test_a_saga_of_the_previous_release_cancels_no_call(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its journal has no such command, so a replay must not issue one."""
    monkeypatch.setattr(journal, "CURRENT_RULES", FUTURE_RULES)
    monkeypatch.setattr(journal, "RULES_FIELD", b"")

    async def body(ctx: Context) -> None:
        async with saga(ctx) as steps, asyncio.timeout(5):
            steps.undo(note, "undone")
            await ctx.call(ship)

    await outcome(engine, body)
    assert world == ["undone", "shipped"]
