"""An unannotated task whose result is no JSON succeeds. Its caller can wait for it, but can't use the result."""

import asyncio
import inspect
from functools import partial
from typing import Any

import pytest

from holdfast import Context, InvalidValue, Service
from holdfast.testing import Engine, HandlerFailed, SyncEngine

LOST = "jobs/load has succeeded, but its result is no JSON"


def jobs_with(caller: Any = None, *, is_annotated: bool = False) -> tuple[Service, Any, list[int]]:
    jobs, runs = Service("jobs"), list[int]()

    def load():
        runs.append(1)
        return object()

    def annotated() -> None:
        runs.append(1)

    task = jobs.task(name="load")(annotated if is_annotated else load)

    async def calls(ctx: Context) -> Any:
        return await caller(ctx, task)

    def calls_blocking(ctx: Context) -> Any:
        return caller(ctx, task)

    if caller is not None:
        jobs.handler(name="calls")(calls if inspect.iscoroutinefunction(caller) else calls_blocking)
    return jobs, task, runs


async def assigns(ctx, task):
    user = await ctx.call(task)
    return [user]


async def branches(ctx, task):
    return [1] if await ctx.call(task) else [None]


async def attaches(ctx, task):
    return [await ctx.attach(task, idempotency_key=await sent(ctx, task))]


async def sent(ctx, task):
    await ctx.call(task, idempotency_key="k")
    return "k"


def assigns_blocking(ctx, task):
    user = ctx.call(task).result()
    return [user]


@pytest.mark.parametrize("caller", [assigns, branches, attaches, assigns_blocking])
async def test_a_handler_that_uses_the_result_pauses_until_the_task_is_annotated(caller: Any) -> None:
    jobs, _, runs = jobs_with(caller)
    async with Engine([jobs]) as engine:
        with pytest.raises(HandlerFailed, match=LOST):
            await engine.call_by_name("jobs", "calls")
        await engine.advance("1d")
        [paused] = [each async for each in engine.invocations(status="paused")]
        corrected, _, repeats = jobs_with(caller, is_annotated=True)
        await engine.deploy([corrected], take_over=True)
        await engine.resume(paused.id, on="latest")
        assert await engine.attach(paused.id) == [None]
    assert (runs, repeats) == ([1], [])


async def by_name(ctx, task, kind):
    return [await ctx.call_by_name("jobs", "load", type=kind)]


async def by_id(ctx, task, kind):
    return [await ctx.attach(await ctx.send(task).invocation_id, kind)]


async def as_output(ctx, task, kind):
    await (call := ctx.call(task, idempotency_key="k"))
    return [await ctx.output(await call.invocation_id, kind)]


@pytest.mark.parametrize("caller", [by_name, by_id, as_output])
async def test_a_handler_that_uses_the_result_by_name_pauses_until_it_asks_for_none(caller: Any) -> None:
    jobs, _, runs = jobs_with(partial(caller, kind=Any))
    async with Engine([jobs]) as engine:
        with pytest.raises(HandlerFailed, match=LOST):
            await engine.call_by_name("jobs", "calls")
        await engine.advance("1d")
        [paused] = [each async for each in engine.invocations(status="paused")]
        await engine.deploy([jobs_with(partial(caller, kind=None))[0]], take_over=True)
        await engine.resume(paused.id, on="latest")
        assert await engine.attach(paused.id) == [None]
    assert runs == [1]


async def waits(ctx, task):
    await ctx.call(task)
    await ctx.call_by_name("jobs", "load")
    await asyncio.gather(ctx.call(task), ctx.call(task))
    _ = await ctx.call(task)
    future = ctx.call(task)
    await future
    return await ctx.call(task)


def waits_blocking(ctx, task):
    ctx.call(task).result()
    ctx.call_by_name("jobs", "load").result()
    [each.result() for each in (ctx.call(task), ctx.call(task))]
    _ = ctx.call(task).result()
    future = ctx.call(task)
    future.result()
    return ctx.call(task).result()


@pytest.mark.parametrize("caller", [waits, waits_blocking])
async def test_a_handler_can_wait_for_the_task(caller: Any) -> None:
    jobs, _, runs = jobs_with(caller)
    async with Engine([jobs]) as engine:
        assert await engine.call_by_name("jobs", "calls") is None
    assert len(runs) == 7


async def test_a_client_can_wait_but_not_use_the_result() -> None:
    jobs, task, _ = jobs_with()
    async with Engine([jobs]) as engine:
        job = await engine.send(task)
        await job.result()
        assert await asyncio.gather(job.result()) == [None]
        assert await engine.attach(job.id, bytes) == b"null"
        for read in (job.result, job.output, lambda: engine.call(task), lambda: engine.attach(job.id)):
            with pytest.raises(InvalidValue, match=LOST):
                print(await read())


def test_a_blocking_client_can_wait_but_not_use_the_result() -> None:
    jobs, task, _ = jobs_with()
    with SyncEngine([jobs]) as engine:
        job = task.send()
        job.result()
        engine.call(task)
        assert [each.result() for each in (job, job)] == [None, None]
        for use in (
            lambda: print(job.result()),
            lambda: not job.output(),
            lambda: engine.call(task) is None,
            lambda: engine.call_by_name("jobs", "load").name,
            lambda: f"{engine.attach(job.id)}",
            lambda: {"user": engine.output(job.id)},
        ):
            with pytest.raises(InvalidValue, match=LOST):
                use()
