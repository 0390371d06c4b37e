"""``ctx.hold``: permits that last across suspensions, and pass on however their holders end."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from typing import Any

import pytest
from msgspec.structs import replace

from holdfast import Cancelled, Context, Limit, PermitTimeout, RetryPolicy, Service, TerminalError, saga
from holdfast._handler.features.holds import HOLD_BLOCKS, HoldBlock
from holdfast.replaying import replay
from holdfast.testing import Engine, HandlerFailed
from holdfast_partition_processor.catalog.limit_owners import TOKEN_METADATA, check_step
from holdfast_partition_processor.invoker.attempt import frame_reader
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.machine.limits import holders, holds
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import FRAME_FORMATS
from holdfast_partition_processor.model.limits.flow import Limit as Numbers
from holdfast_partition_processor.model.limits.flow import LimitRule
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.names.identifiers import decode_invocation_id, encode_invocation_id
from tests.cluster.explaining import explain_in
from tests.sdk.testing.scrambled_codec import Scrambled
from tests.sdk.testing.step_tools import detail_of, row_of
from tests.waiting import until

pool = Service("pool")
LOCK, TWO = Limit(1, "lock"), Limit(2, "two")
entered: list[str] = []


class Gate:
    """A step's thread that runs until the test lets it end."""

    def __init__(self) -> None:
        self.began, self.may_end = threading.Event(), threading.Event()

    def work(self) -> None:
        self.began.set()
        assert self.may_end.wait(60)


gate = Gate()


@pytest.fixture(autouse=True)
def fresh() -> Iterator[None]:
    entered.clear()
    gate.began.clear()
    gate.may_end.clear()
    yield
    gate.may_end.set()


@pytest.fixture(params=["always", "never"])
async def engine(request: pytest.FixtureRequest) -> AsyncIterator[Engine]:
    async with Engine([pool], replay=request.param) as running:
        yield running


SUSPENDED_ONLY = pytest.mark.parametrize("engine", ["always"], indirect=True)
"""For tests that call `why`, which does not know the attempts."""


def submit(engine: Engine, command: c.Command) -> None:
    engine._driver.node._processor.submit(command)
    engine._driver.wake()


def why(engine: Engine, invocation_id: str) -> Any:
    return explain_in(engine, invocation_id)


def rows(engine: Engine, table: t.Table[Any]) -> list[Any]:
    storage = engine._driver.node.storage
    return [row for group in storage.scan_groups(table, b"") for _, row in storage.scan(table, group)]


async def assert_all_free(engine: Engine) -> None:
    await engine.settle()
    tables = (t.LIMITS, t.LIMIT_QUEUE, t.LIMIT_HOLDERS, t.LEFT_HOLDS, t.RETAINED_PERMITS)
    assert [row for table in tables for row in rows(engine, table)] == []
    assert not [row for row in rows(engine, t.INVOCATIONS) if row.holds]


async def start(engine: Engine, handler: Any, *args: Any, **options: Any) -> Any:
    handle = await engine.send(handler, *args, **options)
    await engine.settle()
    return handle


async def note(name: str) -> None:
    entered.append(name)


@pool.handler
async def lock(ctx: Context, name: str) -> None:
    async with ctx.hold(LOCK):
        await ctx.run(note, name)


@pool.handler
async def one_of_two(ctx: Context, name: str) -> int:
    async with ctx.hold(TWO) as index:
        await ctx.run(note, name)
        await ctx.signal("go", str)
        return index


@pool.handler
def one_of_two_in_thread(ctx: Context, name: str) -> int:
    with ctx.hold(TWO) as index:
        ctx.run(note, name).result()
        ctx.signal("go", str).result()
        return index


@pytest.mark.parametrize("handler", [one_of_two, one_of_two_in_thread])
async def test_holders_keep_their_indexes_through_suspensions_and_crashes(engine: Engine, handler: Any) -> None:
    a, b, c_, d = [await start(engine, handler, name) for name in "abcd"]
    await engine.advance("1d")
    await engine.crash("app")
    await engine.crash("node")
    await engine.advance("1d")
    assert entered == ["a", "b"]
    await engine.cancel(c_.id)
    await engine.signal(b.id, "go", "")
    await engine.settle()
    assert entered == ["a", "b", "d"]
    for each in (a, d):
        await engine.signal(each.id, "go", "")
    assert [await each.result() for each in (a, b, d)] == [0, 1, 1]
    await assert_all_free(engine)


@pool.handler(on_max_attempts="kill", retry=RetryPolicy(max_attempts=1))
async def ends(ctx: Context, how: str) -> None:
    if how == "after the checkpoint":
        await ctx.sleep("30d")
    async with ctx.hold(LOCK):
        await ctx.sleep("2h")
        if how == "checkpoint":
            await ctx.checkpoint("after the checkpoint")
        if how == "failure":
            raise TerminalError("no")
        if how == "last attempt":
            await ctx.run(int, "no number")
        if how != "leaving":
            await ctx.sleep("30d")
    await ctx.sleep("30d")


@pytest.mark.parametrize("how", ["leaving", "failure", "checkpoint", "last attempt", "deadline", "cancel", "kill"])
async def test_the_permit_passes_on_however_the_holder_ends(engine: Engine, how: str) -> None:
    holder = await start(engine, ends, how, deadline="2h 1m" if how == "deadline" else "60d")
    await start(engine, lock, "next")
    await engine.advance("1h")
    assert entered == []
    if how == "cancel":
        await engine.cancel(holder.id)
    elif how == "kill":
        await engine.kill(holder.id)
    await engine.advance("2h")
    assert entered == ["next"]
    await assert_all_free(engine)


@pool.handler
async def impatient(ctx: Context, how: str) -> int:
    try:
        async with (
            asyncio.timeout(60 if how == "asyncio" else None),
            ctx.hold(LOCK, timeout={"option": 60, "zero": 0}.get(how)),
        ):
            return 200
    except (PermitTimeout, Cancelled) as error:
        await ctx.sleep("30d")
        return error.code
    except TimeoutError:
        await ctx.sleep("30d")
        return 408


@pytest.mark.parametrize("how", ["option", "zero", "asyncio", "cancel", "kill"])
async def test_a_waiter_that_gives_up_leaves_the_queue(engine: Engine, how: str) -> None:
    await start(engine, ends, "leaving")
    waiter = await start(engine, impatient, how)
    assert len(rows(engine, t.LIMIT_QUEUE)) == (how != "zero")
    if how == "cancel":
        await engine.cancel(waiter.id)
    elif how == "kill":
        await engine.kill(waiter.id)
    await engine.advance("2m")
    assert rows(engine, t.LIMIT_QUEUE) == []
    await engine.advance("3h")
    await assert_all_free(engine)
    if how != "kill":
        assert await waiter.result() == (409 if how == "cancel" else 408)
    assert await engine.call(impatient, "zero") == 200


failures = [0]


@pool.handler
async def flaky(ctx: Context, shape: str) -> str:
    async def work() -> None:
        async with ctx.hold(LOCK), saga(ctx) as steps:
            steps.undo(note, "undone")
            await ctx.run(note, "first half")
            if failures[0]:
                failures[0] -= 1
                raise ConnectionError("this attempt only")
            await ctx.sleep(1)
            await ctx.run(note, "second half")

    async def plain() -> None:
        async with ctx.hold(TWO), ctx.hold(LOCK):
            await ctx.run(note, "first half")
            if failures[0]:
                failures[0] -= 1
                raise ConnectionError("this attempt only")
            await ctx.sleep(1)
            await ctx.run(note, "second half")

    await (work() if shape == "saga" else plain() if shape == "plain" else asyncio.gather(plain()))
    return "done"


@pytest.mark.parametrize("shape", ["plain", "saga", "task"])
async def test_a_retry_continues_in_the_block_with_its_permit(engine: Engine, shape: str) -> None:
    failures[0] = 1
    holder = await start(engine, flaky, shape)
    await start(engine, lock, "next")
    assert await holder.result() == "done"
    await assert_all_free(engine)
    assert entered == ["first half", "second half", "next"]


@pool.handler
async def catches(ctx: Context, has_saga: bool) -> None:
    with suppress(ValueError):
        async with ctx.hold(LOCK):
            if has_saga:
                async with saga(ctx) as steps:
                    steps.undo(note, "undone")
                    await ctx.sleep(60)
                    raise ValueError
            await ctx.sleep(60)
            raise ValueError
    await (ctx.sleep("30d") if has_saga else ctx.signal("never", str))


@pytest.mark.parametrize("has_saga", [False, True])
async def test_a_handler_that_catches_the_error_releases_the_permit(engine: Engine, has_saga: bool) -> None:
    await start(engine, catches, has_saga)
    await start(engine, lock, "next")
    await engine.advance("1h")
    assert entered == ["undone"] * has_saga + ["next"]


@pool.handler
async def in_thread(ctx: Context, how: str) -> None:
    async with ctx.hold(LOCK):
        if how == "call":
            await ctx.call(working)
        step = ctx.run(gate.work)
        await asyncio.wait([step, ctx.signal("leave", str)], return_when=asyncio.FIRST_COMPLETED)
        if how == "abandon":
            step.cancel()
    if how != "return":
        await ctx.signal("never", str)


@pool.handler
async def working(ctx: Context) -> None:
    await ctx.run(gate.work)


@pytest.mark.parametrize("how", ["leave", "abandon", "return", "cancel", "kill", "call"])
async def test_the_permit_waits_for_a_thread_of_its_last_holder(engine: Engine, how: str) -> None:
    holder = await engine.send(in_thread, how)
    await until(gate.began.is_set)
    waiter = await engine.send(lock, "next")
    await until(lambda: rows(engine, t.LIMIT_QUEUE))
    if how in ("kill", "call"):
        await engine.kill(holder.id)
    elif how == "cancel":
        await engine.cancel(holder.id)
    else:
        await engine.signal(holder.id, "leave", "")
    await until(lambda: all(hold.awaited for hold in row_of(engine, holder.id).holds))
    assert [each.id for each in rows(engine, t.LIMIT_HOLDERS)] == [decode_invocation_id(holder.id)]
    gate.may_end.set()
    await waiter.result()
    await assert_all_free(engine)


async def test_a_new_leader_gives_the_thread_of_a_killed_holder_a_minute(engine: Engine) -> None:
    holder = await engine.send(in_thread, "kill")
    await until(gate.began.is_set)
    await engine.kill(holder.id)
    await engine.crash("node")
    gate.may_end.set()
    await start(engine, lock, "next")
    await engine.advance(55)
    assert entered == []
    await engine.advance(10)
    assert entered == ["next"]
    await assert_all_free(engine)


@pool.handler
async def leaves_work(ctx: Context, depth: int) -> None:
    if depth:
        await ctx.call(leaves_work, depth - 1)
    else:
        ctx.options(cancel_abandoned=False).call(slow_undo)


@pool.handler
async def delegates(ctx: Context, depth: int) -> None:
    async with ctx.hold(LOCK):
        await ctx.call(leaves_work, depth)


@pytest.mark.parametrize("depth", [0, 2])
async def test_the_permit_waits_for_what_a_callee_has_left_running(engine: Engine, depth: int) -> None:
    await engine.call(delegates, depth)
    await engine.call(lock, "next")
    assert entered == ["callee", "next"]
    await assert_all_free(engine)


async def test_the_permit_waits_for_work_at_the_end_of_a_long_chain_of_calls() -> None:
    async with Engine([pool], replay="always") as engine:
        await engine.call(delegates, 1_001)
        await engine.call(lock, "next")
        assert entered == ["callee", "next"]
        await assert_all_free(engine)


@pool.handler
async def slow_undo(ctx: Context) -> None:
    try:
        await ctx.sleep("1h")
    except Cancelled:
        await ctx.sleep("1h")
    finally:
        await ctx.run(note, "callee")


@pool.handler
async def calling(ctx: Context) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(60), ctx.hold(LOCK):
            await ctx.options(cancel_abandoned=False).call(slow_undo)


@pytest.mark.parametrize("is_cancelled", [False, True])
@SUSPENDED_ONLY
async def test_the_permit_waits_for_a_callee_that_outlasts_the_block(engine: Engine, is_cancelled: bool) -> None:
    holder = await start(engine, calling)
    waiter = await start(engine, lock, "next")
    if is_cancelled:
        await engine.cancel(holder.id)
    await engine.advance("5m")
    assert [each.invocation.handler for each in why(engine, waiter.id).invocations] == ["lock", "calling", "slow_undo"]
    await waiter.result()
    assert entered == ["callee", "next"]
    await assert_all_free(engine)


@pool.handler(limit=LOCK)
async def limited(ctx: Context, holds_too: bool = False) -> None:
    if holds_too:
        async with ctx.hold(LOCK):
            pass
    await ctx.run(note, "limited")


@pool.handler
async def relay(ctx: Context, what: str) -> None:
    match what:
        case "again":
            async with ctx.hold(LOCK):
                pass
        case "limited":
            await ctx.call(limited)
        case "step":
            await ctx.step(limit=LOCK)(note, "step")
        case "send":
            ctx.send(lock, "sent")


@pool.handler
async def nested(ctx: Context, what: str, is_called: bool) -> None:
    async with ctx.hold(LOCK):
        await (ctx.call(relay, what) if is_called else relay(ctx, what))


@pytest.mark.parametrize("is_called", [False, True])
async def test_a_holder_never_waits_for_its_own_permit(engine: Engine, is_called: bool) -> None:
    for handler, args in [(nested, ("again", is_called)), (nested, ("limited", is_called)), (limited, (True,))]:
        with pytest.raises(TerminalError, match="the limit lock") as raised:
            await engine.call(handler, *args)
        assert raised.value.code == 508
    await engine.call(nested, "step", is_called)
    await engine.call(nested, "send", is_called)
    await assert_all_free(engine)
    assert entered == ["step", "sent"]


async def test_holds_share_the_queue_and_its_priorities_with_calls(engine: Engine) -> None:
    await start(engine, ends, "leaving")
    await start(engine, lock, "low", headers={"x-holdfast-priority": "low"})
    await start(engine, limited)
    await start(engine, lock, "high", headers={"x-holdfast-priority": "high"})
    await engine.advance("3h")
    assert entered == ["high", "limited", "low"]


@pool.handler
async def fan_out(ctx: Context, count: int) -> list[str]:
    printers = ctx.hold("printers", one_of=["a", "b"])

    async def work() -> str:
        async with printers as printer:
            await ctx.run(note, printer)
            await ctx.sleep("1h")
            return printer

    return await asyncio.gather(*(work() for _ in range(count)))


@pytest.mark.parametrize(("at_once", "used"), [(None, "ababa"), (1, "aaaaa"), (5, "ababa")])
async def test_operators_resize_a_pool_within_its_items(engine: Engine, at_once: int | None, used: str) -> None:
    if at_once is not None:
        submit(engine, c.SetLimitRule("printers", LimitRule(Numbers(at_once))))
        await engine.settle()
    run = await start(engine, fan_out, 5)
    assert entered == sorted(set(used))
    assert "".join(await run.result()) == used
    await assert_all_free(engine)


async def test_no_hold_is_refused_for_the_number_of_others(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(holders, "EARLIER_WAITERS_MAX", 3)
    monkeypatch.setattr(holds, "EARLIER_HOLDS_MAX", 3)
    assert len(await engine.call(fan_out, 6)) == 6
    await assert_all_free(engine)


async def test_an_earlier_format_refuses_too_many_holds(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name, text in [(holders, "WAITERS_MAX", "is full"), (holds, "HOLDS_MAX", "holds or awaits 3")]:
        with monkeypatch.context() as patch:
            patch.setattr(module, f"EARLIER_{name}", 3)
            patch.setattr(module, "UNLIMITED_HOLDS_FORMAT", c.FORMAT_VERSION + 1)
            with pytest.raises(TerminalError, match=text) as raised:
                await engine.call(fan_out, 6)
        assert raised.value.code == 429
        await assert_all_free(engine)


@pool.handler
async def both(ctx: Context, first: str, second: str) -> None:
    async with ctx.hold(Limit(1, first)):
        await ctx.sleep(10)
        async with ctx.hold(Limit(1, second)):
            pass


@SUSPENDED_ONLY
async def test_why_names_the_holders_and_a_cycle(engine: Engine) -> None:
    a, b, waiter = [await start(engine, one_of_two, name) for name in "abc"]
    explained = why(engine, waiter.id).invocations
    assert [cause.leads_to for cause in explained[0].causes] == ["", a.id, b.id]
    assert explained[2].causes[-1].text == f"{b.id} holds index 1 of the limit two"
    assert detail_of(engine, waiter.id).invocation.waiting_for == ["a permit of the limit two"]
    one, other = await start(engine, both, "x", "y"), await start(engine, both, "y", "x")
    await engine.advance(15)
    assert list(why(engine, one.id).deadlock) == [one.id, other.id]


MISTAKES: dict[str, Any] = {
    "needs a limit with a name": lambda ctx: ctx.hold(Limit(3)),
    "got 3": lambda ctx: ctx.hold(3),
    "use an f-string": lambda ctx: ctx.hold(Limit(1, "user:{input.user}")),
    "not set": lambda ctx: ctx.hold("names", one_of={"a"}),
    "not str": lambda ctx: ctx.hold("names", one_of="ab"),
    "one_of is empty": lambda ctx: ctx.hold("names", one_of=[]),
    "is not a duration": lambda ctx: ctx.hold(LOCK, timeout="soon"),
    "`async with`": lambda ctx: ctx.hold(LOCK).__enter__(),
    "no code declares the limit lokc": lambda ctx: ctx.hold("lokc"),
}


@pool.handler
async def mistaken(ctx: Context, mistake: str) -> None:
    async with MISTAKES[mistake](ctx):
        await ctx.run(note, "entered")


async def test_mistakes_are_refused_with_their_cause() -> None:
    for mistake in MISTAKES:
        async with Engine([pool]) as engine:
            with pytest.raises((HandlerFailed, TerminalError), match=mistake):
                await engine.call(mistaken, mistake)
    assert entered == []


async def test_a_restart_cannot_begin_inside_a_block(engine: Engine) -> None:
    done = await start(engine, lock, "first")
    raw_id = decode_invocation_id(done.id)
    for keep_through, runs in [(2, False), (4, False), (5, True), (0, True)]:
        new_id = raw_id[:8] + bytes([keep_through]) * 16
        submit(engine, c.RestartInvocation(raw_id, new_id, keep_through))
        await engine.settle()
        assert (engine._driver.node.storage.get_invocation(t.sortable_id(new_id)) is not None) == runs


async def test_a_command_of_a_new_format_waits_for_the_finish_of_the_upgrade(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(FRAME_FORMATS, MessageType.ACQUIRE_PERMIT, c.FORMAT_VERSION)
    monkeypatch.setitem(PartitionProcessor.__init__.__kwdefaults__, "format_min", c.PEER_FORMAT_MIN)
    async with Engine([pool]) as engine:
        sent = await start(engine, lock, "early")
        assert "holdfast cluster finish-upgrade" in detail_of(engine, sent.id).invocation.last_failure
        engine._driver.node._processor.raise_format(c.FORMAT_VERSION)
        await sent.result()
    assert entered == ["early"]


async def fails_while_broken(name: str) -> None:
    if failures[0]:
        raise TerminalError("broken")
    entered.append(name)


@pool.handler
async def mended(ctx: Context, how: str) -> None:
    await ctx.run(note, "before")
    async with ctx.hold(LOCK, timeout=60 if how == "timeout" else None):
        step = ctx.run(fails_while_broken, "inside")
        if how != "left running":
            await step
    await step


@pytest.mark.parametrize("how", ["failure", "left running", "timeout"])
async def test_a_reset_takes_the_permit_again_before_it_repeats_work_of_the_block(engine: Engine, how: str) -> None:
    failures[0] = 1
    other = await start(engine, ends, "leaving") if how == "timeout" else None
    failed = await start(engine, mended, how)
    with pytest.raises(TerminalError):
        await failed.result()
    failures[0] = 0
    other = other or await start(engine, ends, "leaving")
    await engine.reset(failed.id)
    await engine.advance(30)
    assert entered == ["before"]
    await engine.cancel(other.id)
    await engine.settle()
    assert entered == ["before", "inside"]


async def test_a_paused_callee_keeps_its_callers_permit_through_a_reset(engine: Engine) -> None:
    await start(engine, calling)
    await start(engine, lock, "next")
    await engine.advance("5m")
    [callee] = [
        encode_invocation_id(row.id) for row in rows(engine, t.INVOCATIONS) if row.target.handler == "slow_undo"
    ]
    await engine.pause(callee)
    await engine.settle()
    await engine.reset(callee)
    await engine.advance("2h")
    assert entered == ["callee", "next"]
    await assert_all_free(engine)


@pool.handler
async def pretends(ctx: Context) -> None:
    HOLD_BLOCKS.set((HoldBlock(LOCK.name, 1),))
    await ctx.call(relay, "step")


async def test_a_call_cannot_claim_a_permit_that_its_caller_lacks(engine: Engine) -> None:
    sent = await start(engine, pretends)
    assert "does not hold" in detail_of(engine, sent.id).invocation.last_failure
    assert entered == []


@pytest.mark.parametrize(("token_services", "runs"), [("pool other", True), ("pool", False)])
async def test_a_limited_worker_cannot_hold_the_limit_of_another_service(
    token_services: str, runs: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def as_limited(catalog: Any, deployment: c.Deployment, name: str) -> None:
        check_step(catalog, replace(deployment, metadata=((TOKEN_METADATA, token_services),)), name)

    monkeypatch.setattr(frame_reader, "check_step", as_limited)
    other = Service("other")
    other.handler(lock.definition.function)
    async with Engine([pool, other]) as engine:
        sent = await engine.send(both, "pool:own", "other:theirs")
        await engine.advance(11)
        found = detail_of(engine, sent.id).invocation
    assert (found.completed_at_ms > 0, "belongs to another service" in found.failure.message) == (True, not runs)


async def test_a_journal_with_holds_replays_without_a_node_and_under_a_codec() -> None:
    async with Engine([pool], codec=Scrambled()) as engine:
        run = await start(engine, fan_out, 3)
        assert await run.result() == ["a", "b", "a"]
        recording = detail_of(engine, run.id)
    assert (await asyncio.to_thread(replay, [pool], recording, codec=Scrambled())).end == "ended"
