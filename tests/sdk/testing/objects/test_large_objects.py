"""A call of a large object is sent what it reads, and behaves as if it had all of the state."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import asynccontextmanager
from random import Random

import pytest

from holdfast import (
    Cancelled,
    ObjectContext,
    RetryableError,
    SharedContext,
    VirtualObject,
    Workflow,
    WorkflowContext,
    emit,
)
from holdfast._handler.attempt.state_fetching import StateFetcher
from holdfast.testing import Engine
from holdfast_partition_processor.invoker.attempt import state_selection
from holdfast_partition_processor.invoker.attempt.attempt import Attempt
from holdfast_partition_processor.invoker.attempt.frame_reader import FrameReader
from holdfast_partition_processor.invoker.attempt.options import InvokerOptions
from holdfast_partition_processor.invoker.attempt.state_selection import Selection, StateSelector
from holdfast_partition_processor.invoker.hand_backs import HandBacks
from holdfast_partition_processor.leader.leadership import LeaderHost
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.journal.framing import MessageType as M
from tests.sdk.testing.scrambled_codec import Scrambled
from tests.waiting import until

COUNT = 600
store = VirtualObject("store")
account = Workflow("account")
counts = Counter[str]()
gates: dict[str, asyncio.Event] = {}


def name(number: int) -> str:
    return f"v{number:05d}"


@store.handler
async def fill(ctx: ObjectContext, count: int, size: int = 1) -> None:
    for number in range(count):
        ctx.set(name(number), "1" * size)


@store.handler
async def reserve(ctx: ObjectContext, reservation: str) -> int:
    counts["bodies"] += 1
    copies = await ctx.get("copies", int, 1_000) - 1
    ctx.set("copies", copies)
    ctx.set(reservation, True)
    return copies


@store.handler
async def total(ctx: ObjectContext, how: str, count: int = COUNT) -> int:
    names = [name(number) for number in range(count)] if how == "known" else await ctx.keys()
    if how == "gathered":
        return sum(map(len, await asyncio.gather(*(ctx.get(each, str) for each in names))))
    return sum([len(await ctx.get(each, str)) for each in (reversed(names) if how == "reversed" else names)])


@store.handler
def total_in_thread(ctx: ObjectContext) -> int:
    return sum(len(ctx.get(each, str).result()) for each in ctx.keys().result())


@store.handler
async def perform(ctx: ObjectContext, operations: list[tuple[str, str]]) -> list[object]:
    seen: list[object] = []
    for verb, which in operations:
        if verb == "get":
            seen.append(await ctx.get(which, str))
        elif verb == "keys":
            seen.append(len(await ctx.keys()))
        elif verb == "set":
            ctx.set(which, "2")
        elif verb == "step":
            await ctx.run(nothing)
        else:
            ctx.clear(which or None)
    return seen


@store.handler
async def move(ctx: ObjectContext, source: str, target: str) -> None:
    value = await ctx.get(source, str, "")
    ctx.clear(source)
    ctx.set(target, await ctx.get(target, str, "") + value)


@store.shared
async def audit(ctx: SharedContext, names: list[str]) -> int:
    return sum([len(await ctx.get(each, str, "")) for each in names or await ctx.keys()])


@store.handler
async def count_in_tasks(ctx: ObjectContext, counter: str, after_step: bool) -> int:
    async def add(number: int) -> None:
        if after_step:
            await ctx.run(nothing if number < 4 else linger)
        ctx.set(counter, await ctx.get(counter, int, 0) + 1)

    await asyncio.gather(*map(add, range(5)))
    return await ctx.get(counter, int)


@store.handler
async def expire(ctx: ObjectContext) -> None:
    ctx.set(name(49), "brief", ttl=2)


@store.handler
async def read_after_wait(ctx: ObjectContext, reads_all: bool) -> list[str | None]:
    for each in await ctx.keys() if reads_all else ():
        await ctx.get(each, str)
    before = await ctx.get(name(49), str)
    await ctx.signal("go", bool)
    return [before, await ctx.get(name(49), str)]


@store.handler
async def pay(ctx: ObjectContext, payee: str) -> str:
    try:
        await ctx.signal("go", bool)
    except Cancelled:
        return "cancelled"
    ctx.set(payee, await ctx.get(payee, int, 0) + 1)
    return "paid"


@store.shared
async def audit_slowly(ctx: SharedContext, between: str) -> int:
    first = await ctx.get(name(0), str, "")
    if between == "item":
        await ctx.emit(first)
    await (ctx.run(pass_gate) if between == "step" else ctx.signal("go", bool))
    return len(first + await ctx.get(name(1), str, ""))


@store.handler
async def move_beside(ctx: ObjectContext, work: str) -> None:
    step = ctx.run(pass_gate if work != "item" else nothing)
    if work == "item":
        await step
        await ctx.emit("moving")
    elif work == "call":
        await ctx.call(audit["other"], [])
    else:
        await ctx.run(nothing)
    ctx.clear(name(0))
    ctx.set(name(1), await ctx.get(name(1), str) + "1")
    counts["moved"] += 1
    gates["open"].set()
    await step


@store.handler
def tell_start(ctx: ObjectContext) -> str:
    counts["bodies"] += 1
    start = str(counts["bodies"])  # It differs between starts like ctx.now(), which stands still in an engine.
    ctx.emit(start)
    ctx.get(name(0), str).result()
    return start


@store.handler
async def read_after_stream(ctx: ObjectContext) -> str:
    await ctx.run(say_hello)
    return await ctx.get(name(7), str)


@store.handler
async def refund(ctx: ObjectContext) -> str | None:
    try:
        await asyncio.shield(ctx.run(pass_gate))
    except Cancelled:
        await ctx.emit("refunding")
        return await ctx.get(name(0), str)


@store.handler
async def fail_once(ctx: ObjectContext) -> None:
    counts["bodies"] += 1
    if counts["bodies"] == 1:
        raise RetryableError("down")
    await ctx.get(name(0), str)


@account.main
async def open_account(ctx: WorkflowContext, is_filled: bool = False) -> int:
    if not is_filled:
        for number in range(300):
            ctx.set(name(number), 1)
        await ctx.checkpoint(is_filled=True)
    which = name(int(ctx.key))
    updates = ctx.handle_updates(None, timeout="1h")
    await ctx.signal("go", bool)
    ctx.set(which, await ctx.get(which, int) + 10)
    await updates
    return await ctx.get(which, int)


@account.update
def correct(ctx: WorkflowContext, variables: None) -> None:
    ctx.set(name(int(ctx.key)), 100)


async def pass_gate() -> None:
    counts["gated"] += 1
    gates["reached"].set()
    await gates["open"].wait()


async def say_hello() -> None:
    counts["steps"] += 1
    await emit("hello")


async def nothing() -> None:
    counts["steps"] += 1


async def linger() -> None:
    for _ in range(50):
        await asyncio.sleep(0)


@pytest.fixture(autouse=True)
def _count(monkeypatch):
    """Count the values and bytes that the node reads for attempts, and the lazy reads that it stores."""
    gates.update(reached=asyncio.Event(), open=asyncio.Event())
    read_state, read_frames = LeaderHost.read_state, FrameReader.read

    def counted_state(*args):
        for each, row in read_state(*args):
            counts.update(values=1, bytes=len(getattr(row, "value", row)))
            yield each, row

    def counted_frames(reader, data):
        received = read_frames(reader, data)
        counts["lazy"] += sum(frame.type == M.GET_LAZY_STATE for frame in received.stored)
        return received

    monkeypatch.setattr(LeaderHost, "read_state", counted_state)
    monkeypatch.setattr(FrameReader, "read", counted_frames)


def counted(what, function):
    def call(*args):
        counts[what] += 1
        return function(*args)

    return call


@asynccontextmanager
async def filled(count=COUNT, size=1, replay="never", **options):
    async with Engine([store], replay=replay, **options) as engine:
        await engine.call(fill["k"], count=count, size=size)
        counts.clear()
        yield engine


@pytest.mark.parametrize("replay", ["never", "always"])
@pytest.mark.parametrize(("count", "size"), [(COUNT, 1), (8, 100_000)])
async def test_a_call_is_sent_the_value_that_its_handler_reads(count, size, replay):
    async with filled(count, size, replay) as engine:
        assert [await engine.call(reserve["k"], f"r{number}") for number in range(2)] == [999, 998]
        counts.clear()
        assert await engine.call(reserve["k"], "r") == 997
        assert (counts["values"], counts["bytes"], counts["lazy"], counts["bodies"]) == (1, 3, 0, 1)


async def test_a_few_changing_names_cost_no_more_than_their_values():
    async with filled(1_500) as engine:
        await engine.call(audit["k"], ["some", "others"])  # The node learns that the object is large.
        counts.clear()
        for number in range(10):
            assert await engine.call(perform["k"], [("get", name(number)), ("get", "none")]) == ["1", None]
            assert await engine.call(audit["k"], [name(number), name(number + 100)]) == 2
        assert counts["values"] <= 50


@pytest.mark.parametrize(("count", "size", "reads"), [(300, 1, 20), (COUNT, 1, 20), (8, 100_000, 7)])
async def test_many_changing_names_cost_about_as_much_as_the_whole_object(monkeypatch, count, size, reads):
    monkeypatch.setattr(HandBacks, "restart_with_state", counted("restarts", HandBacks.restart_with_state))
    random = Random(0)
    async with filled(count, size) as engine:
        for call in range(15):
            if call == 5:
                counts.clear()
            await engine.call(perform["k"], [("get", name(each)) for each in random.sample(range(count), reads)])
        assert counts["restarts"] <= 3
        assert counts["values"] <= 1.2 * 10 * count


async def test_a_handler_that_gets_a_medium_object_whole_does_not_get_a_larger_one_whole():
    async with filled(300) as engine:
        await engine.call(fill["larger"], count=1_000)
        await engine.call(perform["larger"], [("get", "first")])
        for number in range(3):
            await engine.call(perform["k"], [("get", name(number))])
        counts.clear()
        assert await engine.call(perform["larger"], [("get", name(7))]) == ["1"]
        assert counts["values"] == 1


async def test_a_handler_that_reads_on_both_sides_of_a_step_is_sent_both_values(monkeypatch):
    monkeypatch.setattr(HandBacks, "restart_with_state", counted("restarts", HandBacks.restart_with_state))
    async with filled(1_500) as engine:
        for _ in range(3):
            counts.clear()
            await engine.call(perform["k"], [("get", name(1)), ("step", ""), ("get", name(2))])
        assert (counts["restarts"], counts["values"]) == (0, 2)


@pytest.mark.parametrize("how", ["listed", "reversed", "known", "thread"])
async def test_reading_everything_takes_few_round_trips(how):
    async with filled(codec=Scrambled()) as engine:
        call = engine.call(total_in_thread["k"]) if how == "thread" else engine.call(total["k"], how=how)
        assert await call == COUNT
        assert counts["lazy"] < 12


async def test_a_handler_that_always_reads_everything_is_sent_everything():
    async with filled() as engine:
        for _ in range(3):
            counts.clear()
            assert await engine.call(total["k"], how="gathered") == COUNT
        assert counts["lazy"] == 0


@pytest.mark.parametrize(("how", "replay"), [("listed", "never"), ("known", "never"), ("listed", "always")])
async def test_reading_more_than_fits_into_the_start_takes_few_round_trips(how, replay):
    count, size = 60, InvokerOptions().eager_state_bytes_max // 20
    async with filled(count, size, replay) as engine:
        assert await engine.call(total["k"], how=how, count=count) == count * size
        assert counts["lazy"] < count / 3


async def test_a_value_that_is_too_large_for_a_page_is_not_taken_for_absent():
    size = InvokerOptions().eager_state_bytes_max + 1
    async with filled() as engine:
        await engine.call(fill["k"], count=1, size=size)
        reads = [("get", name(number)) for number in (*range(COUNT, COUNT + 12), 0)]
        assert len((await engine.call(perform["k"], reads))[-1]) == size


@pytest.mark.parametrize("seed", range(6))
async def test_queued_calls_see_what_a_dictionary_would(seed):
    random, model, expected, calls = Random(seed), {name(number): "1" for number in range(300)}, [], []
    async with filled(300, replay="always" if seed == 5 else "never") as engine:
        for _ in range(12):
            verbs = random.choices(["get", "set", "clear", "keys", "step"], [12, seed, seed, seed % 2, 1], k=8)
            operations = [(verb, name(random.randrange(0, 330, 15))) for verb in verbs]
            if seed == 4 and len(calls) == 6:
                operations[4] = "clear", ""
            expected.append([])
            for verb, which in operations:
                if verb in ("get", "keys"):
                    expected[-1].append(model.get(which) if verb == "get" else len(model))
                elif verb == "set":
                    model[which] = "2"
                elif verb == "clear":
                    model = {key: value for key, value in model.items() if which and key != which}
                else:
                    counts["steps"] -= 1
            calls.append(asyncio.ensure_future(engine.call(perform["k"], operations)))
        assert await asyncio.gather(*calls) == expected
        assert counts["steps"] == 0, "each step has run once"


@pytest.mark.parametrize("clear", [name(1), ""])
async def test_a_page_does_not_undo_the_writes_that_follow_its_request(clear):
    async with filled() as engine:
        misses = [("get", name(number)) for number in (500, 501, 502)]
        writes = [("clear", clear), ("set", name(2)), ("get", name(3)), ("get", name(1)), ("get", name(2))]
        assert (await engine.call(perform["k"], [*misses, *writes]))[4:] == [None, "2"]


@pytest.mark.parametrize("has_pages", [False, True], ids=["from a selection", "from a page"])
async def test_a_value_expires_while_its_handler_waits(monkeypatch, has_pages):
    paged, receive = [], StateFetcher.receive

    def note_names(fetcher, body):
        paged.extend(ep.StatePage.FromString(body).names)
        receive(fetcher, body)

    monkeypatch.setattr(StateFetcher, "receive", note_names)
    count, size = (50, InvokerOptions().eager_state_bytes_max // 20) if has_pages else (COUNT, 1)
    async with filled(count, size) as engine:
        await engine.call(expire["k"])
        call = await engine.send(read_after_wait["k"], has_pages)
        await engine.settle()
        await engine.advance(3)  # A longer wait would suspend the attempt, which forgets its values.
        await engine.signal(call.id, "go", True)
        assert await call.result() == ["brief", None]
        assert (name(49).encode() in paged) is has_pages


@pytest.mark.parametrize("is_listed", [False, True])
async def test_a_shared_handler_sees_one_version_in_which_no_transfer_is_half_done(is_listed):
    async with filled(300) as engine:
        for turns in range(8):  # The audit meets the transfer at each of its stages.
            names = [name(2 * turns), name(2 * turns + 1)]
            calls = [
                engine.call(audit["k"], [] if is_listed else names),
                engine.call(move["k"], source=names[1], target=names[0]),
            ]
            first = asyncio.ensure_future(calls[turns % 2])
            for _ in range(turns // 2):
                await asyncio.sleep(0)
            results = await asyncio.gather(first, calls[1 - turns % 2])
            assert results[turns % 2] == (300 if is_listed else 2)


async def test_neither_a_shared_handler_nor_one_with_an_unsent_write_reads_lazily():
    async with filled(300) as engine:
        assert await engine.call(audit["k"], [name(number) for number in range(8)]) == 8
        assert await engine.call(perform["k"], [("set", "a"), ("get", name(1))]) == ["1"]
        assert counts["lazy"] == 0


@pytest.mark.parametrize("after_step", [False, True])
async def test_no_other_task_runs_between_a_read_and_a_write(after_step):
    async with filled() as engine:
        assert await engine.call(count_in_tasks["k"], counter="n", after_step=after_step) == 5
        assert counts["steps"] == (4 if after_step else 0)


async def test_a_cancellation_is_not_raised_at_a_read():
    async with filled() as engine:
        call = await engine.send(pay["k"], "ada")
        await engine.settle()
        await asyncio.gather(engine.signal(call.id, "go", True), call.cancel())
        assert await call.result() == "paid"


async def test_no_update_runs_between_a_read_and_a_write():
    counts.clear()
    async with Engine([account], replay="never") as engine:
        for turns in range(3):
            run = await engine.send(open_account[str(turns)])
            await engine.settle()
            signal = asyncio.ensure_future(engine.signal(run.id, "go", True))
            for _ in range(turns):
                await asyncio.sleep(0)
            await asyncio.gather(engine.call(correct[str(turns)]), signal)
            assert await run.result() in (100, 110)
        assert counts["lazy"] == 0


@pytest.mark.parametrize("between", ["step", "signal", "item"])
async def test_a_shared_handler_sees_the_same_version_after_a_wait(between):
    async with filled() as engine:
        call = await engine.send(audit_slowly["k"], between)
        await (gates["reached"].wait() if between == "step" else engine.settle())
        await engine.call(move["k"], source=name(0), target=name(1))
        gates["open"].set()
        if between != "step":
            await engine.signal(call.id, "go", True)
        assert await call.result() == 2


@pytest.mark.parametrize("work", ["step", "call", "item"])
async def test_writes_are_not_split_beside_a_step_or_after_an_item(work):
    async with filled() as engine:
        await engine.call(move_beside["k"], work)
        assert (counts["lazy"], counts["moved"], counts["gated"] + counts["steps"]) == (
            0,
            1,
            2 if work == "step" else 1,
        )


async def test_an_item_is_emitted_by_the_start_whose_commands_are_kept():
    async with filled() as engine:
        call = await engine.send(tell_start["k"])
        assert [item async for item in call.stream(str)] == [await call.result()]
        assert counts["lazy"] == 0


async def test_the_items_of_a_step_do_not_cost_all_state():
    async with filled() as engine:
        await engine.call(reserve["k"], "r")
        counts.clear()
        call = await engine.send(read_after_stream["k"])
        assert [item async for item in call.stream(str)] == ["hello"]
        assert (await call.result(), counts["steps"], counts["values"], counts["lazy"]) == ("1", 1, 1, 0)


async def test_a_cancelled_handler_does_not_start_again_while_its_step_runs():
    async with filled() as engine:
        call = await engine.send(refund["k"])
        await gates["reached"].wait()
        await call.cancel()
        await until(lambda: counts["lazy"])
        gates["open"].set()
        assert (await call.result(), counts["gated"], counts["lazy"]) == ("1", 1, 1)


async def test_a_handler_that_keeps_needing_all_state_rarely_starts_twice(monkeypatch):
    monkeypatch.setattr(HandBacks, "restart_with_state", counted("restarts", HandBacks.restart_with_state))
    async with filled(300) as engine:
        for _ in range(20):
            await engine.call(count_in_tasks["k"], counter="n", after_step=True)
        assert counts["restarts"] <= 5


async def test_a_retry_does_not_start_again_because_it_may_have_steps_to_adopt():
    async with filled() as engine:
        await engine.call(fail_once["k"])
        assert (counts["bodies"], counts["lazy"]) == (2, 0)


async def test_a_long_queue_of_calls_shares_all_state_and_stays_pipelined(monkeypatch):
    monkeypatch.setattr(HandBacks, "restart_with_state", counted("restarts", HandBacks.restart_with_state))
    async with filled() as engine:
        calls = [engine.call(perform["k"], [("get", name(number))]) for number in range(40)]
        assert await asyncio.gather(*calls) == [["1"]] * 40
        assert counts["restarts"] + counts["lazy"] <= 3
        assert counts["values"] < 3 * COUNT


async def test_an_attempt_is_sent_no_more_pages_than_a_journal_may_hold(monkeypatch):
    monkeypatch.setattr(Attempt, "count_page", lambda attempt, size: setattr(attempt, "page_bytes", 2**33))
    monkeypatch.setattr(StateSelector, "page", counted("pages", StateSelector.page))
    count, size = 30, InvokerOptions().eager_state_bytes_max // 20
    async with filled(count, size) as engine:
        assert await engine.call(total["k"], how="listed") == count * size
        assert counts["pages"] == 1


async def test_an_object_that_has_shrunk_is_sent_whole_again(monkeypatch):
    monkeypatch.setattr(state_selection, "RECHECK_ATTEMPTS", 2)
    async with filled() as engine:
        await engine.call(perform["k"], [("clear", "")])
        for number in range(3):
            counts.clear()
            await engine.call(perform["k"], [("get", name(number))])
        assert counts["lazy"] == 0


def test_an_app_that_asks_for_the_same_value_again_is_not_restarted_for_ever():
    selection = Selection()
    selection.widen(ep.HandBack(state_names=[b"a"]))
    assert selection.names == {b"a"}
    selection.widen(ep.HandBack(state_names=[b"a"]))
    assert selection.names is None, "after all state, another hand-back fails the attempt"
