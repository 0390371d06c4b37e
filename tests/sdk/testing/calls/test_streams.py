"""Items that handlers and steps emit, as readers of the stream receive them."""

from __future__ import annotations

import asyncio

import pytest

from holdfast import Context, IngressError, Service, TerminalError, emit
from holdfast.stream import Rewind
from holdfast.testing import Engine
from holdfast_partition_processor.model import tables as t

service = Service("streams")
tries: list[int] = []


@service.handler
async def count(ctx: Context, to: int) -> int:
    """Emit numbers, with a replay at each await."""
    for number in range(to):
        await ctx.emit(number)
        await ctx.sleep(1)
    return to


@service.handler
def count_in_thread(ctx: Context, to: int) -> int:
    for number in range(to):
        ctx.emit(number)
        ctx.sleep(1).result()
    return to


@service.handler
async def fail(ctx: Context) -> None:
    await ctx.emit("begun")
    raise TerminalError("no luck")


async def tokens(words: str) -> str:
    tries.append(len(tries))
    for word in words.split():
        await emit(f"{word}{len(tries)}")
        if len(tries) == 1 and word == "b":
            raise RuntimeError("the model went away")
    return words


@service.handler
async def chat(ctx: Context, words: str) -> str:
    await ctx.emit("first")
    answer = await ctx.run(tokens, words)
    await ctx.emit("last")
    return answer


@service.handler(stream_retention=60)
async def brief(ctx: Context) -> None:
    await ctx.emit("short")


@service.handler
async def flood(ctx: Context, items: int) -> None:
    for number in range(items):
        await ctx.emit(f"{number} {'x' * 1_000}")


@pytest.mark.parametrize("handler", [count, count_in_thread])
async def test_replays_emit_nothing_twice(handler):
    async with Engine([service]) as engine:
        handle = await engine.send(handler, 5)
        assert [item async for item in handle.stream(int)] == [0, 1, 2, 3, 4]
        assert await handle.result() == 5


async def test_items_are_read_while_the_handler_runs():
    async with Engine([service]) as engine:
        handle = await engine.send(count, 3)
        stream = handle.stream(int)
        begun = engine.now
        assert await anext(stream) == 0
        assert (engine.now - begun).total_seconds() < 1
        assert await anext(stream) == 1
        rest = handle.stream(int, offset=stream.offset)
        assert [item async for item in rest] == [2]


async def test_a_stream_ends_with_the_failure_of_its_invocation():
    async with Engine([service]) as engine:
        stream = (await engine.send(fail)).stream()
        assert await anext(stream) == "begun"
        with pytest.raises(TerminalError, match="no luck"):
            await anext(stream)


async def test_retried_step_retracts_its_earlier_items():
    tries.clear()
    async with Engine([service]) as engine:
        handle = await engine.send(chat, "a b c")
        seen: list[object] = []
        async for item in handle.stream(str):
            seen.append(item)
        held: list[object] = []
        for item in seen:
            if isinstance(item, Rewind):
                del held[item.keep :]
            else:
                held.append(item)
        assert Rewind(1) in seen
        assert held == ["first", "a2", "b2", "c2", "last"]
        assert [item async for item in handle.stream(str)] == held, "a later reader sees no retracted items"


@pytest.mark.parametrize("part", ["app", "node"])
async def test_a_crash_leaves_neither_gap_nor_duplicate(part):
    async with Engine([service], replay="never") as engine:
        handle = await engine.send(count, 6)
        stream = handle.stream(int)
        got = [await anext(stream) for _ in range(3)]
        await engine.crash(part)
        got += [item async for item in stream]
        assert got == [0, 1, 2, 3, 4, 5]


async def test_stream_is_retained_for_stream_retention():
    async with Engine([service]) as engine:
        handles = [await engine.send(handler) for handler in (brief, fail)]
        await engine.advance(50)
        assert [item async for item in handles[0].stream()] == ["short"]
        await engine.advance(20)
        assert [item async for item in handles[0].stream()] == [], "its journal is kept for longer"
        assert await anext(handles[1].stream()) == "begun"
        await engine.advance("31d")
        with pytest.raises(IngressError, match="not found"):
            await anext(handles[1].stream())
        storage = engine._driver.node.storage
        assert [*storage.scan_groups(t.STREAMS, b""), *storage.scan(t.TIMERS, b"")] == []


async def test_emitting_beyond_the_buffer_loses_no_items():
    async with Engine([service]) as engine:
        handle = await engine.send(flood, 3_000)
        await handle.result()
        items = [item async for item in handle.stream(str)]
        assert [int(item.split()[0]) for item in items if isinstance(item, str)] == list(range(3_000))


async def test_concurrent_steps_keep_their_own_items():
    async with Engine([service]) as engine:
        handle = await engine.send(both, None)
        items = [item async for item in handle.stream(str)]
        assert sorted(item for item in items if isinstance(item, str)) == ["x0", "x1", "x2", "y0", "y1", "y2"]


async def test_retried_step_retracts_only_its_own_items():
    tries.clear()
    async with Engine([service]) as engine:
        handle = await engine.send(crowd, 40)
        await handle.result()
        items = [item async for item in handle.stream(str)]
        assert len(tries) > 40, "some ran again"
        assert sorted(map(str, items)) == sorted(f"{step} {part}" for step in range(40) for part in range(3))


async def stumble(step: int) -> None:
    tries.append(step)
    for part in range(3):
        await emit(f"{step} {part}")
        await asyncio.sleep(0)
        if part == 1 and step % 7 == 0 and tries.count(step) == 1:
            raise RuntimeError("once more")


@service.handler
async def crowd(ctx: Context, steps: int) -> None:
    await asyncio.gather(*(ctx.run(stumble, step) for step in range(steps)))


async def some(name: str) -> None:
    for number in range(3):
        await emit(f"{name}{number}")
        await asyncio.sleep(0)


@service.handler
async def both(ctx: Context, _: None) -> None:
    await asyncio.gather(ctx.run(some, "x"), ctx.run(some, "y"))
