"""Code that takes over without a check does not go on past a wait for a signal that it has lost."""

import asyncio

import pytest

from holdfast import Cancelled, TerminalError, Workflow, WorkflowContext
from holdfast.testing import Engine


async def approval(ctx):
    return await ctx.signal("approval", bool)


async def nothing(ctx):
    return True


async def receipt(ctx):
    return await ctx.signal("receipt", bool)


async def checkpoint(ctx):
    await ctx.checkpoint()


async def patched(ctx):
    return ctx.patched("no approval") or await approval(ctx)


def release(paid, approve, **options):
    claims = Workflow("claims", **options)

    @claims.main
    async def claim(ctx: WorkflowContext) -> None:
        await ctx.run(int)
        if await approve(ctx):
            await ctx.run(paid.append, ctx.key, name="pay")

    return [claims]


async def rejected_after_release(engine, services):
    sent = await engine.send_by_name("claims", "claim", key="a")
    await engine.advance(3_600)
    await engine.deploy(services, take_over=True)
    await engine.signal(sent.id, "approval", False)
    await engine.advance(3_600)
    return sent


@pytest.mark.parametrize("changed", [nothing, receipt, checkpoint])
async def test_a_rejected_claim_is_not_paid_and_ends_when_the_wait_is_back(changed):
    async with Engine(release(paid := [], approval), replay="never") as engine:
        sent = await rejected_after_release(engine, release(paid, changed))
        assert 'signal "approval"' in (await engine.status(sent.id)).last_failure
        await engine.crash("node")
        await engine.deploy(release(paid, approval), take_over=True)
        await engine.resume(sent.id)
        await sent.result()
    assert paid == []


async def test_only_a_resume_that_names_the_code_goes_on_without_the_wait():
    async with Engine(release(paid := [], approval), replay="never") as engine:
        sent = await rejected_after_release(engine, release(paid, nothing))
        await engine.resume(sent.id)
        await engine.advance(3_600)
        assert paid == []
        await engine.resume(sent.id, on="latest")
        await sent.result()
    assert paid == ["a"]


async def test_a_patch_decides_for_the_runs_that_wait():
    async with Engine(release(paid := [], approval), replay="never") as engine:
        await (await rejected_after_release(engine, release(paid, patched))).result()
    assert paid == ["a"]


async def test_the_wait_of_a_lost_attempt_counts_too():
    async with Engine(release(paid := [], approval, inactivity_timeout="1d"), replay="never") as engine:
        sent = await engine.send_by_name("claims", "claim", key="a")
        await engine.advance(5)
        await engine.crash()
        await engine.deploy(release(paid, nothing), take_over=True)
        await engine.advance(3_600)
        assert (paid, 'signal "approval"' in (await engine.status(sent.id)).last_failure) == ([], True)


async def test_a_wait_that_the_run_has_passed_may_be_removed():
    def failing(*, waits):
        claims = Workflow("claims", inactivity_timeout=0)

        @claims.main
        async def claim(ctx: WorkflowContext) -> float:
            if waits:
                await approval(ctx)
            await ctx.run(int)
            return 1 / (not waits)

        return [claims]

    async with Engine(failing(waits=True), replay="never") as engine:
        sent = await engine.send_by_name("claims", "claim", key="a")
        await engine.advance(5)
        await engine.signal(sent.id, "approval", True)
        await engine.advance(5)
        await engine.deploy(failing(waits=False), take_over=True)
        await engine.resume(sent.id)
        assert await sent.result() == 1


async def test_a_wait_before_a_checkpoint_is_not_required_after_it():
    rounds = Workflow("rounds", inactivity_timeout=0)

    @rounds.main
    async def run(ctx: WorkflowContext, is_approved: bool) -> int:
        if not is_approved:
            await ctx.checkpoint(await approval(ctx))
        return await ctx.run(int)

    async with Engine([rounds], replay="never") as engine:
        sent = await engine.send(run["a"], False)
        await engine.advance(3_600)
        await engine.signal(sent.id, "approval", True)
        assert await sent.result() == 0


@pytest.mark.parametrize("is_back", [False, True])
async def test_a_cancellation_ends_the_stopped_run(is_back):
    async with Engine(release(paid := [], approval), replay="never") as engine:
        sent = await engine.send_by_name("claims", "claim", key="a")
        await engine.advance(3_600)
        await engine.deploy(release(paid, nothing), take_over=True)
        await engine.resume(sent.id)
        await engine.advance("1d")
        assert (await sent.status()).status == "paused"
        if is_back:
            await engine.deploy(release(paid, approval), take_over=True)
        await engine.cancel(sent.id)
        await engine.advance(3_600)
        assert (await sent.status()).completed
        with pytest.raises(TerminalError) as raised:
            await sent.result()
    assert (paid, raised.value.code, "does not wait" in str(raised.value)) == ([], Cancelled().code, not is_back)


async def test_unchanged_code_is_not_checked():
    async def if_required(ctx):
        return not required or await approval(ctx)

    required = True
    async with Engine(release(paid := [], if_required), replay="never") as engine:
        sent = await engine.send_by_name("claims", "claim", key="a")
        await engine.advance(3_600)
        required = False
        await engine.deploy(release(paid, if_required), take_over=True)
        await engine.resume(sent.id)
        assert await sent.result() is None


@pytest.mark.parametrize("is_released", [False, True])
async def test_a_crash_in_a_step_beside_a_wait_loses_no_wait(is_released):
    def beside(other):
        async def approve(ctx):
            return all(await asyncio.gather(approval(ctx), ctx.run(work))) and await other(ctx)

        return approve

    async def work() -> bool:
        began.set()
        return await crashed.wait()

    async def changed(ctx):
        return "yes"

    began, crashed = asyncio.Event(), asyncio.Event()
    async with Engine(release(paid := [], beside(nothing)), replay="never") as engine:
        sent = await engine.send_by_name("claims", "claim", key="a")
        await began.wait()
        await engine.crash()
        crashed.set()
        if is_released:
            await engine.deploy(release(paid, beside(changed)), take_over=True)
        await engine.signal(sent.id, "approval", True)
        await sent.result()
    assert paid == ["a"]


@pytest.mark.parametrize("is_released", [False, True])
async def test_a_validator_may_refuse_a_waiting_update_on_its_second_run(is_released):
    def desk(other):
        desks = Workflow("desks")

        @desks.main
        async def run(ctx: WorkflowContext) -> bool:
            await ctx.handle_updates([], timeout="1d")
            return bool(await other(ctx))

        @desks.update
        async def pay(ctx: WorkflowContext, variables: list) -> None:
            await approval(ctx)

        @pay.validator
        def check(variables: list) -> None:
            if not is_open:
                raise ValueError("the desk is closed")

        return [desks]

    async def changed(ctx):
        return "yes"

    is_open = True
    async with Engine(desk(nothing)) as engine:
        sent = await engine.send_by_name("desks", "run", key="a")
        await engine.send_by_name("desks", "pay", key="a")
        await engine.advance("5m")
        is_open = False
        if is_released:
            await engine.deploy(desk(changed), take_over=True)
        await engine.signal(sent.id, "approval", True)
        assert await sent.result() is True
