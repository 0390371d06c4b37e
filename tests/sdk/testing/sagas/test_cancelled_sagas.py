"""A saga that a cancellation has reached can neither commit nor succeed, whatever its block catches."""

import asyncio
from contextlib import suppress

import pytest

from holdfast import Cancelled, Context, Service, TerminalError, saga
from holdfast._handler.journal import journal
from holdfast.testing import Engine
from holdfast_proto.protocol_pb2 import IssuedAt
from tests.sdk.testing.recordings import app
from tests.sdk.testing.sagas.test_commit import REPLAYS, _new_world, cancel_at, do, outcome, outcome_of, ship, world

__all__ = ["_new_world"]

UNDONE = ["charge 1", "charge 2", "refund 2", "refund 1"]


async def charge(ctx, steps, card):
    steps.undo(do, f"refund {card}")
    await ctx.run(do, f"charge {card}")
    await ctx.sleep(0)  # A cancellation during the step is raised here.


async def fallback(ctx, steps):
    try:
        await charge(ctx, steps, 1)
    except TerminalError:
        await charge(ctx, steps, 2)


async def suppressed(ctx, steps):
    with suppress(Exception):
        await charge(ctx, steps, 1)


def in_the_clause(finish):
    async def pay(ctx, steps):
        try:
            await charge(ctx, steps, 1)
        except TerminalError:
            await charge(ctx, steps, 2)
            await finish(ctx, steps)

    return pay


async def in_a_task(ctx, steps):
    await asyncio.create_task(fallback(ctx, steps))


async def in_a_group(ctx, steps):
    with suppress(Cancelled):
        async with asyncio.TaskGroup() as group:
            group.create_task(fallback(ctx, steps))


async def in_an_inner_saga(ctx, steps):
    with suppress(TerminalError):
        async with saga(ctx, undo_with_outer=True) as inner:
            await fallback(ctx, inner)


async def commit(ctx, steps):
    await steps.commit(ship)


async def end(ctx, steps):
    pass


async def commit_of_an_inner_saga(ctx, steps):
    async with saga(ctx) as inner:
        await inner.commit(ship)


async def commit_under_a_new_shield(ctx, steps):
    await asyncio.shield(commit(ctx, steps))


async def commit_until_it_succeeds(ctx, steps):
    for _ in range(100):
        with suppress(Exception):
            await commit_of_an_inner_saga(ctx, steps)
            return
    await ctx.run(do, "tried for ever")


def order(*parts):
    async def code(ctx: Context) -> str:
        try:
            async with saga(ctx) as steps:
                for part in parts:
                    await part(ctx, steps)
        except Cancelled as error:
            raise TerminalError("the handler got Cancelled", code=error.code) from None
        return "shipped"

    return code


def blocking(commits):
    def pay(ctx, steps, card):
        steps.undo(do, f"refund {card}")
        ctx.run(do, f"charge {card}").result()
        ctx.sleep(0).result()

    def code(ctx: Context) -> str:
        try:
            with saga(ctx) as steps:
                try:
                    pay(ctx, steps, 1)
                except TerminalError:
                    pay(ctx, steps, 2)
                for _ in range(commits):
                    with suppress(Exception):
                        steps.commit(ship).result()
                if commits > 1:
                    ctx.run(do, "tried for ever").result()
        except Cancelled as error:
            raise TerminalError("the handler got Cancelled", code=error.code) from None
        return "shipped"

    return code


PROGRAMS = {
    **{
        f"{pay.__name__}-{finish.__name__}": order(pay, finish)
        for pay in (fallback, in_a_task, in_a_group, in_an_inner_saga)
        for finish in (commit, end)
    },
    **{
        finish.__name__: order(fallback, finish)
        for finish in (commit_of_an_inner_saga, commit_under_a_new_shield, commit_until_it_succeeds)
    },
    "commit_in_the_clause": order(in_the_clause(commit)),
    **{f"def-{commits}": blocking(commits) for commits in (0, 1, 100)},
}


@REPLAYS
@pytest.mark.parametrize("program", PROGRAMS)
async def test_a_saga_that_swallows_its_cancellation_is_undone(program, replay):
    error = await outcome(PROGRAMS[program], "charge 1", replay=replay)
    assert world.ledger == UNDONE
    assert (error.code, error.message) == (409, "the handler got Cancelled")


async def test_a_saga_that_swallows_its_deadline_is_undone():
    async def approve(ctx, steps):
        with suppress(TerminalError):
            await ctx.sleep("1d")

    service = Service("app")
    code = service.handler(deadline="1m")(order(fallback, approve, commit))
    async with Engine([service]) as engine:
        assert (await outcome_of(await engine.send(code))).code == 408
    assert world.ledger == ["charge 1", "refund 1"]


async def test_a_declined_card_still_has_its_fallback():
    world.refuses = "charge 1"
    assert await outcome(order(fallback, commit)) == "shipped"
    assert world.ledger == ["charge 2", "ship"]


@REPLAYS
@pytest.mark.parametrize("finish", [commit, end])
async def test_a_saga_that_suppresses_its_cancellation_is_undone(finish, replay):
    error = await outcome(order(suppressed, finish), "charge 1", replay=replay)
    assert world.ledger == ["charge 1", "refund 1"]
    assert (error.code, error.message) == (409, "the handler got Cancelled")


async def test_cleanup_in_the_clause_runs_and_work_after_it_does_not():
    async def clean_up(ctx, steps):
        try:
            await charge(ctx, steps, 1)
        except Cancelled:
            await ctx.run(do, "apologize")
        await ctx.run(do, "advertise")

    assert (await outcome(order(clean_up), "charge 1")).code == 409
    assert world.ledger == ["charge 1", "apologize", "refund 1"]


@REPLAYS
async def test_sagas_that_are_opened_during_cleanup_succeed(replay):
    async def clean_up(ctx, steps):
        try:
            await charge(ctx, steps, 1)
        finally:
            async with saga(ctx, undo_with_outer=False) as independent:
                await independent.commit(do, "apologize")
            async with saga(ctx) as inner:
                await charge(ctx, inner, "fee")

    async def code(ctx: Context) -> None:
        try:
            await order(clean_up)(ctx)
        except TerminalError:
            async with saga(ctx) as later:
                await later.commit(do, "close")

    assert await outcome(code, "charge 1", replay=replay) is None
    assert world.ledger == ["charge 1", "apologize", "charge fee", "refund fee", "refund 1", "close"]


async def test_a_second_cancellation_reaches_a_saga_of_the_cleanup():
    async def code(ctx: Context) -> str:
        try:
            await ctx.sleep("1d")
        except Cancelled:
            return await order(fallback, commit)(ctx)
        return "slept"

    world.stops_at = "charge 1"
    async with Engine([app(code)]) as engine:
        run = await engine.send_by_name("app", "code")
        await engine.advance(1)
        await run.cancel()
        await world.reached.wait()
        await run.cancel()
        world.opened.set()
        assert (await outcome_of(run)).code == 409
    assert world.ledger == UNDONE


@REPLAYS
@pytest.mark.parametrize("has_own_saga", [False, True])
async def test_a_shielded_task_commits(has_own_saga, replay):
    async def work(ctx, steps):
        await charge(ctx, steps, 1)
        await asyncio.create_task(commit(ctx, steps))

    async def shielded(ctx, steps):
        await asyncio.shield(order(work)(ctx) if has_own_saga else work(ctx, steps))

    assert (await outcome(order(shielded), "charge 1", replay=replay)).code == 409
    assert world.ledger == ["charge 1", "ship"]


@pytest.mark.parametrize("is_shielded", [False, True])
async def test_a_saga_in_a_background_task_is_stopped_with_its_step_unless_it_is_shielded(is_shielded):
    async def code(ctx: Context) -> str:
        task = (asyncio.shield if is_shielded else asyncio.create_task)(order(commit_after_charge)(ctx))
        with suppress(Cancelled):
            await ctx.sleep("1d")
        return await task

    async def commit_after_charge(ctx, steps):
        steps.undo(do, "refund 1")
        await ctx.run(do, "charge 1")
        await commit(ctx, steps)

    await outcome(code, "charge 1")
    assert world.ledger == ["charge 1", "ship" if is_shielded else "refund 1"]


async def test_a_saga_in_a_task_that_outlives_the_handler_is_undone():
    async def code(ctx: Context) -> None:
        task = asyncio.create_task(order(fallback, commit)(ctx))
        task.add_done_callback(asyncio.Task.exception)
        await ctx.sleep("1d")

    assert (await outcome(code, "charge 1")).code == 409
    assert world.ledger == UNDONE


@pytest.mark.parametrize("program", ["fallback-commit", "fallback-end", "def-1"])
async def test_an_invocation_of_the_previous_release_goes_on_as_it_began(program, monkeypatch):
    monkeypatch.setattr(journal, "CURRENT_RULES", 2)
    monkeypatch.setattr(journal, "RULES_FIELD", IssuedAt(rules=2).SerializeToString())
    async with Engine([app(PROGRAMS[program])]) as engine:
        assert await outcome_of(await cancel_at(engine, "charge 1")) == "shipped"
