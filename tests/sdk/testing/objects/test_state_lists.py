"""Lists in state, from a handler's point of view. The engine replays each handler after every await."""

from __future__ import annotations

import asyncio
import itertools
import random
from dataclasses import dataclass

import pytest

from holdfast import (
    Context,
    ObjectContext,
    Service,
    SharedContext,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    WorkflowSharedContext,
)
from holdfast.testing import Engine, HandlerFailed
from holdfast_partition_processor.invoker.attempt import list_items, state_reads
from holdfast_partition_processor.leader.leadership import LeaderHost
from holdfast_partition_processor.machine.journal import list_reads
from holdfast_partition_processor.model import tables as t
from tests.sdk.testing.scrambled_codec import SECRET, Scrambled

room = VirtualObject("room")
LIST_TABLES = (t.LISTS, t.LIST_ITEMS, t.LIST_READERS)
counter = itertools.count()


@dataclass
class Message:
    author: str
    text: str


@room.handler
async def post(ctx: ObjectContext, texts: list[str]) -> int:
    messages = ctx.state_list("messages", str)
    messages.extend(texts)
    return await messages.length()


@room.handler
async def change(ctx: ObjectContext, method: str, count: int | None = None) -> None:
    if method == "clear_all":
        ctx.clear()
    else:
        getattr(ctx.state_list("messages", str), method)(*([] if count is None else [count]))


@room.shared
async def read(ctx: SharedContext, start: int = 0, stop: int | None = None) -> list[str]:
    return await ctx.state_list("messages", str).read(start, stop)


@room.shared
def last(ctx: SharedContext, count: int) -> list[str]:
    return ctx.state_list("messages", str).last(count).result()


@room.shared
async def read_and_wait(ctx: SharedContext) -> list[str]:
    found = await ctx.state_list("messages", str).read()
    await ctx.signal("go", object)
    return found


@room.handler
async def summarize(ctx: ObjectContext, rounds: int = 1) -> list[str]:
    messages = ctx.state_list("messages", str)
    old = await messages.read()
    messages.clear()
    messages.append("+".join(old))
    await ctx.sleep(60)
    if rounds > 1:
        await ctx.checkpoint(rounds - 1)
    return old + await messages.read()


def rows(engine, table):
    storage = engine._driver.node.storage
    return [row for group in storage.scan_groups(table, b"") for _, row in storage.scan(table, group)]


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.slow
async def test_random_operations_agree_with_a_python_list_and_leave_no_rows(seed):
    rng, model = random.Random(seed), []
    async with Engine([room]) as engine:
        for _ in range(40):
            count = rng.choice((0, 1, 2, 255, 256, 257, rng.randrange(700)))
            match rng.randrange(6):
                case 0 | 1 | 2:
                    texts = [str(next(counter)) for _ in range(count)]
                    model += texts
                    assert await engine.call(post["a"], texts) == len(model)
                case 3:
                    await engine.call(change["a"], "drop_oldest", count)
                    del model[:count]
                case 4:
                    await engine.call(change["a"], "keep_last", count)
                    del model[: max(0, len(model) - count)]
                case _:
                    assert await engine.call(last["a"], count) == model[max(0, len(model) - count) :]
            start, stop = rng.randint(-600, 600), rng.choice((None, 10**30, rng.randint(-600, 600)))
            assert await engine.call(read["a"], start, stop and min(stop, 2**63)) == model[start:stop]
            assert len(rows(engine, t.LIST_ITEMS)) == len(model)
        assert await engine.call(read["b"]) == []
        await engine.call(change["a"], "clear")
        assert [rows(engine, table) for table in LIST_TABLES] == [[], [], []]


@pytest.mark.parametrize("removal", [("clear",), ("clear_all",), ("drop_oldest", 2), ("keep_last", 1)])
async def test_a_waiting_reader_replays_the_items_that_a_later_call_has_removed(removal):
    async with Engine([room]) as engine:
        await engine.call(post["a"], ["x", "y", "z"])
        readers = [await engine.send(read_and_wait["a"]) for _ in range(2)]
        await engine.settle()
        await engine.call(change["a"], *removal)
        await engine.call(post["a"], ["new"])
        expected = ["z", "new"] if removal[1:] else ["new"]
        assert await engine.call(read["a"]) == expected
        await engine.crash("node")
        for reader in readers:
            await engine.signal(reader.id, "go")
            assert await reader.result() == ["x", "y", "z"]
        assert (len(rows(engine, t.LIST_ITEMS)), rows(engine, t.LIST_READERS)) == (len(expected), [])


async def test_a_handler_replays_what_it_has_cleared_and_a_checkpoint_releases_that():
    async with Engine([room]) as engine:
        await engine.call(post["a"], ["x", "y"])
        run = await engine.send(summarize["a"], 2)
        await engine.advance(90)
        assert [row.value for row in rows(engine, t.LIST_ITEMS)] == [b'"x+y"', b'"x+y"']
        assert await run.result() == ["x+y", "x+y"]
        assert len(rows(engine, t.LIST_ITEMS)) == 1


async def test_a_cancelled_reader_releases_its_items():
    async with Engine([room]) as engine:
        await engine.call(post["a"], ["x"])
        reader = await engine.send(read_and_wait["a"])
        await engine.settle()
        await engine.call(change["a"], "clear")
        await engine.cancel(reader.id)
        await engine.settle()
        assert [rows(engine, table) for table in LIST_TABLES] == [[], [], []]


async def test_pipelined_calls_see_the_appends_of_their_predecessors():
    hot = VirtualObject("hot")

    @hot.handler
    async def add(ctx: ObjectContext, number: int) -> list[int] | None:
        numbers = ctx.state_list("numbers", int)
        numbers.append(number)
        return None if number % 5 else await numbers.read()

    async with Engine([hot], replay="never") as engine:
        results = await asyncio.gather(*(engine.call(add["k"], number) for number in range(1, 41)))
    assert results == [None if number % 5 else list(range(1, number + 1)) for number in range(1, 41)]


async def test_a_workflow_has_typed_lists_until_its_retention_ends():
    review = Workflow("review", workflow_completion_retention="1h")

    @review.main
    def run(ctx: WorkflowContext) -> int:
        ctx.set("comments", "a value of the same name")
        ctx.state_list("comments", Message).append(Message("ada", "fine"))
        ctx.clear("comments")
        return ctx.state_list("comments", Message).length().result()

    @review.handler
    async def authors(ctx: WorkflowSharedContext) -> list[str]:
        return [message.author for message in await ctx.state_list("comments", Message).read()] + await ctx.keys()

    async with Engine([review]) as engine:
        assert await engine.call(run["r"]) == 1
        assert await engine.call(authors["r"]) == ["ada"]
        await engine.advance("2h")
        assert [rows(engine, table) for table in LIST_TABLES] == [[], [], []]


async def test_a_codec_hides_the_items_from_the_node():
    async with Engine([room], codec=Scrambled()) as engine:
        await engine.call(post["a"], [SECRET, "b"])
        assert await engine.call(summarize["a"]) == [SECRET, "b", f"{SECRET}+b"]
        stored = [row.value for row in rows(engine, t.LIST_ITEMS)] + [row.raw for row in rows(engine, t.JOURNAL)]
        assert not any(SECRET.encode() in value for value in stored)


@pytest.mark.parametrize("may_differ", [False, True])
async def test_a_replay_must_append_the_same_item_unless_it_may_differ(may_differ):
    clock, ticks = VirtualObject("clock"), itertools.count()

    @clock.handler
    async def stamp(ctx: ObjectContext) -> list[int]:
        ctx.state_list("stamps", int).append(next(ticks), may_differ=may_differ)
        return await ctx.state_list("stamps", int).read()

    async with Engine([clock]) as engine:
        if may_differ:
            assert await engine.call(stamp["k"]) == [0]
        else:
            with pytest.raises(HandlerFailed, match='append to list "stamps"'):
                await engine.call(stamp["k"])


async def test_misuse_is_refused_with_its_cause():
    plain, shared = Service("plain"), VirtualObject("shared")

    @plain.handler
    async def use(ctx: Context) -> None:
        ctx.state_list("a", int)

    @shared.shared
    async def write(ctx: SharedContext) -> None:
        ctx.state_list("a", int).append(1)

    async with Engine([plain, shared, room]) as engine:
        with pytest.raises(TerminalError, match="a service has no state"):
            await engine.call(use)
        with pytest.raises(TerminalError, match="a shared handler only reads state"):
            await engine.call(write["k"])
        with pytest.raises(HandlerFailed, match="count must not be negative"):
            await engine.call(change["a"], "keep_last", -1)
        with pytest.raises(HandlerFailed, match="not iterable"):
            await engine.call(change["b"], "extend", 1)


async def test_reads_beyond_the_limit_of_an_invocation_fail(monkeypatch):
    monkeypatch.setattr(list_reads, "READ_BYTES_MAX", 3 * list_reads.ITEM_OVERHEAD_BYTES)
    async with Engine([room]) as engine:
        await engine.call(post["a"], ["x", "y", "z"])
        assert await engine.call(last["a"], 2) == ["y", "z"]
        with pytest.raises(TerminalError, match="read fewer items") as refused:
            await engine.call(read["a"])
        assert refused.value.code == 413


@pytest.mark.parametrize("replay", ["always", "never"])
async def test_long_ranges_are_read_in_bounded_pages_over_several_iterations(monkeypatch, replay):
    texts = [f"{number:01000}" for number in range(2_500)]
    pages, iterations = [], [0]
    read_list, next_iteration = LeaderHost.read_list, state_reads.StateReads._next_iteration

    def counted(*arguments):
        values = read_list(*arguments)
        pages.append(sum(map(len, values)))
        iterations[-1] += pages[-1]
        return values

    monkeypatch.setattr(LeaderHost, "read_list", counted)
    monkeypatch.setattr(
        state_reads.StateReads, "_next_iteration", lambda self: (iterations.append(0), next_iteration(self))
    )
    async with Engine([room], replay=replay) as engine:
        await engine.call(post["a"], texts)
        assert await asyncio.gather(*(engine.call(read["a"]) for _ in range(4))) == [texts] * 4
    assert max(pages) <= list_items.PAGE_BYTES_MAX
    assert max(iterations) <= state_reads.ITERATION_BYTES_MAX + list_items.PAGE_BYTES_MAX


async def test_a_bounded_read_returns_the_newest_items_that_fit_once_all_replicas_agree(monkeypatch):
    album = VirtualObject("album")

    @album.handler
    async def sizes(ctx: ObjectContext, bytes_max: int) -> list[int]:
        photos = ctx.state_list("photos", bytes)
        photos.extend(bytes(size) for size in (1, 10, 20, 30, 40))
        photos.keep_last(5)
        return list(map(len, await photos.read(1, -1, bytes_max=bytes_max)))

    async with Engine([album]) as engine:
        for bytes_max, expected in {1: [30], 49: [30], 50: [20, 30], 60: [10, 20, 30], 2**70: [10, 20, 30]}.items():
            assert await engine.call(sizes["a"], bytes_max) == expected
        monkeypatch.setattr(list_reads, "SIZES_FORMAT", 99)
        assert await engine.call(sizes["a"], 1) == [10, 20, 30]
        monkeypatch.setattr(list_reads, "EARLIER_READ_BYTES_MAX", 1)
        with pytest.raises(TerminalError, match="the limit is 1;"):
            await engine.call(sizes["a"], 1)
        with pytest.raises(HandlerFailed, match="bytes_max must be positive"):
            await engine.call(sizes["a"], 0)
