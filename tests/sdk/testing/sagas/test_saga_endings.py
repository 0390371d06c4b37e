"""A saga is undone, once and in time, however its block ends."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from typing import Any

import anyio
import pytest

from holdfast import Cancelled, Context, RetryPolicy, Service, TerminalError, saga
from holdfast._handler.diagnostics.failure import final_cause
from holdfast._handler.features.sagas import stop
from holdfast._handler.journal.rules import FUTURE_RULES, TASK_RULES
from holdfast._handler.steps.process import retry_rules
from holdfast._handler.steps.process.abandoned_threads import AbandonedThreads
from holdfast.testing import Engine, HandlerFailed
from tests.sdk.testing.step_tools import pass_time
from tests.waiting import eventually

shop = Service("shop")
world: list[str] = []
bank_answers = threading.Event()
REPLAYS = pytest.mark.parametrize("options", [{}, {"replay": "never"}], ids=["replayed", "live"])


@pytest.fixture(autouse=True)
def reset_world() -> Iterator[None]:
    world.clear()
    bank_answers.clear()
    yield
    bank_answers.set()
    eventually(lambda: "asked" not in world or "charge" in world, "the thread of the charge has ended")


async def do(what: str) -> None:
    world.append(what)


class OrderError(Exception):
    pass


# ---------------------------------------------------------------- threads of steps that have timed out


def charge_slowly() -> None:
    if "asked" not in world:
        world.append("asked")
        bank_answers.wait(10)
        world.append("charge")


@shop.handler
async def times_out(ctx: Context, option: str, attempts: int) -> None:
    options: dict[str, Any] = {option: 0.05, "retry": RetryPolicy(max_attempts=attempts)}
    async with saga(ctx) as steps:
        steps.undo(do, "refund")
        await ctx.step(**options)(charge_slowly)
        raise TerminalError("sold out")


@REPLAYS
@pytest.mark.parametrize(("option", "attempts"), [("timeout", 1), ("heartbeat_timeout", 1), ("timeout", 5)])
async def test_undo_waits_for_the_thread_of_a_timed_out_step(
    option: str, attempts: int, options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    wait = AbandonedThreads.wait

    async def answer_meanwhile(*args: Any) -> None:
        asyncio.get_running_loop().call_later(0.05, bank_answers.set)
        await wait(*args)

    monkeypatch.setattr(AbandonedThreads, "wait", answer_meanwhile)
    monkeypatch.setattr(retry_rules, "THREAD_WAIT_SECONDS_MAX", 0.01)
    async with Engine([shop], **options) as engine:
        with pytest.raises(TerminalError) as failed:
            await engine.call(times_out, option, attempts)
    assert world == ["asked", "charge", "refund"]
    assert "could not be undone" not in failed.value.message


async def test_a_thread_that_never_ends_is_named_and_the_undo_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stop, "THREAD_WAIT_SECONDS_MAX", 0.01)
    async with Engine([shop]) as engine:
        with pytest.raises(TerminalError, match=r"could not be undone: .* its thread has not ended"):
            await engine.call(times_out, "timeout", 1)
        assert world == ["asked", "refund"]


async def test_a_second_cancellation_ends_the_wait_for_a_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    is_waiting, wait = asyncio.Event(), AbandonedThreads.wait

    async def report(*args: Any) -> None:
        is_waiting.set()
        await wait(*args)

    monkeypatch.setattr(AbandonedThreads, "wait", report)
    async with Engine([shop], replay="never") as engine:
        run = await engine.send(times_out, "timeout", 1)
        await is_waiting.wait()
        for _ in range(2):
            await engine.cancel(run.id)
        await pass_time(engine, 310)
        with pytest.raises(TerminalError, match="cancelled"):
            await run.result()
        assert world == ["asked", "refund"]


# ---------------------------------------------------------------- other exceptions that the handler catches


@shop.handler
async def catches(ctx: Context, then: str) -> str:
    if then == "again":
        return "failed"
    try:
        async with saga(ctx) as outer:
            outer.undo(do, "release")
            async with saga(ctx) as inner:
                inner.undo(do, "refund")
                await ctx.run(do, "charge")
                raise OrderError
    except OrderError as error:
        if then == "step":
            await ctx.run(do, "mail")
        elif then == "checkpoint":
            await ctx.checkpoint("again")
        elif then == "terminal":
            raise TerminalError("failed") from error
        elif then == "raise":
            raise
    return "failed"


@shop.handler
def catches_in_a_thread(ctx: Context) -> str:
    with suppress(OrderError), saga(ctx) as steps:
        steps.undo(do, "refund")
        ctx.run(do, "charge").result()
        raise OrderError
    return "failed"


@REPLAYS
@pytest.mark.parametrize("then", ["return", "step", "checkpoint", "terminal"])
async def test_a_caught_exception_undoes_before_the_handler_goes_on(then: str, options: dict[str, Any]) -> None:
    async with Engine([shop], **options) as engine:
        with pytest.raises(TerminalError, match="failed") if then == "terminal" else nullcontext():
            assert await engine.call(catches, then) == "failed"
    assert world == ["charge", "refund", "release", *["mail"] * (then == "step")]


@REPLAYS
async def test_a_caught_exception_undoes_in_a_def_handler(options: dict[str, Any]) -> None:
    async with Engine([shop], **options) as engine:
        assert await engine.call(catches_in_a_thread) == "failed"
    assert world == ["charge", "refund"]


async def test_an_exception_that_is_raised_again_undoes_nothing() -> None:
    async with Engine([shop]) as engine:
        with pytest.raises(HandlerFailed):
            await engine.call(catches, "raise")
    assert world == ["charge"]


async def pack() -> None:
    world.append("packing")
    await asyncio.sleep(0.05)
    world.append("packed")


@shop.handler
async def catches_beside_a_step(ctx: Context) -> None:
    packed = ctx.run(pack)
    with suppress(OrderError):
        async with saga(ctx) as steps:
            steps.undo(do, "refund")
            await ctx.run(do, "charge")
            raise OrderError
    await ctx.run(do, "mail")
    await packed


async def test_the_replay_for_a_caught_exception_interrupts_no_step() -> None:
    async with Engine([shop], replay="never") as engine:
        await engine.call(catches_beside_a_step)
    assert sorted(world) == ["charge", "mail", "packed", "packing", "refund"]


# ---------------------------------------------------------------- timeouts and cancellations in disguise


@shop.handler
async def times_out_in_a_task(ctx: Context, library: str) -> None:
    async def wait() -> None:
        if library == "anyio":
            with anyio.fail_after(5):
                await ctx.sleep(60)
        await asyncio.wait_for(ctx.sleep(60), 5)

    async with saga(ctx) as steps, asyncio.TaskGroup() as group:
        steps.undo(do, "refund")
        group.create_task(wait())


@pytest.mark.parametrize("library", ["asyncio", "anyio"])
async def test_a_timeout_in_a_task_group_is_an_outcome(library: str) -> None:
    async with Engine([shop]) as engine:
        with pytest.raises(TerminalError) as failed:
            await engine.call(times_out_in_a_task, library)
    assert (failed.value.code, world) == (504, ["refund"])


@shop.handler(deadline="1h")
async def wraps(ctx: Context, how: str) -> None:
    try:
        async with saga(ctx) as steps:
            steps.undo(do, "refund")
            try:
                await ctx.signal("packed", str)
            except Exception as error:
                if how == "outside":
                    raise
                if how != "later":
                    raise OrderError from (error if how == "from" else None)
            raise OrderError
    except TerminalError as error:
        raise OrderError from error


@pytest.mark.parametrize("how", ["from", "from None", "later", "outside"])
@pytest.mark.parametrize("code", [408, 409])
async def test_a_cancellation_that_is_replaced_by_another_exception_undoes(how: str, code: int) -> None:
    async with Engine([shop]) as engine:
        run = await engine.send(wraps, how)
        await engine.settle()
        if code == 409:
            await engine.cancel(run.id)
        with pytest.raises(TerminalError) as failed:
            await run.result()
    assert (failed.value.code, world) == (code, ["refund"])


def test_an_invocation_of_the_previous_release_keeps_its_outcomes() -> None:
    """Its sagas have undone nothing for these errors, and its journal may continue after them."""
    wrapped, timeout = OrderError(), TimeoutError()
    wrapped.__cause__, timeout.__cause__ = Cancelled(), asyncio.CancelledError()
    for error in (wrapped, ExceptionGroup("tasks", [timeout])):
        assert final_cause(error, FUTURE_RULES) is None
        assert final_cause(error, TASK_RULES) is not None
