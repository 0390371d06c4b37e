"""An attempt that ends by itself loses nothing of its steps if its last frames are lost with the leader."""

from __future__ import annotations

import asyncio

import pytest

from holdfast import Context, OutcomeUnknown, RetryPolicy, Service, TerminalError
from holdfast._handler.steps.attempt.start_gate import StartGate
from holdfast.testing import Engine
from tests.sdk.testing.errors.test_failing_attempts import Flaky, failing_beside
from tests.sdk.testing.gated_steps import interrupt, lose_frames
from tests.sdk.testing.step_tools import pass_time
from tests.waiting import until


def session_of(engine: Engine):
    return engine._driver.app._served["127.0.0.1:9080"].session


@pytest.mark.parametrize("form", ["future", "gather", "group"])
@pytest.mark.parametrize("last_words", ["result", "request to start"])
async def test_a_handler_fails_just_after_its_step_has_sent_something(form, last_words, monkeypatch) -> None:
    runs, flaky, held, decided = [], Flaky(), [], StartGate.start_decided

    async def pay() -> str:
        await until(lambda: held)
        runs.append(1)
        return "paid"

    if last_words == "request to start":
        monkeypatch.setattr(StartGate, "start_decided", lambda *args: flaky.has_failed and decided(*args))
    service, do = failing_beside(pay, flaky, form, at_most_once=last_words == "request to start")
    async with Engine([service], replay="never") as engine:
        handle = await engine.send(do)
        await pass_time(engine, 0.5)
        lose_frames(engine)
        held.append(1)
        await until(lambda: runs or last_words != "result")
        await pass_time(engine, 2)
        await until(lambda: flaky.has_failed)
        await interrupt(engine, "node")
        assert (await handle.result(), runs) == ("paid", [1])


@pytest.mark.parametrize("is_lost_again", [False, True])
async def test_an_attempt_fails_in_its_replay_with_the_token_of_a_lost_one(is_lost_again, monkeypatch) -> None:
    service, runs, answers, attempts, decided = Service("worker"), [], [], [], StartGate.start_decided

    @service.handler
    async def do(ctx: Context) -> str:
        attempts.append(1)
        payment = ctx.step(at_most_once=True)(lambda: runs.append(1) or "paid")
        if len(attempts) == 2:
            if is_lost_again:
                lose_frames(engine)
            raise ConnectionError("the provider is down")
        return await payment

    monkeypatch.setattr(StartGate, "start_decided", lambda *args: decided(*args) if answers else answers.append(1))
    async with Engine([service], replay="never") as engine:
        handle = await engine.send(do)
        await until(lambda: answers)
        await interrupt(engine, "node")
        await until(lambda: len(attempts) > 1)
        if is_lost_again:
            await interrupt(engine, "node")
        assert (await handle.result(), runs) == ("paid", [1])


async def test_a_draining_process_does_not_lose_the_failure_of_a_step() -> None:
    service, runs, go = Service("worker"), [], asyncio.Event()

    async def charge() -> None:
        runs.append(1)
        await go.wait()
        raise ConnectionError("the provider is down")

    @service.handler
    async def do(ctx: Context) -> None:
        await ctx.step(retry=RetryPolicy(max_attempts=2))(charge)

    async with Engine([service], replay="never") as engine:
        handle = await engine.send(do)
        await until(lambda: runs)
        await pass_time(engine, 1)
        session = session_of(engine)
        session.environment.steps.drain()
        session.drain()
        lose_frames(engine)
        go.set()
        await pass_time(engine, 0)
        await until(lambda: not session.environment.steps.detached.running_steps())
        session.environment.steps.end_drain()
        await interrupt(engine, "node")
        with pytest.raises(TerminalError):
            await handle.result()
    assert len(runs) == 2


async def test_a_step_whose_permission_arrives_during_a_drain_is_withdrawn(monkeypatch) -> None:
    service, began_in_drain, answers, decided = Service("worker"), [], [], StartGate.start_decided

    async def pay() -> str:
        began_in_drain.append(session_of(engine).environment.steps.is_draining)
        return "paid"

    @service.handler
    async def do(ctx: Context) -> str:
        try:
            return await ctx.step(at_most_once=True)(pay)
        except OutcomeUnknown:
            return "unknown"

    def drain_first(steps: StartGate, answer) -> bool:
        if not answers:
            session_of(engine).environment.steps.drain()
        answers.append(answer)
        return decided(steps, answer)

    monkeypatch.setattr(StartGate, "start_decided", drain_first)
    async with Engine([service], replay="never") as engine:
        handle = await engine.send(do)
        await until(lambda: answers)
        await pass_time(engine, 0)
        session_of(engine).environment.steps.end_drain()
        await interrupt(engine, "session")
        assert (await handle.result(), began_in_drain) == ("paid", [False])
