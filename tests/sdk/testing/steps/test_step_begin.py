"""A step has started when its function is called, not when it is queued."""

from __future__ import annotations

import asyncio

import pytest

from holdfast import Context, Limit, OutcomeUnknown, RetryableError, RetryPolicy, Service, needs
from holdfast._handler.steps.attempt.start_gate import StartGate
from holdfast.testing import Engine, _app
from tests.sdk.testing.gated_steps import Gate, interrupt, start
from tests.sdk.testing.step_tools import pass_time, step_records
from tests.waiting import until

QUEUES = ["thread", "limit"]


class Queue:
    """A service whose step `pay` has to wait until `gate` opens, for a thread or for an unnamed limit."""

    def __init__(self, monkeypatch, kind: str, **options) -> None:
        self.gate, self.service, self.paid = Gate(), Service("bank"), []
        monkeypatch.setattr(_app, "THREADS_MAX", 1 if kind == "thread" else 2)
        limit = Limit(1) if kind == "limit" else None
        self.run = lambda ctx: ctx.step(limit=limit, **options)(self.pay)
        self.limit = limit

    def pay(self) -> str:
        self.paid.append(1)
        return "paid"

    async def send(self, engine: Engine, handler):
        """Send a call, and wait until its step is queued."""
        handle = await engine.send(handler)
        await until(lambda: engine._driver.app.steps.waiting == 1)
        return handle

    def block(self, ctx: Context):
        return ctx.step(limit=self.limit)(self.gate.blocks)


def paying(queue: Queue):
    @queue.service.handler
    async def pay(ctx: Context) -> str:
        blocking = queue.block(ctx)
        result = await queue.run(ctx)
        await blocking
        return result

    return pay


@pytest.mark.parametrize("kind", QUEUES)
async def test_the_wait_in_a_queue_does_not_count_towards_the_timeout(kind, monkeypatch) -> None:
    queue = Queue(monkeypatch, kind, timeout=0.2, retry=RetryPolicy(max_attempts=1))
    pay = paying(queue)
    async with Engine([queue.service], replay="never") as engine:
        handle = await queue.send(engine, pay)
        await asyncio.sleep(0.3)
        queue.gate.open.set()
        assert (await handle.result(), queue.paid) == ("paid", [1])


async def test_the_wait_for_a_resource_does_not_count_towards_the_timeout() -> None:
    service = Service("bank")

    async def connection() -> str:
        await asyncio.sleep(0.3)
        return "paid"

    async def transfer(bank: str = needs(connection)) -> str:
        return bank

    @service.handler
    async def pay(ctx: Context) -> str:
        return await ctx.step(timeout=0.2, retry=RetryPolicy(max_attempts=1))(transfer)

    async with Engine([service]) as engine:
        assert await engine.call(pay) == "paid"


@pytest.mark.parametrize("kind", QUEUES)
async def test_a_queued_step_that_runs_at_most_once_survives_a_crash(kind, monkeypatch) -> None:
    queue = Queue(monkeypatch, kind, at_most_once=True)
    pay = paying(queue)
    async with Engine([queue.service], replay="never") as engine:
        handle = await queue.send(engine, pay)
        await pass_time(engine, 1)
        assert not any(record.start_token for record in step_records(engine))
        await engine.crash("app")
        queue.gate.open.set()
        assert (await handle.result(), queue.paid) == ("paid", [1])


@pytest.mark.parametrize("kind", QUEUES)
@pytest.mark.parametrize("options", [{}, {"at_most_once": True}])
async def test_a_queued_step_never_begins_after_the_handler_has_given_it_up(kind, options, monkeypatch) -> None:
    queue, gave_up = Queue(monkeypatch, kind, **options), []

    @queue.service.handler
    async def pay(ctx: Context) -> None:
        blocking = queue.block(ctx)
        try:
            await asyncio.wait_for(queue.run(ctx), 1)
        except TimeoutError:
            gave_up.append(1)
        await blocking
        await ctx.sleep(5)

    async with Engine([queue.service], replay="never") as engine:
        handle = await queue.send(engine, pay)
        await pass_time(engine, 2)
        await until(lambda: gave_up)
        queue.gate.open.set()
        await handle.result()
    assert queue.paid == []


def failing_beside(function, go: asyncio.Event):
    """Return a service whose first attempt with ``go`` set fails while its step waits for the node's answer."""
    service = Service("bank")

    @service.handler
    async def pay(ctx: Context) -> str:
        payment = ctx.step(at_most_once=True)(function)
        await ctx.sleep(1)
        if go.is_set():
            go.clear()
            raise RetryableError("something else went wrong")
        try:
            return await payment
        except OutcomeUnknown:
            return "unknown"

    return service, pay


async def test_an_attempt_that_fails_withdraws_the_start_of_a_step_that_has_not_begun(monkeypatch) -> None:
    runs, go, decided = [], asyncio.Event(), StartGate.start_decided
    service, pay = failing_beside(lambda: runs.append(1) or "paid", go)
    go.set()
    monkeypatch.setattr(StartGate, "start_decided", lambda self, answer: not go.is_set() and decided(self, answer))
    async with Engine([service], replay="never") as engine:
        assert (await engine.call(pay), runs) == ("paid", [1])


async def test_a_withdrawal_does_not_clear_the_start_of_an_earlier_execution(monkeypatch) -> None:
    gate, go, decided = Gate(), asyncio.Event(), StartGate.start_decided
    service, pay = failing_beside(gate.waits, go)
    monkeypatch.setattr(StartGate, "start_decided", lambda self, answer: not go.is_set() and decided(self, answer))
    async with Engine([service], replay="never") as engine:
        handle = await start(engine, pay, gate)
        go.set()
        await engine.crash("app")
        gate.open.set()
        assert (await handle.result(), gate.started, go.is_set()) == ("unknown", 1, False)


async def test_a_step_that_fails_before_it_has_asked_does_not_clear_another_start(monkeypatch) -> None:
    """It has the token of a request whose refusal was lost, and then its resource does not open."""
    gate, decided, broken = Gate(), StartGate.start_decided, []

    def connection() -> None:
        if broken:
            raise broken.pop()

    async def transfer(bank: None = needs(connection)) -> str:
        return await gate.waits()

    service, pay = failing_beside(transfer, asyncio.Event())
    async with Engine([service], replay="never") as engine:
        handle = await start(engine, pay, gate)
        refusals = []
        monkeypatch.setattr(StartGate, "start_decided", lambda self, answer: refusals.append(answer))
        await engine.crash("app")
        await pass_time(engine, 5)
        await until(lambda: refusals)
        monkeypatch.setattr(StartGate, "start_decided", decided)
        await engine._driver.app.steps.resources.close()
        broken.append(ConnectionError())
        await interrupt(engine, "session")
        gate.open.set()
        assert (await handle.result(), gate.started, broken) == ("unknown", 1, [])
