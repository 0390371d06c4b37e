"""``ctx.checkpoint`` restarts a handler with an empty journal: what it preserves, and what is delivered again."""

from __future__ import annotations

import asyncio
import logging

import pytest

from holdfast import Cancelled, Context, ObjectContext, Service, VirtualObject
from holdfast._handler.journal import journal
from holdfast.testing import Engine
from tests.sdk.testing.step_tools import unconsumed

checkpointing = Service("checkpointing")
homes = VirtualObject("homes")


@checkpointing.handler
async def sums(ctx: Context, total: int = 0, left: int = 3) -> int:
    """Add three numbers that arrive as signals, with a checkpoint after each."""
    if not left:
        return total
    total += await ctx.signal("numbers", int)
    await ctx.emit(total)
    await ctx.checkpoint(total, left=left - 1)
    raise AssertionError("nothing runs after a checkpoint")


@checkpointing.handler
def plain(ctx: Context, left: int) -> str:
    ctx.run(str, left).result()
    if left:
        ctx.checkpoint(left - 1)
    return f"ended with {left}"


@checkpointing.handler
async def asks(ctx: Context, before: str = "") -> list[str]:
    """Create one awakeable before a checkpoint and one after it."""
    question = ctx.awakeable(str)
    if not before:
        await ctx.checkpoint(question.id)
    return [before, question.id, await question]


@checkpointing.handler
async def draws(ctx: Context, before: list[str]) -> list[str]:
    drawn = [*before, str(ctx.uuid())]
    if len(drawn) < 3:
        await ctx.checkpoint(drawn)
    return drawn


@checkpointing.handler
async def stubborn(ctx: Context, seen: int = 0) -> int:
    """Catch the first cancellation and continue from a checkpoint."""
    try:
        await ctx.sleep(3600)
    except Cancelled:
        if not seen:
            await ctx.checkpoint(1)
        raise
    return seen


@checkpointing.handler
async def dozes(ctx: Context, round: int = 0) -> int:
    late = ctx.sleep(50)
    if round == 0:
        await ctx.checkpoint(1)
    await ctx.sleep(100)
    assert late.done()
    return round


@homes.handler
async def move_in(ctx: ObjectContext, rooms: int) -> int:
    ctx.set("rooms", await ctx.get("rooms", int, 0) + 1)
    if rooms > 1:
        await ctx.checkpoint(rooms - 1)
    return await ctx.get("rooms", int, 0)


@pytest.mark.parametrize("delay", [0, 10], ids=["signals come one by one", "all are there at the beginning"])
async def test_arguments_carry_over_and_unread_signals_are_redelivered(delay: int):
    async with Engine([checkpointing]) as engine:
        handle = await engine.send(sums, delay=delay)
        for number in (1, 2, 3):
            await engine.signal(handle.id, "numbers", number)
        assert await handle.result() == 6
        assert [item async for item in handle.stream(int)] == [1, 3, 6]


async def test_plain_handler_can_checkpoint_without_waiting():
    async with Engine([checkpointing]) as engine:
        assert await engine.call(plain, 3) == "ended with 0"


async def test_callers_and_idempotency_keys_follow_the_invocation_across_checkpoints():
    async with Engine([checkpointing]) as engine:
        first, again = await asyncio.gather(*(engine.call(draws, [], idempotency_key="k") for _ in range(2)))
        assert first == again
        assert await engine.call(draws, [], idempotency_key="k") == first
        assert len(set(first)) == 3, "what was made at random is not made again"


async def test_awakeable_ids_are_not_reused_after_a_checkpoint():
    async with Engine([checkpointing]) as engine:
        handle = await engine.send(asks)
        await engine.settle()
        await engine.crash("app")
        stream = handle.result()
        waiting = asyncio.ensure_future(stream)
        await asyncio.sleep(0)
        before, now = await _ids(engine, handle.id)
        await engine.resolve_awakeable(before, "late")
        await engine.resolve_awakeable(now, "right")
        assert await waiting == [before, now, "right"]


async def _ids(engine: Engine, invocation_id: str) -> tuple[str, str]:
    from holdfast_proto.names.identifiers import decode_invocation_id, encode_awakeable_id

    await engine.settle()
    raw = decode_invocation_id(invocation_id)
    return encode_awakeable_id(raw, 17), encode_awakeable_id(raw, 18)


async def test_handled_cancellation_is_not_redelivered():
    async with Engine([checkpointing]) as engine:
        handle = await engine.send(stubborn)
        await engine.settle()
        await engine.cancel(handle.id)
        assert await handle.result() == 1


async def test_timers_from_before_the_checkpoint_do_not_fire():
    async with Engine([checkpointing]) as engine:
        started = engine.now
        assert await engine.call(dozes) == 1
        assert (engine.now - started).total_seconds() < 102


async def test_object_stays_locked_across_checkpoints():
    async with Engine([homes]) as engine:
        assert await asyncio.gather(*(engine.call(move_in["a"], 3) for _ in range(2))) == [3, 6]


async def test_checkpoint_continues_on_the_latest_deployment():
    first, newer = globals()["sums"], Service("checkpointing")

    @newer.handler
    async def sums(ctx: Context, total: int = 0, left: int = 3) -> str:
        return f"{total} so far"

    async with Engine([checkpointing]) as engine:
        handle = await engine.send(first)
        await engine.settle()
        await engine.deploy([newer])
        await engine.signal(handle.id, "numbers", 5)
        assert await engine.invocation(handle.id, str).result() == "5 so far"


async def test_long_journal_logs_one_warning(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture):
    long = Service("long")

    @long.handler
    async def loop(ctx: Context) -> None:
        for _ in range(20):
            await ctx.run(int)

    monkeypatch.setattr(journal, "LONG_JOURNAL_COMMANDS", 10)
    with caplog.at_level(logging.WARNING, "holdfast"):
        async with Engine([long]) as engine:
            await engine.call(loop)
    assert ["ctx.checkpoint(state)" in record.message for record in caplog.records] == [True]


@checkpointing.handler
async def skips(ctx: Context, how: str, read: list[str] | None = None) -> list[str]:
    """Request three signals, inspect only the second, and read the remaining ones after a checkpoint."""
    if read is not None:
        while (letter := await ctx.signal("letters", str)) != "end":
            read.append(letter)
        return read
    futures = [ctx.signal("letters", str) for _ in range(3)]
    await ctx.sleep(60)
    if how == "await":
        await futures[1]
    elif how == "wait":
        await asyncio.wait([futures[1]])
    else:
        assert futures[1].done()
    await ctx.checkpoint(how, [])
    raise AssertionError("nothing runs after a checkpoint")


@checkpointing.handler
def skips_in_a_thread(ctx: Context, how: str, read: list[str] | None = None) -> list[str]:
    if read is not None:
        return list(iter(lambda: ctx.signal("letters", str).result(), "end"))
    futures = [ctx.signal("letters", str) for _ in range(3)]
    ctx.sleep(60).result()
    assert getattr(futures[1], how)()
    return ctx.checkpoint(how, []).result()


@pytest.mark.parametrize("replay", ["always", "never"])
@pytest.mark.parametrize(
    ("handler", "how"),
    [(skips, "await"), (skips, "wait"), (skips, "done"), (skips_in_a_thread, "result"), (skips_in_a_thread, "done")],
)
async def test_signals_that_the_handler_did_not_notice_are_delivered_again(handler, how, replay):
    async with Engine([checkpointing], replay=replay) as engine:
        handle = await engine.send(handler, how)
        await engine.advance(1)
        for letter in ("a", "b", "c", "d", "end"):
            await engine.signal(handle.id, "letters", letter)
        assert await handle.result() == ["a", "c", "d"]


@pytest.mark.parametrize("fate", ["open", "cancelled", "answered"])
async def test_an_answer_that_a_checkpoint_has_dropped_is_listed(fate: str) -> None:
    service = Service("approvals")

    @service.handler
    async def ask(ctx: Context, earlier: str = "") -> str:
        if earlier:
            ctx.resolve_awakeable(earlier, "yes")
            await ctx.sleep(1)
            return earlier
        approval = ctx.awakeable(str)
        if fate == "cancelled":
            approval.cancel()
        elif fate == "answered":
            ctx.resolve_awakeable(approval.id, "yes")
            await approval
        return await ctx.checkpoint(approval.id)

    async with Engine([service]) as engine:
        awakeable_id = await engine.call(ask)
        assert await unconsumed(engine) == ([] if fate == "answered" else [("answer", awakeable_id, "yes")])
