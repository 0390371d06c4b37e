"""Wherever the node is lost, a worker that lives on keeps a step's failure, so the step runs no more often for it."""

from __future__ import annotations

import asyncio
import logging
import re
from datetime import timedelta

import pytest

from holdfast import Context, Limit, RetryableError, RetryPolicy, Service
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.invocation import Status
from tests.durations import short_and_long
from tests.programs.crashes.test_offered_outputs import play
from tests.waiting import until

STEP_SECONDS = 0.05
SOON, LATE = timedelta(milliseconds=10), timedelta(seconds=5)
EXECUTIONS, REPLAYS = [], []


@pytest.fixture(autouse=True)
def _no_logs():
    """Pytest would keep the records of hundreds of runs."""
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


def policy(attempts, delay=SOON):
    return RetryPolicy(max_attempts=attempts, initial_interval=delay)


def alone(ctx, transfer):
    return ctx.run(transfer)


def with_data_that_needs_a_replay(ctx, transfer):
    return ctx.run(transfer, [])


def beside_another_step(ctx, transfer):
    return asyncio.gather(ctx.run(transfer), ctx.run(asyncio.sleep, 2 * STEP_SECONDS))


async def in_a_task_group(ctx, transfer):
    async def wait_for(future):
        await future

    async with asyncio.TaskGroup() as group:
        group.create_task(wait_for(ctx.run(transfer)))
        group.create_task(wait_for(ctx.run(asyncio.sleep, 2 * STEP_SECONDS)))


async def beside_a_replay_for_a_marker(ctx, transfer):
    transferred = ctx.run(transfer)
    await ctx.run(asyncio.sleep, STEP_SECONDS - 0.001)
    if ctx.attempt == 1:
        raise ctx._journal.mark_and_replay("marker")
    await transferred


async def beside_a_failing_replay(ctx, transfer):
    transferred = ctx.run(transfer)
    if EXECUTIONS and not REPLAYS:
        REPLAYS.append(1)
        raise ConnectionError("the shop is down")
    await transferred


async def beside_a_failing_handler(ctx, transfer):
    async def fail_once():
        await ctx.run(asyncio.sleep, 2 * STEP_SECONDS)
        if ctx.attempt == 1:
            raise ConnectionError("the shop is down")

    await asyncio.gather(ctx.run(transfer), fail_once())


TIMEOUT, PAUSE = TimeoutError("the bank did not answer"), RetryableError("a person must look", pause=True)
PROGRAMS = {
    "one attempt": (alone, TIMEOUT, {"retry": policy(1)}, 1),
    "a retry in place": (alone, TIMEOUT, {"retry": policy(2)}, 2),
    "a retry after a suspension": (alone, TIMEOUT, {"retry": policy(2, LATE)}, 2),
    "a retry after a replay": (with_data_that_needs_a_replay, TIMEOUT, {"retry": policy(2)}, 2),
    "a retry under a limit": (alone, TIMEOUT, {"retry": policy(2), "limit": Limit(1)}, 2),
    "one attempt beside a step": (beside_another_step, TIMEOUT, {"retry": policy(1)}, 1),
    "a retry after the handler's failure": (beside_a_failing_handler, TIMEOUT, {"retry": policy(3, LATE)}, 3),
    "a replay that fails": (beside_a_failing_replay, PAUSE, {}, 1),
    "a replay for a marker": (beside_a_replay_for_a_marker, TIMEOUT, {"retry": policy(3, LATE)}, 3),
    "a pause in a task group": (in_a_task_group, PAUSE, {}, 1),
    "a pause": (alone, PAUSE, {}, 1),
    "a pause beside a step": (beside_another_step, PAUSE, {}, 1),
}


def run(name, boundary, *, resumes=False):
    """Lose the node at a boundary. Return the step's executions until the pause, and the boundaries."""
    body, error, options, _ = PROGRAMS[name]
    service = Service("payouts")
    EXECUTIONS.clear()
    REPLAYS.clear()

    async def transfer(notes=None) -> None:
        EXECUTIONS.append(1)
        if notes is not None:
            notes.append("tried")
        await asyncio.sleep(STEP_SECONDS)
        raise error

    @service.handler(**options)
    async def pay(ctx: Context) -> None:
        await body(ctx, transfer)

    async def story(rig):
        handle = await rig.client.send(pay)
        rig.cut_at(boundary)
        if boundary is not None:
            await rig.cut
            await rig.lose(node=True, app=False, seconds=0.2)
            rig.reconnect()
        if resumes:
            await asyncio.sleep(1)
            await handle.resume()
        await asyncio.sleep(60)
        assert [row.status for _, row in rig._node.processors[0].storage.scan(t.INVOCATIONS, b"")] == [Status.PAUSED]
        return len(EXECUTIONS), rig.boundaries

    return play(service, story)


@pytest.mark.slow
@short_and_long("stride", 3, 1)
@pytest.mark.parametrize("name", PROGRAMS)
@pytest.mark.sampled(4)
def test_no_loss_of_the_node_repeats_a_failed_execution(name, stride):
    expected, (executions, boundaries) = PROGRAMS[name][-1], run(name, None)
    assert executions == expected
    cuts = [(number, each) for number, each in enumerate(boundaries) if not re.search("flush|AWAITING_ON|CREDIT", each)]
    assert [(number, each) for number, each in cuts[::stride] if run(name, number)[0] > expected] == []


@pytest.mark.parametrize("name", ["one attempt", "one attempt beside a step", "a pause", "a pause beside a step"])
def test_a_resumed_invocation_runs_its_failed_step_again(name):
    assert run(name, None, resumes=True)[0] == 2


def test_quick_retries_do_not_put_a_suspension_off():
    service, attempts = Service("payouts"), set()

    async def transfer(attempt: int) -> None:
        attempts.add(attempt)
        await asyncio.sleep(STEP_SECONDS)
        if len(attempts) == 1:
            raise TIMEOUT

    @service.handler
    async def pay(ctx: Context) -> None:
        retry = RetryPolicy(max_attempts=1_000, initial_interval=timedelta(milliseconds=1), factor=1)
        await ctx.step(retry=retry)(transfer, ctx.attempt)

    async def story(rig):
        handle = await rig.client.send(pay)
        await until(lambda: attempts)
        (served,) = rig.app._served.values()
        served.session._attempts[0].half_close()
        await asyncio.wait_for(handle.result(), 10 * STEP_SECONDS)

    play(service, story)
    assert attempts == {1, 2}


@pytest.mark.parametrize("name", ["one attempt beside a step", "a pause beside a step"])
def test_a_worker_that_stops_does_not_wait_for_the_resume_of_a_paused_invocation(name):
    body, error, options, _ = PROGRAMS[name]
    service = Service("payouts")

    async def transfer() -> None:
        raise error

    @service.handler(**options)
    async def pay(ctx: Context) -> None:
        await body(ctx, transfer)

    async def story(rig):
        await rig.client.send(pay)
        await asyncio.sleep(1)
        (served,) = rig.app._served.values()
        return served.session._attempts, served.session.environment.steps.detached.awaits_adoption

    assert play(service, story) == ([], False)
