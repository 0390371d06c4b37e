"""A step or a sleep that is never awaited pauses the invocation, and corrected code continues it."""

import asyncio

import pytest

from holdfast import Context, Service, TerminalError, saga
from holdfast.testing import Engine
from tests.sdk.testing.mistakes.rig import act, begin_under_earlier_rules, effects, finishes, stops
from tests.sdk.testing.recordings import app

mail = Service("mail")


@mail.handler
async def notify(ctx: Context) -> None:
    await ctx.run(act, "mail")


async def receipt(ctx):
    await asyncio.wait_for(ctx.run(act, "receipt"), 60)


FORGOTTEN = {
    "step": lambda ctx: ctx.run(act, "receipt"),
    "at most once": lambda ctx: ctx.step(at_most_once=True)(act, "receipt"),
    "gather": lambda ctx: asyncio.gather(ctx.run(act, "receipt")),
    "shield": lambda ctx: asyncio.shield(ctx.run(act, "receipt")),
    "task": lambda ctx: asyncio.create_task(receipt(ctx)),
}


@pytest.mark.parametrize("form", FORGOTTEN)
async def test_a_return_before_a_step_has_begun_pauses(form):
    async def wrong(ctx: Context) -> None:
        await ctx.run(act, "charge")
        FORGOTTEN[form](ctx)

    async def fixed(ctx: Context) -> None:
        await ctx.run(act, "charge")
        await FORGOTTEN[form](ctx)

    assert await stops(wrong, "ends without awaiting act", fixed=fixed) == ["charge"]
    assert effects == ["charge", "receipt"]


async def test_what_follows_the_forgotten_step_is_not_sent():
    def wrong(ctx: Context) -> None:
        ctx.run(act, "receipt")
        ctx.send(notify)

    def fixed(ctx: Context) -> None:
        ctx.run(act, "receipt").result()
        ctx.send(notify)

    assert await stops(wrong, r"write `\.result\(\)` after", mail, fixed=fixed) == []
    assert effects == ["receipt", "mail"]


async def test_a_checkpoint_does_not_drop_a_step():
    async def wrong(ctx: Context) -> None:
        ctx.run(act, "receipt")
        await ctx.checkpoint()

    await stops(wrong, "ends without awaiting act")


def deletes(waits):
    async def code(ctx: Context) -> None:
        try:
            async with saga(ctx) as steps:
                steps.undo(act, "unlock")
                await ctx.run(act, "lock")
                if waits:
                    await ctx.sleep("30d")
                else:
                    ctx.sleep("30d")
                ctx.send(notify)
        except Exception:
            await ctx.run(act, "fallback")
            raise
        finally:
            await ctx.run(act, "report")

    return code


async def test_neither_a_clause_nor_an_undo_runs_for_a_discarded_sleep():
    problem = r"this sleep is never awaited, in .*test_unawaited.py:\d+"
    assert await stops(deletes(waits=False), problem, mail, fixed=deletes(waits=True)) == ["lock"]
    assert sorted(effects) == ["lock", "mail", "report"]


async def test_a_sleep_that_a_helper_returns_is_discarded_by_its_caller():
    def rest(ctx):
        return ctx.sleep(5)

    def wrong(ctx: Context) -> None:
        rest(ctx).result()
        ctx.run(act, "first").result()
        rest(ctx)

    assert await stops(wrong, "this sleep is never awaited") == ["first"]


async def forgets_step(ctx: Context) -> None:
    await ctx.run(act, "lock")
    ctx.run(act, "receipt")


@pytest.mark.parametrize(("code", "cleanup"), [(deletes(False), ["unlock", "fallback", "report"]), (forgets_step, [])])
async def test_a_stopped_run_can_be_cancelled(code, cleanup):
    effects.clear()
    async with Engine([app(code), mail]) as engine:
        run = await engine.send_by_name("app", "code")
        await engine.settle()
        await run.cancel()
        with pytest.raises(TerminalError, match=r"^cancelled$"):
            await run.result()
    assert effects[:2] == ["lock", *cleanup[:1]]
    assert "mail" not in effects


@pytest.mark.parametrize("code", [deletes(False), forgets_step])
async def test_earlier_rules_go_on(code, monkeypatch):
    begin_under_earlier_rules(monkeypatch)
    await finishes(code, mail)


async def test_recorded_commands_are_replayed_past_a_discarded_sleep():
    async def before(ctx: Context) -> None:
        _ = ctx.sleep(5)
        await ctx.sleep(60)

    async def after(ctx: Context) -> None:
        ctx.sleep(5)
        await ctx.sleep(60)

    async with Engine([app(before)]) as engine:
        run = await engine.send_by_name("app", "code")
        await engine.advance(1)
        await engine.deploy([app(after)], take_over=True)
        await run.result()


# ---------------------------------------------------------------- correct programs


async def keeps_sleeps(ctx: Context) -> None:
    waits = [ctx.sleep(each) for each in (1, 2)]
    waits.extend(map(ctx.sleep, (1, 2)))
    waits.append(ctx.sleep(3))
    waits.extend(map(lambda each: ctx.sleep(each), (1, 2)))  # noqa: C417
    ctx.sleep(9).cancel()
    await asyncio.gather(*waits)


async def needs_timer_on_one_path(ctx: Context) -> None:
    timer = ctx.sleep(60)
    if await ctx.run(act, "check"):
        await timer


async def loses_race(ctx: Context) -> None:
    await asyncio.wait([ctx.run(asyncio.sleep, 0.05), ctx.run(act, 1)], return_when=asyncio.FIRST_COMPLETED)


async def signalled(ctx):
    ctx.send_signal(ctx.id, "stop")
    await ctx.sleep(1)


async def loses_race_at_once(ctx: Context) -> None:
    await signalled(ctx)
    racers = [asyncio.create_task(receipt(ctx)), ctx.run(act, "slow"), ctx.signal("stop", None)]
    await asyncio.wait(racers, return_when=asyncio.FIRST_COMPLETED)


async def prefetches(ctx: Context) -> None:
    await signalled(ctx)
    quote = ctx.run(act, "quote")
    if await ctx.signal("stop", None):
        await quote


def prefetches_in_thread(ctx: Context) -> None:
    ctx.send_signal(ctx.id, "stop")
    ctx.sleep(1).result()
    quote = ctx.run(act, "quote")
    if ctx.signal("stop", None).result():
        quote.result()


async def prefetches_beside_recorded_timer(ctx: Context) -> None:
    first, second = ctx.sleep(1), ctx.sleep(1)
    await first
    _ = ctx.run(act, "quote")
    await second


def prefetches_beside_timer_in_thread(ctx: Context) -> None:
    first, second = ctx.sleep(1), ctx.sleep(1)
    first.result()
    _ = ctx.run(act, "quote")
    second.result()


async def cancels_step(ctx: Context) -> None:
    ctx.run(act, "quote").cancel()


@pytest.mark.parametrize("replay", ["always", "never"])
@pytest.mark.parametrize(
    "code",
    [
        keeps_sleeps,
        needs_timer_on_one_path,
        loses_race,
        loses_race_at_once,
        prefetches,
        prefetches_in_thread,
        prefetches_beside_recorded_timer,
        prefetches_beside_timer_in_thread,
        cancels_step,
    ],
)
async def test_a_correct_program_finishes(code, replay):
    await finishes(code, replay=replay)


async def test_an_error_beside_a_new_step_stays_what_it_is():
    async def code(ctx: Context) -> None:
        _ = ctx.run(act, "quote")
        raise TerminalError("declined")

    with pytest.raises(TerminalError, match="declined"):
        await finishes(code)


async def test_a_step_that_a_failed_attempt_has_recorded_is_not_skipped():
    errors = [ConnectionError()]

    async def code(ctx: Context) -> None:
        ctx.run(act, "receipt")
        if errors:
            raise errors.pop()

    assert await stops(code, "ends without awaiting act") == []


async def test_a_forgotten_refund_after_a_cancellation_pauses():
    async def code(ctx: Context) -> str:
        try:
            await ctx.sleep(60)
        except TerminalError:
            ctx.run(act, "refund")
        return "ended"

    async with Engine([app(code)]) as engine:
        run = await engine.send_by_name("app", "code")
        await engine.settle()
        await run.cancel()
        await engine.settle()
        assert (await run.status()).status == "paused"
