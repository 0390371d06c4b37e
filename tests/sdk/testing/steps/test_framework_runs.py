"""How long a handler waits for the steps that a framework has cancelled. The steps run on virtual time."""

import asyncio
from contextlib import suppress

import pytest

from holdfast import Context, Service, TerminalError
from holdfast.adapters import FrameworkRun
from tests.cluster.troubles.watched_rig import play
from tests.sdk.testing.steps.test_wait_table import SOON, fail, first_attempt, give_up, now, refuse


async def failing_run(ctx, sibling):
    with FrameworkRun().entered():
        task = asyncio.create_task(sibling())
        try:
            await ctx.sleep(2)
            await ctx.run(refuse)
        finally:
            task.cancel()


def seconds_until_failure(tmp_path, body, *, cancels=False):
    """``body`` gets the context, and a function that blocks a thread for some seconds."""
    service, rigs, found = Service("jobs", retry=SOON), [], []

    @service.handler
    async def job(ctx: Context) -> None:
        await body(ctx, rigs[0].threads.sleep)

    async def scenario(rig):
        rigs.append(rig)
        await rig.deploy([service], take_over=False)
        sent = await rig.client.send(job)
        await asyncio.sleep(1)
        if cancels:
            await sent.cancel()
        with pytest.raises(TerminalError):
            await sent.result()
        found.append(round(now(), -1))

    play(scenario, 0, tmp_path)
    return found[0]


@pytest.mark.parametrize(("seconds", "waited"), [(200, 200), (1_000, 300)])
def test_the_end_and_a_retry_wait_for_a_sibling_for_five_minutes(tmp_path, seconds, waited):
    async def ends(ctx, block):
        async def sibling():
            await ctx.run(block, seconds)

        await failing_run(ctx, sibling)

    async def is_retried(ctx):
        with suppress(TerminalError):
            await ends(ctx, asyncio.sleep)
        await fail()

    (tmp_path / "retry").mkdir()
    assert (seconds_until_failure(tmp_path, ends), first_attempt(tmp_path / "retry", is_retried)) == (waited, waited)


def test_the_end_waits_for_the_thread_that_a_sibling_has_left_in_an_earlier_attempt(tmp_path):
    outages = [ConnectionError()]

    async def fail_once(changed: list[int]) -> None:
        changed.append(1)
        if outages:
            raise outages.pop()

    async def body(ctx, block):
        async def sibling():
            await ctx.run(block, 200)

        try:
            await failing_run(ctx, sibling)
        finally:
            await ctx.run(fail_once, [])

    assert seconds_until_failure(tmp_path, body) == 200


def test_the_end_does_not_wait_again_for_a_step_that_has_outlasted_a_cancellation(tmp_path):
    async def body(ctx, block):
        async def call():
            await ctx.run(block, 1_000)

        with FrameworkRun().entered():
            try:
                await asyncio.create_task(call())
            except TerminalError:
                raise TerminalError("the framework's own error") from None

    assert seconds_until_failure(tmp_path, body, cancels=True) == 300


def test_a_cancellation_is_no_failure_of_a_run(tmp_path):
    async def body(ctx, block):
        async def call():
            await give_up(ctx.run(block, 200))
            await ctx.sleep(999)

        with FrameworkRun().entered():
            await asyncio.create_task(call())

    assert seconds_until_failure(tmp_path, body, cancels=True) == 0


@pytest.mark.parametrize("is_inside", [False, True])
def test_a_timeout_of_the_handler_is_no_failure_of_a_run(tmp_path, is_inside):
    async def body(ctx, block):
        async def call():
            await ctx.run(block, 200)

        with suppress(TimeoutError):
            async with asyncio.timeout(None if is_inside else 2):
                with FrameworkRun().entered():
                    await asyncio.wait_for(asyncio.create_task(call()), 2 if is_inside else None)
        raise TerminalError("too slow")

    assert seconds_until_failure(tmp_path, body) == 0
