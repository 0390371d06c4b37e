"""Attempts in blocks: a handler that can't run in the lane says the same there as on a stream."""

from __future__ import annotations

import asyncio
import os
import threading
from random import Random

import pytest

from holdfast import Context, Interceptor, ObjectContext, Service, TerminalError, VirtualObject
from holdfast.logging import InvocationFilter
from holdfast_proto.framing import MessageType as M
from tests.sdk.bench import Bench, timeless
from tests.sdk.handler.drawn_handlers import DOES, OPERATIONS, USUAL, double, drawn, drawn_state, fails, triple

blocking = Service("blocking")
kept = VirtualObject("kept")
FIRST_SEED = int(os.environ.get("HOLDFAST_SEED", "1"))
DRAWN = int(os.environ.get("HOLDFAST_LANE_RUNS", "80"))
RUNS: list[str] = []


@pytest.fixture
async def make_bench(caplog):
    caplog.handler.addFilter(keeps_lines := InvocationFilter())
    made = []
    RUNS.clear()

    def make(*services, **options):
        made.append(Bench(services or (blocking, kept), **options))
        return made[-1]

    yield make
    for bench in made:
        bench.close()
    caplog.handler.removeFilter(keeps_lines)


@blocking.handler
def does(ctx: Context, what: str) -> object:
    RUNS.append(what)
    ctx.log.warning("begins")
    n = ctx.run(triple, ctx.run(double, 1).result()).result()
    match what:
        case "sends":
            ctx.send(does, "nothing")
        case "calls":
            ctx.call(counts["Ada"], 1).result()
        case "sleeps":
            ctx.sleep(1).result()
        case "two steps":
            n += sum(step.result() for step in [ctx.run(double, 1), ctx.run(double, 2)])
        case "step fails":
            ctx.run(fails, 1).result()
        case "large step":
            ctx.run(str.__mul__, "x", 70_000).result()
        case "large result":
            return "x" * 70_000
        case "logs much":
            for _ in range(30):
                ctx.log.warning("x" * 1_000)
        case "fails":
            raise TerminalError("no")
        case "raises":
            raise KeyError("no")
    return n


@kept.handler
def counts(ctx: ObjectContext, n: int) -> int:
    ctx.set("n", ctx.get("n", int, 0).result() + n)
    ctx.set("twice", ctx.run(double, n).result())
    return n


STAYS = ["nothing", "sends"]
LEAVES = ["calls", "sleeps", "two steps", "step fails", "large step", "large result", "logs much", "fails", "raises"]


@pytest.mark.parametrize("what", STAYS + LEAVES)
async def test_a_plain_function_stays_as_long_as_a_block_has_words_for_it_and_runs_once(make_bench, what):
    ordinary = await make_bench(in_blocks=False).run(does, what)
    bench = make_bench()
    call = await bench.run(does, what)
    assert [call.output, call.logged, *timeless(call)] == [ordinary.output, ordinary.logged, *timeless(ordinary)]
    assert bench.node.told == {"started": 1, "stepped": 2, "ended": what in STAYS, "left": what in LEAVES}
    assert [what] * 2 == RUNS
    assert call.logged
    assert not bench.app.calls


async def test_state_goes_with_the_step_and_the_end(make_bench):
    bench = make_bench()
    call = await bench.run(counts["Ada"], 2)
    assert [code for code, _ in call.commands] == [M.GET_EAGER_STATE, M.SET_STATE, M.RUN, M.SET_STATE, M.OUTPUT]
    assert bench.node.told == {"started": 1, "stepped": 1, "ended": 1, "left": 0}


MAY_END = threading.Event()


def takes_long() -> str:
    RUNS.append("step")
    MAY_END.wait(30)
    return "done"


@blocking.handler
def waits(ctx: Context) -> None:
    RUNS.append(ctx.run(takes_long).result())


async def until(bench: Bench, holds) -> None:
    async with asyncio.timeout(10):
        while not holds():
            bench.exchange()
            await asyncio.sleep(0.001)


@pytest.mark.parametrize("wanted", ["never", "while the step runs", "while it is recorded"])
async def test_a_step_runs_once_and_is_seen_when_it_is_recorded(make_bench, wanted):
    MAY_END.clear()
    bench = make_bench()
    call = bench.begin(waits, answers=False)
    await until(bench, lambda: RUNS)
    bench.app.show_life()
    if wanted == "while the step runs":
        bench.node.want(call.stream.id)
        await until(bench, lambda: call.names == [(M.RUN, "takes_long")])
    MAY_END.set()
    await until(bench, lambda: call.proposed)
    if wanted == "while it is recorded":
        bench.node.want(call.stream.id)
    await bench.settle()
    assert RUNS == ["step"]
    call.answer()
    await bench.settle(call)
    assert RUNS == ["step", "done"]
    assert [code for code, _ in call.commands] == [M.RUN, M.OUTPUT]
    assert (bench.node.told["ended"], bench.node.told["left"]) == (wanted == "never", 0)


@blocking.handler(interceptors=[Interceptor()])
async def steps_once(ctx: Context) -> int:
    return await ctx.run(double, 1)


async def test_nothing_is_said_while_a_step_is_on_its_way_into_the_log(make_bench):
    """A node takes that for a broken app."""
    bench = make_bench(leaves_at_once=True)
    call = bench.begin(steps_once, answers=False)
    await until(bench, lambda: call.proposed)
    bench.app.drain()
    await bench.settle()
    assert (call.last, bench.node.told["left"], bench.app.calls) == (None, 0, 1)
    call.answer()
    await bench.settle(call)
    assert (call.last[0], bench.node.told["left"], bench.app.calls) == (M.SUSPENSION, 1, 0)


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + DRAWN))
async def test_a_drawn_handler_with_an_interceptor_does_the_same_in_a_block(make_bench, seed):
    """Also when the node wants it as a stream at any time."""
    dice = Random(seed)
    program = [[dice.choice([*USUAL * 3, *OPERATIONS]), dice.randrange(20)] for _ in range(dice.randrange(1, 6))]
    handler, calls = dice.choice(DOES), []
    for in_blocks in (False, True):
        bench = make_bench(drawn, drawn_state, in_blocks=in_blocks)
        bench.app.handlers.update({name: each.within((Interceptor(),)) for name, each in bench.app.handlers.items()})
        calls.append(call := bench.begin(handler, program, state={b"0": b"7", b"1": b"8"}))
        if in_blocks and dice.random() < 0.5:
            for _ in range(dice.randrange(20)):
                bench.exchange()
                await asyncio.sleep(dice.choice((0, 0, 0, 0.002)))
            if bench.node.has(call.stream.id):
                bench.node.want(call.stream.id)
        await bench.settle(call)
        assert not bench.app.calls
    ordinary, in_block = ([each.output, each.logged, *timeless(each)] for each in calls)
    assert in_block == ordinary
