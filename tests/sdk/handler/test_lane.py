"""Calls in the lane: whatever a handler does, it comes to what an ordinary attempt comes to."""

from __future__ import annotations

import asyncio
import gc
import itertools
import logging
import os
import sys
import threading
import time
from random import Random

import pytest

from holdfast import (
    Context,
    ObjectContext,
    RetryPolicy,
    Service,
    SharedContext,
    StepLimit,
    TerminalError,
    VirtualObject,
    step_cancelled,
)
from holdfast._handler.lane_call import LaneCall
from holdfast._session import AttemptStream
from holdfast.logging import InvocationFilter
from holdfast_proto import blocks
from holdfast_proto.framing import MessageType as M
from holdfast_proto.framing import encode_frame
from holdfast_proto.session import Limits, SessionViolation
from holdfast_proto.session import Session as NodeSession
from tests.sdk.bench import TRACE, Bench, timeless
from tests.sdk.handler.drawn_handlers import (
    DOES,
    OPERATIONS,
    USUAL,
    VARIABLE,
    double,
    drawn,
    drawn_state,
    fails,
    sees_variable,
    triple,
    waits,
)
from tests.sdk.handler.in_blocks import COMMANDS

lane = Service("lane")
kept = VirtualObject("kept")
FIRST_SEED = int(os.environ.get("HOLDFAST_SEED", "1"))
DRAWN = int(os.environ.get("HOLDFAST_LANE_RUNS", "80"))


@pytest.fixture
async def make_bench(monkeypatch):
    monkeypatch.setattr(blocks, "COMMANDS", COMMANDS)
    made = []

    def make(*services, **options):
        made.append(Bench(services or (lane, kept), **options))
        return made[-1]

    yield make
    for bench in made:
        bench.close()


async def both(make_bench, handler, *args):
    """The call in the lane; what it came to must be the same as in an attempt."""
    ordinary = await make_bench(in_blocks=False).run(handler, *args)
    bench = make_bench()
    call = await bench.run(handler, *args)
    assert call.output == ordinary.output
    assert call.names == ordinary.names
    assert call.logged == ordinary.logged
    return bench.node.told, call


LIMIT = StepLimit(2)


@lane.handler
async def greet(ctx: Context, name: str) -> str:
    return f"Hello {name}"


@lane.handler
async def steps(ctx: Context, n: int) -> list[object]:
    a = await ctx.run(double, n)
    b = await ctx.run(triple, a)
    c = await ctx.step(name="third", timeout=5, limit=LIMIT, retry=RetryPolicy(max_attempts=2))(waits, b)
    return [a, b, c, ctx.id, ctx.headers["h"], ctx.attempt, ctx.random.random(), str(ctx.uuid())]


async def test_calls_and_steps_of_any_kind_stay(make_bench):
    told, _ = await both(make_bench, greet, "Ada")
    assert told == {"started": 1, "ended": 1, "stepped": 0, "left": 0}
    told, _ = await both(make_bench, steps, 1)
    assert told == {"started": 1, "ended": 1, "stepped": 3, "left": 0}


@kept.handler
async def add(ctx: ObjectContext, n: int) -> int:
    count = await ctx.get("count", int, 0) + n
    ctx.set("count", count)
    return count


@kept.shared
async def looks(ctx: SharedContext) -> list[object]:
    return [ctx.key, await ctx.keys(), await ctx.get("count", int)]


@lane.handler
async def asks_others(ctx: Context, n: int) -> list[object]:
    ctx.send(steps, n)
    first, second = ctx.call(add["Ada"], n), ctx.call(add["Bob"], n)
    return [await second, await ctx.run(double, n), await first]


@lane.handler
async def does_all_at_once(ctx: Context, n: int) -> list[object]:
    steps = [ctx.run(double, n), ctx.run(triple, n), ctx.run(waits, n)]
    first, *others = await asyncio.gather(ctx.call(add["Ada"], n), *steps, ctx.call(add["Bob"], n))
    return [first, *others, *await asyncio.gather(ctx.run(triple, n), ctx.run(double, n), return_exceptions=True)]


@pytest.mark.parametrize("handler", [add["Ada"], looks["Ada"], asks_others, does_all_at_once])
async def test_calls_that_use_state_and_others_stay(make_bench, handler):
    args = () if handler.name == "looks" else (3,)
    told, _ = await both(make_bench, handler, *args)
    assert told["left"] == 0
    assert told["ended"] == 1


@pytest.mark.parametrize("handler", [steps, asks_others, does_all_at_once])
async def test_a_call_is_forgotten_when_it_ends(make_bench, handler):
    """Without Python looking for cycles, which may be a hundred large bodies later."""
    bench = make_bench()
    gc.collect()
    gc.disable()
    try:
        await bench.run(handler, 3)
        assert not [each for each in gc.get_objects() if type(each) is LaneCall]
    finally:
        gc.enable()


# -------------------------------------------------------------------- what leaves


async def says_text() -> int:
    return "seven"  # type: ignore[return-value]


@lane.handler
async def raises(ctx: Context, kind: str) -> object:
    await ctx.run(double, 1)
    RUNS.append(kind)
    match kind:
        case "terminal":
            raise TerminalError("no money", code=402)
        case "error":
            raise ValueError("passing")
        case "wordless":
            raise Wordless
        case "exit":
            sys.exit(3)
        case "cancelled":
            raise asyncio.CancelledError
        case "unserializable":
            return object()
        case "large":
            return "x" * blocks.VALUE_BYTES_MAX
        case "step":
            return await ctx.run(fails, 7)
        case "caught":
            try:
                await ctx.run(fails, 7)
            except TerminalError as error:
                return error.message
        case "unawaited":
            ctx.run(double, 2)
        case "given":
            return ctx.run(double, 2)
        case "condition":
            return 1 if ctx.run(double, 2) else 0
        case "misfit":
            return await ctx.run(double)
        case "mistyped":
            return await ctx.run(says_text)
        case "given call":
            return [ctx.call(greet, "a")]
        case "added call":
            return ctx.call(greet, "a") + "b"  # type: ignore[operator]
        case "context":
            return ctx["a"]  # type: ignore[index]
        case "misspelled":
            return await ctx.slep(1)  # type: ignore[attr-defined]
        case "incomplete":
            return ctx.call()  # type: ignore[call-overload]
        case "member":
            return ctx.run(double, 2).real  # type: ignore[attr-defined]
        case _:
            await ctx.run("not a function")  # type: ignore[call-overload]
    return None


class Wordless(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no words")


RUNS: list[str] = []


@pytest.mark.parametrize(
    ("kind", "runs"),
    [
        *((kind, 1) for kind in ("terminal", "error", "wordless", "unserializable", "large", "nothing")),
        *((kind, 1) for kind in ("given call", "added call", "context", "misspelled", "incomplete")),
        *(
            (kind, 2)
            for kind in (
                "member",
                "exit",
                "cancelled",
                "step",
                "unawaited",
                "given",
                "condition",
                "caught",
                "misfit",
                "mistyped",
            )
        ),
    ],
)
async def test_a_call_that_does_not_go_well_ends_as_an_attempt(make_bench, kind, runs):
    """It does not run again to say how it ended."""
    await make_bench(in_blocks=False).run(raises, kind)
    RUNS.clear()
    told, _ = await both(make_bench, raises, kind)
    assert told["left"] == 1
    assert len(RUNS) - 1 == runs, "one of them is the ordinary attempt's"


@lane.handler
async def asks_asyncio(ctx: Context, what: str) -> object:
    await ctx.run(double, 1)
    return await asking(ctx, what)  # a handler that says "sleep" itself would not begin in a block


async def asking(ctx: Context, what: str) -> object:
    match what:
        case "task":
            task = asyncio.current_task()
            return task is not None and task.get_name()
        case "loop":
            return asyncio.get_running_loop().time() >= 0
        case "turn":
            await asyncio.sleep(0)
        case "timer":
            await asyncio.sleep(1)
        case "timeout":
            async with asyncio.timeout(5):
                return await ctx.run(double, 2)
        case "shield":
            return await asyncio.shield(ctx.run(double, 2))
        case "wait":
            done, _ = await asyncio.wait([ctx.run(double, 2), ctx.run(double, 3)])
            return len(done)
        case "tasks":
            return [await each for each in [asyncio.ensure_future(two(ctx)), asyncio.ensure_future(two(ctx))]]
        case "thread":
            return await asyncio.to_thread(double, 1)
        case "run":
            work = double(1)
            try:
                return asyncio.run(work)
            finally:
                work.close()
        case _:
            await asyncio.Event().wait()
    return what


async def two(ctx: Context) -> int:
    return await ctx.run(double, 1)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    "what", ["task", "loop", "turn", "timer", "timeout", "shield", "wait", "tasks", "thread", "run", "event"]
)
async def test_who_needs_an_event_loop_has_one(make_bench, what):
    await both(make_bench, asks_asyncio, what)


@lane.handler
async def begins_a_task_further_down(ctx: Context) -> int:
    return await begins(gives(two(ctx)))


async def begins(work) -> int:
    return await asyncio.create_task(work)


async def gives(work) -> int:
    return await work


@pytest.mark.filterwarnings("error")
async def test_who_leaves_with_work_that_has_not_begun_hears_no_complaint(make_bench):
    told, _ = await both(make_bench, begins_a_task_further_down)
    assert told["left"] == 1


@lane.handler
async def asks_for_more_further_down(ctx: Context, sleeps: bool) -> int:
    RUNS.append("")
    if sleeps:
        await rests(ctx)
    return len(RUNS)


async def rests(ctx: Context) -> None:
    await ctx.sleep(1)


async def test_a_handler_that_always_leaves_is_not_begun_here_any_more(make_bench):
    bench = make_bench()
    RUNS.clear()
    for _ in range(30):
        await bench.run(asks_for_more_further_down, True)
    assert len(RUNS) < 45


async def test_a_handler_that_left_in_a_burst_comes_back(make_bench):
    bench = make_bench()
    for _ in range(15):
        await bench.run(asks_for_more_further_down, True)
    for _ in range(100):
        await bench.run(asks_for_more_further_down, False)
    assert bench.node.told["left"] < 15 + 40


@lane.handler
async def might_sleep(ctx: Context, sleeps: bool) -> None:
    RUNS.append("")
    if sleeps:
        await ctx.sleep(1)


async def test_a_handler_that_names_a_sleep_comes_into_the_lane_if_it_does_not_sleep(make_bench):
    bench = make_bench()
    RUNS.clear()
    for _ in range(5):
        await bench.run(might_sleep, True)
    assert len(RUNS) == 5, "it is not begun twice"
    for _ in range(95):
        await bench.run(might_sleep, False)
    assert bench.node.told["left"] < 40


async def test_a_handler_that_seldom_leaves_stays(make_bench):
    bench = make_bench()
    for number in range(100):
        await bench.run(asks_for_more_further_down, number % 3 == 0)
    assert bench.node.told["left"] == 34


@lane.handler
async def uses_generators(ctx: Context, n: int) -> list[int]:
    async def numbers():
        try:
            for each in range(n):
                yield await ctx.run(double, each)
        finally:
            VARIABLE.set("closed")

    found = [each async for each in numbers()]
    async for each in numbers():
        found.append(each)
        break
    return found


async def test_asynchronous_generators_work(make_bench):
    told, call = await both(make_bench, uses_generators, 3)
    assert call.output == b"[0,2,4,0]"
    assert told["left"] == 0


@lane.handler
async def keeps_variables(ctx: Context, name: str) -> list[str]:
    seen = [VARIABLE.get()]
    VARIABLE.set(name)
    seen.append(await ctx.run(sees_variable))
    seen.append(VARIABLE.get())
    return seen


async def test_each_call_has_its_own_context_variables(make_bench):
    bench = make_bench()
    calls = [bench.begin(keeps_variables, name) for name in ("Ada", "Bob")]
    await bench.settle(*calls)
    assert [call.output for call in calls] == [b'["none","Ada","Ada"]', b'["none","Bob","Bob"]']
    assert bench.node.told["left"] == 0


@lane.handler
async def uses_its_context_elsewhere(ctx: Context, where: str) -> object:
    if where == "step":
        return await ctx.run(lambda: ctx.run(double, 1))
    if where == "step's id":
        return await ctx.run(lambda: ctx.id)
    problems: list[BaseException] = []

    def work() -> None:
        try:
            ctx.run(double, 1)
        except Exception as error:  # noqa: BLE001 - it is looked at
            problems.append(error)

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    return type(problems[0]).__name__


@pytest.mark.parametrize("where", ["step", "step's id", "thread"])
async def test_a_context_is_for_its_handler_only(make_bench, where):
    await both(make_bench, uses_its_context_elsewhere, where)


# -------------------------------------------------------------------- log records


@lane.handler
async def talks(ctx: Context, leaves: bool) -> str:
    logging.getLogger("talks").warning("begins")
    ctx.log.warning("goes on")
    try:
        await ctx.run(logs)
        ctx.log.warning("has a result")
        if leaves:
            await waits(1)
        logging.getLogger("talks").warning("ends")
    finally:
        ctx.log.warning("unwinds")
    return "said"


async def logs() -> None:
    logging.getLogger("talks").warning("steps")


@pytest.mark.parametrize("leaves", [False, True])
async def test_everything_is_logged_once(make_bench, leaves, caplog):
    """By each of two log handlers, of which one has no filter of ours."""
    caplog.handler.addFilter(own := InvocationFilter())
    try:
        told, call = await both(make_bench, talks, leaves)
    finally:
        caplog.handler.removeFilter(own)
    said = [(record.getMessage(), record.invocation_id != "", record.trace_id) for record in caplog.records]
    words = ["begins", "goes on", "steps", "has a result", "ends", "unwinds"]
    assert said == [(word, True, TRACE) for word in words] * 2
    assert [text for _, _, text in call.logged] == words, "the node keeps it too"
    assert told["left"] == leaves, "to log is no reason to leave"


# -------------------------------------------------------------------- steps that take their time


class Slow:
    """A step that waits until it may go on."""

    def __init__(self) -> None:
        self.runs = 0
        self.ended: list[str] = []
        self.may_end = asyncio.Event()

    async def work(self) -> str:
        self.runs += 1
        try:
            await self.may_end.wait()
        except asyncio.CancelledError:
            self.ended.append("cancelled")
            raise
        self.ended.append("well")
        return "slow"


@lane.handler
async def takes_its_time(ctx: Context) -> list[object]:
    return [await ctx.run(double, 1), await ctx.step(type=str, name="slow")(SLOW[-1].work), await ctx.run(double, 2)]


SLOW: list[Slow] = []


@pytest.fixture
async def slow():
    SLOW.append(Slow())
    return SLOW[-1]


async def test_a_step_that_waits_goes_on_when_its_call_leaves(make_bench, slow):
    bench = make_bench()
    call = bench.begin(takes_its_time)
    await bench.settle()
    assert slow.runs == 1
    assert not bench.app.streams
    bench.node.want(call.stream.id)
    await bench.settle()
    assert len(bench.app.streams) == 1
    slow.may_end.set()
    await bench.settle(call)
    assert call.output == b'[2,"slow",4]'
    assert slow.runs == 1


@lane.handler
async def works_in_a_thread(ctx: Context) -> str:
    return await ctx.run(works_until_told)


MAY_END = threading.Event()


def works_until_told() -> str:
    """As long computations do that can be stopped."""
    while not MAY_END.is_set():
        if step_cancelled():
            return "given up"
    return "done"


async def test_a_step_in_a_thread_is_not_taken_for_cancelled_when_its_call_leaves(make_bench, monkeypatch):
    """Between the lane and the attempt nobody awaits it, and what it gave up would be recorded as its result."""
    MAY_END.clear()
    bench = make_bench()
    begins: list[object] = []
    advance = AttemptStream.advance
    monkeypatch.setattr(AttemptStream, "advance", lambda stream: begins.append(stream))  # the attempt takes its time
    call = bench.begin(works_in_a_thread)
    await bench.settle()
    bench.node.want(call.stream.id)
    await bench.settle()
    await asyncio.sleep(0.05)
    monkeypatch.setattr(AttemptStream, "advance", advance)
    advance(begins[0])
    MAY_END.set()
    await bench.settle(call)
    assert call.output == b'"done"'


async def test_a_step_that_was_taken_over_is_cancelled_with_its_attempt(make_bench, slow):
    bench = make_bench()
    call = bench.begin(takes_its_time)
    await bench.settle()
    call.stream.reset(409, "killed")
    await bench.settle()
    assert slow.ended == ["cancelled"]
    assert not bench.app.streams
    assert bench.app.calls == 0


async def test_a_call_that_is_cancelled_while_a_step_runs_hears_of_it(make_bench, slow):
    bench = make_bench()
    call = bench.begin(takes_its_time)
    await bench.settle()
    call.cancel()
    await bench.settle(call)
    assert call.output == (409, "cancelled")
    await bench.settle()
    assert slow.ended == ["cancelled"]


async def test_a_call_that_leaves_while_a_result_is_being_recorded_gets_it(make_bench):
    bench = make_bench()
    call = bench.begin(takes_two_steps, answers=False)
    await bench.settle()
    assert len(call.proposed) == 1
    bench.node.want(call.stream.id)
    await bench.settle()
    call.answers = True
    call.answer()
    await bench.settle(call)
    assert call.output == b"[1,2]"
    assert len(TICKS) == 2


async def test_nobody_sees_what_a_step_gave_before_it_is_recorded(make_bench):
    """A handler may pay with a key that a step has drawn: after a crash it has to be the same one."""
    PAID.clear()
    bench = make_bench()
    for _ in range(3):
        await bench.run(pays_with_a_drawn_key)
    assert len(PAID) == 3
    call = bench.begin(pays_with_a_drawn_key, answers=False)
    await bench.settle()
    assert len(call.proposed) == 1
    assert len(PAID) == 3
    call.answer()
    await bench.settle(call)
    assert len(PAID) == 4


@lane.handler
async def pays_with_a_drawn_key(ctx: Context) -> None:
    PAID.append(await ctx.run(ticks))


PAID: list[int] = []
TICKS: list[int] = []


async def ticks() -> int:
    TICKS.append(len(TICKS) + 1)
    return len(TICKS)


@lane.handler
async def takes_two_steps(ctx: Context) -> list[int]:
    return [await ctx.run(ticks), await ctx.run(ticks)]


# -------------------------------------------------------------------- many at a time


class Node:
    """Sends whole blocks, and writes down what is said of them."""

    def __init__(self, bench: Bench) -> None:
        self.app = bench.app
        self.session = NodeSession(Limits(), "node")
        self.session.take_blocks(self)
        self.results: list[blocks.Results] = []
        self.exchange()

    def received(self, code: int, body: bytes) -> None:
        assert code == M.BLOCK_RESULTS
        self.results.append(blocks.decode_results(body))

    def lost(self) -> None: ...

    def exchange(self) -> None:
        while (to_app := self.session.take()) is not None:
            self.app.receive(to_app)
        while (to_node := self.app.take()) is not None:
            self.session.receive(to_node)

    def start(self, name: str, *inputs: bytes) -> int:
        first = self.session.reserve(len(inputs))
        head = blocks.Head(1, "lane", name, b"")
        ids = b"".join(number.to_bytes(24, "big") for number in range(first, first + len(inputs)))
        start = blocks.Start(first, 0, 0, (head,), [1] * len(inputs), ids, list(inputs))
        self.say(M.BLOCK_START, start)
        return first

    def say(self, code: M, message: blocks.Message) -> None:
        self.session.put(0, blocks.encode(code, message))
        self.exchange()

    async def until(self, is_true) -> None:
        async with asyncio.timeout(10):
            while not is_true():
                self.exchange()
                await asyncio.sleep(0)

    @property
    def ended(self) -> dict[int, bytes]:
        """Values by stream."""
        return {
            results.first + place: value
            for results in self.results
            for place, value in zip(results.ended, results.values, strict=True)
        }


@lane.handler
async def waits_if_asked(ctx: Context, waits: bool) -> bool:
    if waits:
        await ctx.step(type=str)(SLOW[-1].work)
    return waits


async def test_quick_calls_do_not_wait_for_slow_ones(make_bench, slow):
    node = Node(make_bench())
    node.start("waits_if_asked", b"false", b"true", b"false")
    await node.until(lambda: len(node.ended) == 2)
    assert not slow.ended
    slow.may_end.set()
    await node.until(lambda: any(results.stepped == [1] for results in node.results))
    node.say(M.BLOCK_GO_ON, blocks.Places(1, [1]))
    await node.until(lambda: len(node.ended) == 3)
    assert node.ended == {1: b"false", 2: b"true", 3: b"false"}


@lane.handler
async def computes(ctx: Context, milliseconds: int) -> int:
    until = time.perf_counter() + milliseconds / 1000
    while time.perf_counter() < until:
        pass
    return milliseconds


async def test_a_long_block_lets_others_have_their_turn(make_bench):
    node = Node(make_bench())
    first = node.start("computes", *[b"1"] * 50)
    turns = []
    while len(node.ended) < 50:
        turns.append(len(node.ended))
        await asyncio.sleep(0)
        node.exchange()
    assert len(set(turns)) >= 10, "each turn of the event loop some have ended, and the node knows"
    assert list(node.ended) == list(range(first, first + 50))


async def test_results_of_quick_calls_are_told_together_but_not_much_later(make_bench, monkeypatch):
    """Each look at this clock takes 0.1 ms, and there is one for each call."""
    monkeypatch.setattr("holdfast._handler.lane.monotonic", itertools.count(1, 0.0001).__next__)
    node = Node(make_bench())
    node.start("greet", *[b'"Ada"'] * 400)
    assert not node.results, "the event loop has its turn after a moment"
    await node.until(lambda: len(node.ended) == 400)
    assert all(80 <= len(results.ended) <= 130 for results in node.results[:-1])
    assert len(node.results) > 1


async def test_a_quick_call_does_not_wait_for_all_that_compute(make_bench):
    node = Node(make_bench())
    node.start("computes", *[b"3"] * 50)
    quick = node.start("greet", b'"Ada"')
    await node.until(lambda: quick in node.ended)
    assert len(node.ended) <= 5


async def test_an_app_that_is_to_end_lets_steps_end_and_begins_nothing(make_bench, slow):
    bench = make_bench()
    call = bench.begin(takes_its_time)
    await bench.settle()
    bench.app.drain()
    late = bench.begin(greet, "Ada")
    await bench.settle(late)
    assert late.last[0] == M.RESET
    assert bench.app.calls == 1
    slow.may_end.set()
    await bench.settle(call)
    assert slow.ended == ["well"]
    assert bench.app.calls == 0


async def test_what_runs_ends_with_its_session(make_bench, slow):
    bench = make_bench()
    bench.begin(takes_its_time)
    bench.begin(takes_two_steps, answers=False)
    await bench.settle()
    assert bench.app.calls == 2
    bench.app.close()
    await bench.settle()
    assert slow.ended == ["cancelled"]
    assert bench.app.calls == 0


@lane.handler
def plain(ctx: Context) -> str:
    return "plain"


async def test_what_can_not_run_here_is_an_attempt_from_the_beginning(make_bench):
    told, call = await both(make_bench, plain)
    assert call.output == b'"plain"'
    assert (told["ended"], told["left"]) == (1, 0), "in its block"


@pytest.mark.parametrize(
    "frame",
    [
        encode_frame(M.BLOCK_START, b"garbage"),
        blocks.encode(M.BLOCK_START, blocks.Start(7, 0, 0, (), [], b"", [])),
        blocks.encode(M.BLOCK_START, blocks.Start(7, 0, 0, (), [1], bytes(24), [b""])),
        blocks.encode(M.BLOCK_START, blocks.Start(1, 0, 0, (), [1], bytes(24), [b""])),
        blocks.encode(M.BLOCK_RESULTS, blocks.Results(1)),
    ],
)
async def test_a_node_that_talks_nonsense_is_told(make_bench, frame):
    node = Node(make_bench())
    node.session.put(0, frame)
    with pytest.raises(SessionViolation, match="garbage on stream 0"):
        node.exchange()


async def test_nobody_minds_words_about_calls_that_have_gone(make_bench):
    node = Node(make_bench())
    node.start("greet", b'"Ada"')
    node.say(M.BLOCK_GO_ON, blocks.Places(1, [0, 5]))
    node.say(M.BLOCK_LEAVE, blocks.Places(1, [0, 5]))
    await node.until(lambda: node.ended)
    assert node.ended == {1: b'"Hello Ada"'}
    assert node.app.calls == 0


# -------------------------------------------------------------------- drawn handlers


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + DRAWN))
async def test_a_drawn_handler_does_the_same_in_the_lane(make_bench, seed):
    """The same commands with the same places in the code, and the same result; also when the node wants it as a stream
    at any time. HOLDFAST_SEED=123 draws that one first."""
    dice = Random(seed)
    kinds = [*USUAL * 3, *OPERATIONS]
    program = [[dice.choice(kinds), dice.randrange(20)] for _ in range(dice.randrange(1, 9))]
    state = {b"0": b"7", b"1": b"8"}
    handler = dice.choice(DOES)
    streams = make_bench(drawn, drawn_state, in_blocks=False)
    await streams.settle(ordinary := streams.begin(handler, program, state=state))
    bench = make_bench(drawn, drawn_state)
    for _ in range(dice.randrange(3)):  # what is learned from these need not hold for the next one
        await bench.settle(bench.begin(handler, program[: dice.randrange(1, len(program) + 1)], state=state))
    bench.calls = 0
    call = bench.begin(handler, program, state=state)
    if dice.random() < 0.5:
        for _ in range(dice.randrange(20)):
            bench.exchange()
            await asyncio.sleep(dice.choice((0, 0, 0, 0.002)))
        if bench.node.has(call.stream.id):
            bench.node.want(call.stream.id)
    await bench.settle(call)
    assert call.output == ordinary.output
    assert [(code, command.SerializeToString()) for code, command in timeless(call)] == [
        (code, command.SerializeToString()) for code, command in timeless(ordinary)
    ]
    assert call.logged == ordinary.logged, "each line once"
