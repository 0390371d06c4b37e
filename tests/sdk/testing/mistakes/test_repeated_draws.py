"""A line that draws a literal name of ``ctx.uuid`` again pauses the invocation before the reference is used."""

import asyncio
import uuid
from contextlib import nullcontext, suppress

import pytest

from holdfast import Context, Event, Service, TerminalError, saga
from holdfast.testing import Engine, HandlerFailed
from tests.sdk.testing.mistakes.rig import act, begin_under_earlier_rules, effects, finishes, stops

pytestmark = pytest.mark.filterwarnings("ignore::holdfast.ReplayWarning")
PROBLEM = r"ctx.uuid\('charge'\) is drawn again, in .*test_repeated_draws.py:\d+"
bank = Service("bank")


@bank.handler
async def transfer(ctx: Context) -> None:
    await ctx.sleep(10)


def reference(ctx):
    return str(ctx.uuid("charge"))


async def pay(ctx):
    await ctx.run(act, str(ctx.uuid("charge")))


async def in_loop(ctx: Context) -> None:
    for _ in range(3):
        await ctx.run(act, str(ctx.uuid("charge")))
        await ctx.sleep(1)


def in_thread(ctx: Context) -> None:
    for _ in range(3):
        ctx.run(act, str(ctx.uuid("charge"))).result()


async def in_condition(ctx: Context) -> None:
    while await ctx.run(act, str(ctx.uuid("charge"))) is not None and len(effects) < 3:
        pass


async def in_helper(ctx: Context) -> None:
    await pay(ctx)
    await pay(ctx)


async def from_helper(ctx: Context) -> None:
    for _ in range(3):
        await ctx.run(act, reference(ctx))


async def beside_timers(ctx: Context) -> None:
    for _ in range(3):
        timer = ctx.sleep(60)
        await asyncio.wait_for(ctx.run(act, str(ctx.uuid("charge"))), 60)
        timer.cancel()


async def between_sleeps(ctx: Context) -> None:
    for _ in range(3):
        await ctx.run(act, f"charge-{ctx.uuid('charge')}")
        await asyncio.sleep(1)


@pytest.mark.parametrize(
    "code", [in_loop, in_thread, in_condition, in_helper, from_helper, beside_timers, between_sleeps]
)
async def test_the_second_draw_stops_the_handler(code):
    assert len(await stops(code, PROBLEM)) == 1


async def test_an_at_most_once_step_is_not_failed_for_its_draw(caplog):
    async def code(ctx: Context) -> None:
        for _ in range(2):
            await ctx.step(at_most_once=True)(lambda: act(ctx.uuid("charge")))

    await finishes(code, replay="never")
    assert "draws a name of ctx.uuid again" in caplog.text


async def test_a_second_step_that_draws_the_name_is_stopped():
    async def code(ctx: Context) -> None:
        def charge() -> None:
            try:
                act(ctx.uuid("charge"))
            except TypeError:
                return

        for _ in range(3):
            await ctx.run(charge)

    assert len(await stops(code, PROBLEM, replay="never")) == 1


async def test_the_advised_code_takes_the_other_payments_and_nothing_is_undone():
    def instalments(draw):
        async def code(ctx: Context) -> None:
            async with saga(ctx) as steps:
                steps.undo(act, "undo")
                for number in range(3):
                    try:
                        await ctx.run(act, str(draw(ctx, number)))
                    except Exception:  # noqa: BLE001
                        await ctx.run(act, "fallback")

        return code

    fixed = instalments(lambda ctx, number: ctx.uuid(f"charge {number}" if number else "charge"))
    assert len(await stops(instalments(lambda ctx, _: ctx.uuid("charge")), PROBLEM, fixed=fixed)) == 1
    assert [len(each) for each in set(effects)] == [36] * 3


async def test_parallel_payments_may_all_get_new_names():
    async def wrong(ctx: Context) -> None:
        await asyncio.gather(*[ctx.run(act, str(ctx.uuid("charge"))) for _ in range(3)])

    async def fixed(ctx: Context) -> None:
        await asyncio.gather(*[ctx.run(act, str(ctx.uuid(f"charge {number}"))) for number in range(3)])

    assert await stops(wrong, PROBLEM, fixed=fixed) == []
    assert len(set(effects)) == 3


@pytest.mark.parametrize("positions", [(0, 1), (0, 0)])
async def test_only_the_same_item_of_a_batch_is_a_repeat(positions):
    service = Service("batches")

    @service.handler(batch=2, max_wait=1)
    async def collect(ctx: Context, cents: list[int]) -> None:
        for position in positions:
            await ctx.run(act, str(ctx.uuid("charge", item=position)))

    async with Engine([service]) as engine:
        sent = [await engine.send(collect, cents) for cents in (1, 2)]
        with pytest.raises(HandlerFailed, match=PROBLEM) if positions == (0, 0) else nullcontext():
            await sent[0].result()


def decline(key: str) -> None:
    raise TerminalError("busy")


async def test_a_retry_excuses_only_one_draw():
    async def code(ctx: Context) -> None:
        for function in (decline, act, act):
            await asyncio.gather(ctx.run(function, str(ctx.uuid("charge"))), return_exceptions=True)

    assert len(await stops(code, PROBLEM)) == 1


# ---------------------------------------------------------------- correct programs


async def refunds(ctx: Context) -> None:
    await ctx.run(act, str(ctx.uuid("charge")))
    await ctx.run(act, [str(ctx.uuid("charge")), str(ctx.uuid("charge"))])


async def refunds_through_helper(ctx: Context) -> None:
    await ctx.run(act, reference(ctx))
    await ctx.run(act, reference(ctx))


async def polls(ctx: Context) -> None:
    await ctx.run(act, str(ctx.uuid("charge")))
    for _ in range(3):
        await ctx.run(act, str(ctx.uuid("charge")))


async def polls_in_steps(ctx: Context) -> None:
    await ctx.run(lambda: act(ctx.uuid("charge")))
    await ctx.sleep(1)
    await asyncio.gather(*[ctx.run(lambda: act(ctx.uuid("charge"))) for _ in range(3)])


async def computes_names(ctx: Context) -> None:
    for name in ["charge", "charge"]:
        await ctx.run(act, str(ctx.uuid(name if name else "charge")))
    for suffix in ["", ""]:
        await ctx.run(act, str(ctx.uuid("fee" + suffix)))
    tip = "tip"
    for _ in range(2):
        await ctx.run(act, str(ctx.uuid(tip)))


async def retries(ctx: Context) -> None:
    for _ in range(3):
        try:
            await ctx.run(decline, str(ctx.uuid("charge")))
            break
        except TerminalError:
            await ctx.sleep(1)


async def retries_after_timeout(ctx: Context) -> None:
    for _ in range(3):
        try:
            await asyncio.wait_for(ctx.call(transfer, idempotency_key=str(ctx.uuid("charge"))), 1)
        except TimeoutError:
            continue


async def builds_keys(ctx: Context) -> None:
    for item in "ab":
        await ctx.run(act, f"{ctx.uuid('payout')}-{item}")
        await ctx.run(act, str(uuid.uuid5(ctx.uuid("fee"), item)))


async def builds_keys_in_steps(ctx: Context) -> None:
    for item in "ab":
        await ctx.run(lambda item: act(f"{ctx.uuid('order')}:{item}"), item)


async def retries_step(ctx: Context) -> None:
    def charge() -> None:
        for _ in range(2):
            act(ctx.uuid("charge"))
        if len(effects) < 4:
            raise ConnectionError

    await ctx.run(charge)


@pytest.mark.parametrize("replay", ["always", "never"])
@pytest.mark.parametrize(
    "code",
    [
        refunds,
        refunds_through_helper,
        polls,
        polls_in_steps,
        computes_names,
        retries,
        retries_after_timeout,
        retries_step,
        builds_keys,
        builds_keys_in_steps,
    ],
)
async def test_a_correct_program_finishes(code, replay):
    await finishes(code, bank, replay=replay)


WAITS = {
    "signal": lambda ctx: asyncio.wait_for(ctx.signal("paid", str), 1),
    "shielded awakeable": lambda ctx: asyncio.wait_for(asyncio.shield(ctx.awakeable(str)), 1),
    "asyncio.wait": lambda ctx: asyncio.wait([ctx.signal("paid", str)], timeout=1),
    "event": lambda ctx: ctx.wait_for(Event("paid")["order"], timeout=1),
    "question": lambda ctx: ctx.ask("Paid?", bool, timeout=1),
}


@pytest.mark.parametrize("replay", ["always", "never"])
@pytest.mark.parametrize("wait", WAITS)
async def test_work_may_be_sent_again_after_a_wait_has_timed_out(wait, replay):
    async def code(ctx: Context) -> None:
        for _ in range(3):
            await ctx.run(act, str(ctx.uuid("charge")))
            with suppress(TimeoutError, TerminalError):
                await WAITS[wait](ctx)

    await finishes(code, replay=replay)
    assert effects == effects[:1] * 3


async def test_the_error_offers_the_same_reference_before_new_ones():
    await stops(in_loop, "the same work again.*before the loop.*new work.*number the name")


async def in_steps(ctx: Context) -> None:
    for _ in range(2):
        await ctx.run(lambda: act(ctx.uuid("charge")))


@pytest.mark.parametrize("code", [in_loop, in_steps])
async def test_earlier_rules_go_on(code, monkeypatch):
    begin_under_earlier_rules(monkeypatch)
    await finishes(code, replay="never")
