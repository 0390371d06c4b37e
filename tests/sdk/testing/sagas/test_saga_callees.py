"""No undo overtakes a step of a handler that the saga has called, although that handler has no saga of its own."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from typing import Any

import pytest

from holdfast import Cancelled, Context, RetryPolicy, Service, TerminalError, saga
from holdfast._handler.features.sagas.stop import GRACE_MS
from holdfast.testing import Engine
from holdfast_proto.features.endings import STEP_MAY_ACT
from tests.sdk.testing.step_tools import pass_time
from tests.waiting import eventually

shop = Service("shop")
world: list[str] = []
bank_answers = threading.Event()
DEADLINE_SECONDS = 20


@pytest.fixture(params=[{}, {"replay": "never"}], ids=["replayed", "live"])
async def engine(request: pytest.FixtureRequest) -> AsyncIterator[Engine]:
    world.clear()
    bank_answers.clear()
    async with Engine([shop], **request.param) as engine:
        yield engine
        bank_answers.set()
    eventually(lambda: "charge" in world, "the thread of the charge has ended")


def charge() -> None:
    world.append("asked")
    bank_answers.wait(30)
    world.append("charge")


async def request_charge() -> None:
    """Like a request that was sent, it has its effect even if it is interrupted."""
    await asyncio.to_thread(charge)
    await asyncio.sleep(0)  # It reads the answer.


async def do(what: str) -> None:
    world.append(what)


async def until(what: str) -> None:
    async with asyncio.timeout(20):
        while what not in world:  # noqa: ASYNC110 - threads write it
            await asyncio.sleep(0.002)


async def refuse() -> None:
    await until("asked")
    raise TerminalError("refused")


@shop.handler
async def def_step(ctx: Context) -> None:
    await ctx.run(charge)


@shop.handler
async def async_step(ctx: Context) -> None:
    await ctx.run(request_charge)


@shop.handler
def def_handler(ctx: Context) -> None:
    ctx.run(request_charge).result()


@shop.handler
async def calls(ctx: Context) -> None:
    await ctx.call(def_step)


@shop.handler
def def_handler_calls(ctx: Context) -> None:
    ctx.call(calls).result()


@shop.handler
async def swallows(ctx: Context) -> None:
    try:
        await ctx.run(charge)
    except Cancelled:
        return


@shop.handler
async def fails_beside_step(ctx: Context) -> None:
    async def branch() -> None:
        await ctx.sleep(DEADLINE_SECONDS / 2)
        await ctx.run(do, "a step of a dropped task")

    await asyncio.gather(ctx.run(charge), branch(), ctx.run(refuse))


@shop.handler
async def fails_beside_call(ctx: Context) -> None:
    await asyncio.gather(ctx.call(def_step), ctx.run(refuse))


@shop.handler
async def times_out(ctx: Context) -> None:
    await ctx.step(timeout=0.05, retry=RetryPolicy(max_attempts=1))(charge)


@shop.handler
async def cleans_up(ctx: Context) -> None:
    try:
        await ctx.run(request_charge)
    finally:
        await ctx.run(do, "abort")


@shop.handler(deadline=DEADLINE_SECONDS)
async def order(ctx: Context, callee: str) -> None:
    async with saga(ctx) as steps:
        steps.undo(do, "refund")
        await ctx.call_by_name("shop", callee)


async def begin(engine: Engine, *call: Any) -> Any:
    sent = await engine.send(*call)
    await until("asked")
    return sent


async def let_pass(engine: Engine, seconds: float) -> None:
    """Also give the threads of handlers some real time, in which a premature undo would run."""
    await pass_time(engine, seconds)
    await asyncio.sleep(0.1)


async def failure_of(engine: Engine, sent: Any) -> TerminalError:
    with pytest.raises(TerminalError) as failed:
        await engine.attach(sent.id)
    return failed.value


@pytest.mark.parametrize("code", [408, 409], ids=["deadline", "cancellation"])
@pytest.mark.parametrize("callee", ["def_step", "async_step", "def_handler", "calls", "def_handler_calls", "swallows"])
async def test_an_undo_follows_the_step_of_a_cancelled_callee(engine: Engine, callee: str, code: int) -> None:
    sent = await begin(engine, order, callee)
    if code == 409:
        await sent.cancel()
    await let_pass(engine, 1 if code == 409 else DEADLINE_SECONDS + 1)
    bank_answers.set()
    assert (await failure_of(engine, sent)).code == code
    assert world == ["asked", "charge", "refund"]


@pytest.mark.parametrize("callee", ["fails_beside_step", "fails_beside_call", "times_out"])
async def test_an_undo_follows_the_step_of_a_failed_callee(engine: Engine, callee: str) -> None:
    sent = await begin(engine, order, callee)
    await let_pass(engine, 1)
    await let_pass(engine, DEADLINE_SECONDS / 2)
    bank_answers.set()
    await failure_of(engine, sent)
    assert world == ["asked", "charge", "refund"]


@pytest.mark.parametrize("callee", ["async_step", "calls"])
async def test_a_repeated_cancellation_limits_the_wait(
    engine: Engine, callee: str, caplog: pytest.LogCaptureFixture
) -> None:
    sent = await begin(engine, order, callee)
    for _ in range(2):
        await sent.cancel()
        await let_pass(engine, 1)
    assert world == ["asked"]
    await let_pass(engine, GRACE_MS / 1000)
    await until("refund")
    assert world == ["asked", "refund"]
    assert STEP_MAY_ACT in caplog.text


async def test_a_callee_cleans_up_after_its_step(engine: Engine) -> None:
    await (await begin(engine, order, "cleans_up")).cancel()
    await asyncio.sleep(0.1)
    bank_answers.set()
    await until("refund")
    assert world == ["asked", "charge", "abort", "refund"]


async def test_a_handler_that_no_saga_calls_has_its_step_interrupted(engine: Engine) -> None:
    sent = await begin(engine, async_step)
    await sent.cancel()
    await asyncio.sleep(0.1)
    bank_answers.set()
    assert (await failure_of(engine, sent)).code == 409


@shop.handler(batch=2, max_wait=DEADLINE_SECONDS / 2)
async def fails_as_batch(ctx: Context, buyers: list[str]) -> None:
    await asyncio.gather(ctx.run(charge), ctx.run(refuse))


@shop.handler
async def order_in_batch(ctx: Context) -> None:
    async with saga(ctx) as steps:
        steps.undo(do, "refund")
        await ctx.call(fails_as_batch, "saga")


async def test_an_undo_follows_the_step_of_a_batch_that_also_has_other_callers(engine: Engine) -> None:
    await engine.send(fails_as_batch, "client")
    sent = await begin(engine, order_in_batch)
    await let_pass(engine, 1)
    bank_answers.set()
    await failure_of(engine, sent)
    assert world == ["asked", "charge", "refund"]


async def test_a_callee_sees_only_the_headers_that_its_caller_has_given():
    shop = Service("shop")

    @shop.handler
    async def charge(ctx: Context) -> dict[str, str]:
        return dict(ctx.headers)

    @shop.handler
    async def order(ctx: Context) -> dict[str, str]:
        async with saga(ctx):
            return await ctx.options(headers={"tenant": "a"}).call(charge)

    async with Engine([shop]) as engine:
        assert await engine.call(order) == {"tenant": "a"}
