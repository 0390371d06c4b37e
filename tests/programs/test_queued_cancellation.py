"""A cancellation that is in the journal stops a saga, even if an earlier notification would let the saga go on."""

import asyncio
from contextlib import suppress

import pytest

from holdfast import Context, Service, TerminalError, saga
from holdfast._handler.journal import journal
from holdfast_proto.protocol_pb2 import IssuedAt
from tests.programs.pairs import scenario as s
from tests.programs.pairs.rig import Rig, reproducible
from tests.programs.pairs.virtual_loop import VirtualLoop

REPLAYS = pytest.mark.parametrize("inactivity_seconds", [0, 60])
UNDONE = ["charge", "refund"]
ledger: list[str] = []
shop = Service("shop")


async def do(what: str) -> None:
    if what not in ledger:
        ledger.append(what)
    await asyncio.sleep(1)


async def commit(ctx, steps):
    await steps.commit(do, "ship")


async def unawaited(ctx, steps):
    steps.commit(do, "ship")


async def call(ctx, steps):
    await steps.commit(dispatch)


async def again(ctx, steps):
    with suppress(TerminalError):
        await commit(ctx, steps)
    await commit(ctx, steps)


async def end(ctx, steps):
    pass


ENDINGS = {each.__name__: each for each in (commit, unawaited, call, again, end)}


@shop.handler
async def dispatch(ctx: Context) -> None:
    await ctx.run(do, "ship")


async def place(ctx, ending):
    async with saga(ctx) as steps:
        steps.undo(do, "refund")
        await ctx.run(do, "charge")
        await ctx.sleep(10)
        await ENDINGS[ending](ctx, steps)


@shop.handler
async def order(ctx: Context, ending: str) -> None:
    await place(ctx, ending)


@shop.handler
async def in_a_task(ctx: Context, ending: str) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(place(ctx, ending))


@shop.handler
async def shielded(ctx: Context, ending: str) -> None:
    await asyncio.shield(place(ctx, ending))


@shop.handler
async def after_a_shield(ctx: Context, ending: str) -> None:
    """The shield of its task has met the failure of a saga, and is gone. Another shield stands."""
    task = asyncio.create_task(place(ctx, ending))
    shield = asyncio.shield(task)
    with suppress(TerminalError):
        async with saga(ctx):
            raise TerminalError("sold out")
    shield.cancel()
    await asyncio.gather(task, asyncio.shield(ctx.sleep(100)))


@shop.handler
async def then_ships(ctx: Context, ending: str) -> None:
    await place(ctx, ending)
    await ctx.run(do, "ship")


@shop.handler
async def then_waits(ctx: Context, ending: str) -> None:
    await place(ctx, ending)
    await ctx.signal("delivered", str)


@shop.handler
async def at_once(ctx: Context, ending: str) -> None:
    async with saga(ctx) as steps:
        await ENDINGS[ending](ctx, steps)


@shop.handler
async def calls_and_returns(ctx: Context) -> None:
    first, second = ctx.sleep(10), ctx.sleep(30)
    await first
    ctx.options(cancel_abandoned=False).call(dispatch)
    await second


@shop.handler
def blocking(ctx: Context, ending: str) -> None:
    with saga(ctx) as steps:
        steps.undo(do, "refund")
        ctx.run(do, "charge").result()
        ctx.sleep(10).result()
        if ending == "commit":
            steps.commit(do, "ship").result()


def play(story, inactivity_seconds=60):
    async def main():
        scenario = s.Scenario(
            seed=1, partitions=1, sync_seconds=0.001, has_codec=False, inactivity_seconds=inactivity_seconds,
            scope_at_once=1, versions=(), schedules=(), timeline=(),
        )  # fmt: skip
        rig = Rig(asyncio.get_running_loop(), scenario, None)
        rig.wait_for_handler_threads()
        try:
            await rig.deploy([shop], take_over=False)
            return await asyncio.wait_for(story(rig), 600)
        finally:
            rig.close()

    ledger.clear()
    loop = VirtualLoop()
    with reproducible(1, loop), asyncio.Runner(loop_factory=lambda: loop) as runner:
        return runner.run(main())


def stop_app(rig):
    rig.app.is_away = True
    rig.kill_app()


async def code_of(run):
    try:
        await run.result()
    except TerminalError as error:
        return error.code
    return 200


async def cancel_in_outage(rig, handler, ending, *, after=5, deadline=None):
    """Stop the app ``after`` seconds, and cancel the order once its sleep has ended."""
    run = await rig.client.send(handler, ending, deadline=deadline)
    await asyncio.sleep(after)
    stop_app(rig)
    await asyncio.sleep(20)
    if deadline is None:
        await run.cancel()
    rig.app.come_back()
    return run


def outcome(handler, ending, inactivity_seconds=60, **options):
    async def story(rig):
        return await code_of(await cancel_in_outage(rig, handler, ending, **options))

    return play(story, inactivity_seconds), ledger


@REPLAYS
@pytest.mark.parametrize("ending", ENDINGS)
def test_a_saga_is_undone_although_its_wait_ended_first(ending, inactivity_seconds):
    assert outcome(order, ending, inactivity_seconds) == (409, UNDONE)


@REPLAYS
@pytest.mark.parametrize("ending", ["commit", "end"])
@pytest.mark.parametrize("handler", [blocking, in_a_task, then_ships], ids=lambda each: each.name)
def test_each_kind_of_handler_meets_its_deadline(handler, ending, inactivity_seconds):
    assert outcome(handler, ending, inactivity_seconds, deadline=15) == (408, UNDONE)


@pytest.mark.parametrize("ending", ["commit", "unawaited"])
def test_a_commit_that_is_the_first_action_does_not_begin(ending):
    async def story(rig):
        stop_app(rig)
        run = await rig.client.send(at_once, ending)
        await asyncio.sleep(1)
        await run.cancel()
        rig.app.come_back()
        return await code_of(run)

    assert (play(story), ledger) == (409, [])


@REPLAYS
def test_a_commit_that_has_begun_is_awaited(inactivity_seconds):
    assert outcome(order, "commit", inactivity_seconds, after=11.5) == (200, ["charge", "ship"])


@pytest.mark.parametrize(("handler", "ending"), [(order, "commit"), (then_ships, "end")], ids=["commit", "end"])
def test_what_has_shipped_is_not_refunded_if_the_app_dies_at_that_moment(handler, ending):
    async def story(rig):
        run = await rig.client.send(handler, ending)
        await asyncio.sleep(11)
        while "ship" not in ledger:  # noqa: ASYNC110 - the time is virtual
            await asyncio.sleep(0.0002)
        stop_app(rig)
        await run.cancel()
        rig.app.come_back()
        await code_of(run)

    play(story)
    assert ledger == ["charge", "ship"]


@REPLAYS
def test_a_saga_that_has_succeeded_stands_although_no_command_follows_it(inactivity_seconds):
    assert outcome(then_waits, "end", inactivity_seconds, after=15) == (409, ["charge"])


def test_a_shielded_task_commits():
    assert outcome(shielded, "commit") == (200, ["charge", "ship"])


def test_only_a_shield_that_stands_around_the_task_lets_it_commit():
    assert outcome(after_a_shield, "commit") == (409, UNDONE)


@pytest.mark.parametrize("cancellations", [1, 2])
def test_a_handler_may_end_while_its_cancellations_wait_for_the_id_of_a_callee(cancellations):
    async def story(rig):
        run = await rig.client.send(calls_and_returns)
        await asyncio.sleep(5)
        stop_app(rig)
        await asyncio.sleep(10)
        for _ in range(cancellations):
            await run.cancel()
        await asyncio.sleep(20)
        rig.app.come_back()
        return await code_of(run)

    assert play(story) == 200


@pytest.mark.parametrize("ending", ["commit", "end"])
def test_a_reset_forgets_the_cancellation(ending):
    async def story(rig):
        run = await cancel_in_outage(rig, then_ships, ending)
        assert await code_of(run) == 409
        await run.reset(force=True)
        return await code_of(run)

    assert (play(story), ledger) == (200, [*UNDONE, "ship"])


def test_an_invocation_of_the_previous_release_goes_on_as_it_began(monkeypatch):
    monkeypatch.setattr(journal, "CURRENT_RULES", 2)
    monkeypatch.setattr(journal, "RULES_FIELD", IssuedAt(rules=2).SerializeToString())
    assert outcome(order, "commit") == (200, ["charge", "ship"])
