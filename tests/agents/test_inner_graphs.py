"""A graph that a step calls does not repeat what it has finished, and stores each page once."""

import asyncio
import json
import operator
import random
from typing import Annotated, TypedDict

import pytest
from langchain_core.tools import tool
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import interrupt

from holdfast import last_progress, record_progress
from holdfast._handler.steps.reports import progress_sender
from holdfast.agents.langgraph import durable
from holdfast.agents.langgraph._change_log import SLACK_BYTES, ChangeLog
from holdfast_partition_processor.machine.journal import step_records as machine
from tests.agents.differential.graphs import calling, line
from tests.agents.runs import complete, started
from tests.sdk.testing.scrambled_codec import Scrambled
from tests.sdk.testing.step_tools import pass_time, row_of, step_records

MIB = 1024 * 1024


class Pages(TypedDict):
    pages: Annotated[list[str], operator.add]


class Research:
    """A graph that buys pages, and calls ``before`` with the number of each one, and once more at its end."""

    def __init__(self, count, size, before, **options):
        self.pages = [random.Random(number).randbytes(size // 2).hex() for number in range(count)]
        self.bought = []

        def buy(state):
            before(number := len(state["pages"]))
            self.bought.append(number)
            return {"pages": [self.pages[number]]}

        builder = StateGraph(Pages).add_node(buy).add_node("end", lambda _: before(count)).add_edge(START, "buy")
        builder.add_conditional_edges("buy", lambda state: "buy" if len(state["pages"]) < count else "end")
        self.graph = builder.compile(**options)

    async def waits(self, _state=None):
        assert await self.graph.ainvoke({"pages": []}) == {"pages": self.pages}

    def blocks(self, _state=None):
        assert self.graph.invoke({"pages": []}) == {"pages": self.pages}


def lead(*nodes):
    agent = durable(line(MessagesState, *nodes).compile())
    return lambda: agent.ainvoke({"messages": []})


def failing_once_at(*numbers):
    left = set(numbers)

    def before(number):
        if number in left:
            left.remove(number)
            raise ConnectionError

    return before


@pytest.fixture
def reports(monkeypatch):
    """The progress that the node has applied."""
    applied, apply = [], machine.apply_progress
    monkeypatch.setattr(machine, "apply_progress", lambda *args: apply(*args) or applied.append(args[-1]))
    return applied


@pytest.mark.slow
async def test_nine_mebibytes_are_bought_once_and_sent_once(reports):
    research = Research(9, MIB, failing_once_at(4, 9))
    await complete(lead(research.waits))
    assert research.bought == list(range(9))
    assert 9 * MIB < sum(each.ByteSize() for each in reports) < 9.2 * MIB


@pytest.mark.parametrize("victims", [["app"], ["node", "app"]])
async def test_a_crash_repeats_no_page_and_a_codec_hides_them(victims):
    research, reached = Research(4, 100_000, failing_once_at()), asyncio.Event()

    async def delegate(_):
        await research.waits()
        if not reached.is_set():
            reached.set()
            await asyncio.Event().wait()

    async with started(lead(delegate), codec=Scrambled()) as (engine, handle, _):
        await reached.wait()
        stored = b"".join(record.progress for record in step_records(engine))
        assert len(stored) > 400_000
        assert research.pages[0][:50].encode() not in stored
        for victim in victims:
            await engine.crash(victim)
            await pass_time(engine, 0)
        await handle.result()
        assert (research.bought, step_records(engine)) == ([0, 1, 2, 3], [])


@pytest.mark.parametrize("caller", ["waits", "blocks", "tool"])
async def test_a_node_starts_only_when_the_previous_one_is_stored(caller, reports, monkeypatch):
    def before(_):
        stored = b"".join(value for each in list(reports) for value in each.increments.values)
        counts.append(sum(page.encode() in stored for page in research.pages))

    def flush_later(sender, step):
        asyncio.get_running_loop().call_later(0.02, flush, sender, step)

    flush = progress_sender.ProgressSender._flush_if_idle
    monkeypatch.setattr(progress_sender.ProgressSender, "_flush_if_idle", flush_later)
    monkeypatch.setattr("holdfast.agents.langgraph._checkpoints.THREAD_WAIT_SECONDS_MAX", 600)
    counts, research = [], Research(3, 1_000, before)
    tools = ToolNode([tool("research", description="Research.")(lambda: research.blocks())])
    await complete(lead(calling("research"), tools) if caller == "tool" else lead(getattr(research, caller)))
    assert counts == [0, 1, 2, 3]


async def test_a_thread_does_not_wait_for_ever_for_a_loop_that_it_blocks(monkeypatch):
    monkeypatch.setattr("holdfast.agents.langgraph._checkpoints.THREAD_WAIT_SECONDS_MAX", 0.01)
    research, loop = Research(3, 10, failing_once_at(2)), asyncio.get_running_loop()

    async def on_loop():
        research.blocks()

    await complete(lead(("delegate", lambda _: asyncio.run_coroutine_threadsafe(on_loop(), loop).result())))
    assert research.bought == [0, 1, 2]


async def test_a_graph_without_checkpoints_still_runs():
    research = Research(2, 10, failing_once_at(1), checkpointer=False)
    await complete(lead(research.waits))
    assert research.bought == [0, 0, 1]


async def test_each_interrupt_adds_only_the_new_pages_to_the_journal():
    fail, sizes = failing_once_at(2, 5), []
    research = Research(6, 100_000, lambda number: interrupt(number) and fail(number))

    async def measure(engine, handle, _):
        sizes.append(row_of(engine, handle.id).journal_bytes)

    await complete(lead(research.waits), [True] * 7, measure)
    assert research.bought == list(range(6))
    assert 600_000 < max(sizes) < 900_000


async def test_a_node_can_record_progress_of_its_own_beside_its_graph():
    research, seen = Research(2, 10, failing_once_at(1, 2)), []

    async def delegate(_):
        seen.append(last_progress(list[int], []))
        await record_progress([*seen[-1], 7])
        await research.waits()

    await complete(lead(delegate))
    assert (seen, research.bought) == ([[], [7], [7, 7]], [0, 1])


async def test_beyond_the_limit_only_the_later_pages_are_repeated_with_a_warning(monkeypatch, caplog):
    monkeypatch.setattr(progress_sender, "INCREMENT_BYTES_MAX", 250_000)
    research = Research(4, 100_000, failing_once_at(4))
    await complete(lead(research.waits))
    assert research.bought == [0, 1, 2, 3, 2, 3]
    assert "the limit is 250,000" in caplog.text


async def test_without_increments_the_checkpoints_are_recorded_whole(reports, monkeypatch):
    monkeypatch.setattr(progress_sender, "INCREMENT_BYTES_MAX", 0)  # As on Lambda.
    fail = failing_once_at(1, 3)
    research = Research(3, 1_000, lambda number: interrupt("more?") if number == 2 else fail(number))
    await complete(lead(research.waits), [True])
    assert research.bought == [0, 1, 2]
    assert {(len(json.loads(each.value)), each.HasField("increments")) for each in reports} == {(2, False)}


def draw_value(rng, depth=0):
    match rng.randrange(4 if depth < 2 else 2):
        case 0:
            return rng.choice([None, True, 1, 1.0, -0.0, 10**30, float("inf")])
        case 1:
            return "".join(rng.choices('a1"\\\0\n\t\u2028\ud800é😀+=-', k=7)) * rng.choice([0, 1, 20, 400])
        case 2:
            return [draw_value(rng, depth + 1) for _ in range(rng.choice([0, 2, 33]))]
    return {f"{rng.random()}\n": draw_value(rng, depth + 1) for _ in range(rng.choice([0, 3]))}


@pytest.mark.parametrize("seed", range(10))
def test_the_increments_give_back_each_map(seed):
    rng, log, texts = random.Random(seed), ChangeLog(), {}
    for _ in range(15):
        texts.pop(rng.choice("abcd"), None)
        texts[rng.choice("abcd")] = json.dumps(draw_value(rng), ensure_ascii=False, separators=(",", ":"))
        log.update(texts, bytes_max=MIB, increments_max=6)
        assert len(log.increments) <= 6
        read = ChangeLog(log.increments)
        assert read.texts == texts
        log = rng.choice([log, read])


@pytest.mark.parametrize("shape", [list, "".join, lambda items: dict(enumerate(items))])
def test_an_increment_has_about_the_size_of_the_change(shape):
    log, items = ChangeLog(), [f"{number:020}" for number in range(10_000)]
    for count in (9_999, 10_000):
        log.update({"state": json.dumps(shape(items[:count]))}, bytes_max=MIB, increments_max=10)
    assert len(log.increments[1]) < 5_000


def test_replaced_content_does_not_accumulate():
    log, rng = ChangeLog(), random.Random(1)
    for _ in range(20):
        log.update({"draft": json.dumps(rng.randbytes(25_000).hex())}, bytes_max=16 * MIB, increments_max=100)
        assert sum(map(len, log.increments)) < SLACK_BYTES + 101_000
