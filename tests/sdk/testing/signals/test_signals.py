"""Named signals from clients and from one invocation to another, replayed at each await."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from holdfast import (
    Context,
    IngressError,
    ObjectContext,
    Service,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
)
from holdfast.testing import Engine
from tests.sdk.testing.step_tools import unconsumed

talk = Service("talk")


@talk.handler
async def listen(ctx: Context) -> list[str]:
    """Collect words up to "end", and note each minute without one."""
    received: list[str] = []
    while "end" not in received:
        try:
            async with asyncio.timeout(60):
                received.append(await ctx.signal("words", str))
        except TimeoutError:
            received.append("...")
    return [*received, *await asyncio.gather(ctx.signal("more", str), ctx.signal("more", str))]


@talk.handler
def plain(ctx: Context) -> int:
    return ctx.signal("number", int).result() + ctx.signal("number", int).result()


@talk.handler
async def send_words(ctx: Context, listener: str, name: str, text: list[str]) -> None:
    for word in text:
        ctx.send_signal(listener, name, word)


@talk.handler
async def count(ctx: Context, listener: str, numbers: list[int]) -> None:
    for number in numbers:
        ctx.send_signal(listener, "number", number)


async def test_signals_are_delivered_once_and_in_order() -> None:
    async with Engine([talk]) as engine:
        listener = await engine.send(listen)
        await engine.settle()
        await engine.call(send_words, listener.id, "more", ["early"])
        await engine.call(send_words, listener.id, "words", ["a", "b"])
        await engine.advance(61)
        await engine.crash()
        await engine.call(send_words, listener.id, "words", ["c", "end"])
        await engine.call(send_words, listener.id, "more", ["late"])
        assert await listener.result() == ["a", "b", "...", "c", "end", "early", "late"]


async def test_a_plain_handler_waits_for_signals() -> None:
    async with Engine([talk]) as engine:
        listener = await engine.send(plain)
        await engine.settle()
        await engine.call(count, listener.id, [3, 4])
        assert await listener.result() == 7


async def test_empty_signal_name_is_refused() -> None:
    async with Engine([talk]) as engine:
        listener = await engine.send(plain)
        with pytest.raises(TerminalError, match="the name of a signal must not be empty"):
            await engine.call(send_words, listener.id, "", ["x"])


# ---------------------------------------------------------------- from clients

desk = VirtualObject("desk")
order = Workflow("order")


@desk.handler
async def work(ctx: ObjectContext, steps: int) -> list[int]:
    return [await ctx.signal("step", int) for _ in range(steps)]


@order.main
async def fulfil(ctx: WorkflowContext) -> str:
    try:
        return await ctx.signal("paid", str)
    except TerminalError as error:
        return f"{error.code} {error}"


async def test_client_can_signal_queued_and_delayed_calls() -> None:
    async with Engine([desk]) as engine:
        first = await engine.send(work["a"], 1)
        second = await engine.send(work["a"], 2)
        later = await engine.send(work["b"], 1, delay=3600)
        for invocation, step in ((second, 2), (later, 4), (first, 1), (second, 3)):
            await engine.signal(invocation.id, "step", step)
        assert [await each.result() for each in (first, second, later)] == [[1], [2, 3], [4]]


async def test_workflow_can_be_signalled_by_key_or_by_id() -> None:
    async with Engine([order, talk]) as engine:
        runs = [await engine.send(fulfil[key]) for key in "abc"]
        await engine.signal(fulfil["a"], "paid", "in cash")
        await engine.reject_signal(fulfil["b"], "paid", "no money")
        await engine.call(refuse, runs[2].id)
        assert [await run.result() for run in runs] == ["in cash", "500 no money", "402 not today"]


@talk.handler
async def refuse(ctx: Context, id: str) -> None:
    ctx.reject_signal(id, "paid", "not today", code=402)


async def test_signal_with_an_idempotency_key_is_delivered_once() -> None:
    async with Engine([desk]) as engine:
        run = await engine.send(work["a"], 2)
        for _ in range(2):
            await engine.signal(run.id, "step", 1, idempotency_key="first")
        await engine.signal(run.id, "step", 2)
        assert await run.result() == [1, 2]


async def test_signal_to_an_unknown_or_ended_invocation_is_refused() -> None:
    async with Engine([order]) as engine:
        with pytest.raises(IngressError, match="not found") as unknown:
            await engine.signal(fulfil["a"], "paid", "in cash")
        assert unknown.value.code == 404
        run = await engine.send(fulfil["a"])
        await engine.signal(run.id, "paid", "in cash")
        await run.result()
        with pytest.raises(IngressError, match="has ended and accepts no more signals") as ended:
            await engine.signal(run.id, "paid", "again")
        assert ended.value.code == 409


# ---------------------------------------------------------------- futures that nothing reads


async def by_wait(message: Any) -> list[str]:
    done, _ = await asyncio.wait([message], timeout=60)
    return [each.result() for each in done]


async def by_a_task(message: Any) -> list[str]:
    return await by_wait(asyncio.create_task(message, name="reader"))


async def by_a_shield(message: Any) -> list[str]:
    try:
        return [await asyncio.wait_for(asyncio.shield(message), 60)]
    except TimeoutError:
        return []


async def by_polling(message: Any) -> list[str]:
    if message.done():
        return [message.result()]
    await asyncio.sleep(60)
    return []


async def by_looking_later(message: Any) -> list[str]:
    await asyncio.sleep(60)
    return [message.result()] if message.done() else []


@pytest.mark.parametrize("replay", ["always", "never"])
@pytest.mark.parametrize("read", [by_wait, by_a_task, by_a_shield, by_polling, by_looking_later])
async def test_a_dropped_future_takes_no_signal(read, replay) -> None:
    service = Service("inbox")

    @service.handler
    async def collect(ctx: Context) -> list[str]:
        received: list[str] = []
        ctx.signal("words", str)
        await ctx.sleep(1)
        while "c" not in received:
            received += await read(ctx.signal("words", str))
        return received

    async with Engine([service], replay=replay) as engine:
        listener = await engine.send(collect)
        await engine.advance(150)
        for word in "abc":
            await engine.signal(listener.id, "words", word)
        assert await listener.result() == ["a", "b", "c"]


async def test_futures_that_are_awaited_together_take_signals_in_order() -> None:
    service = Service("inbox")

    @service.handler
    async def collect(ctx: Context) -> list[int]:
        for _ in range(30):  # The futures' numbers then wrap around in a set.
            await asyncio.create_task(asyncio.sleep(0))
        await ctx.sleep(60)
        futures = [ctx.signal("number", int) for _ in range(4)]
        await asyncio.wait(futures)
        return [each.result() for each in futures]

    async with Engine([service]) as engine:
        listener = await engine.send(collect)
        await engine.settle()
        for number in range(4):
            await engine.signal(listener.id, "number", number)
        assert await listener.result() == [0, 1, 2, 3]


async def test_unread_signals_are_listed_when_the_handler_ends() -> None:
    async with Engine([talk]) as engine:
        listener = await engine.send(plain, delay=10)
        for value, name in enumerate(("nmber", "number", "number", "number", "number")):
            await engine.signal(listener.id, name, value)
        assert await listener.result() == 3
        assert await unconsumed(engine) == [("signal", "nmber", 0), ("signal", "number", 3), ("signal", "number", 4)]
