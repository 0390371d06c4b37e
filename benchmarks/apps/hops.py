"""The app of `hops.py`. Its handlers belong to an object, so that the caller's key chooses their partition."""

from __future__ import annotations

from benchmarks.apps.standard import SERVICES, greet, reserve, step
from holdfast import Limit, ObjectContext, VirtualObject, saga, serve

probe = VirtualObject("probe")


@probe.handler
async def steps(ctx: ObjectContext, count: int) -> None:
    for _ in range(count):
        await ctx.run(step, ctx.key)


@probe.handler
async def saga_steps(ctx: ObjectContext, count: int) -> None:
    async with saga(ctx):
        for _ in range(count):
            await ctx.run(step, ctx.key)


@probe.handler
async def limited_step(ctx: ObjectContext, limit: str) -> None:
    await ctx.step(limit=Limit(name=limit, rate="1000/s"))(step, ctx.key)


@probe.handler
async def call_service(ctx: ObjectContext, name: str) -> None:
    await ctx.call(greet, name)


@probe.handler
async def call_object(ctx: ObjectContext, sku: str) -> None:
    await ctx.call(reserve[sku], 1)


if __name__ == "__main__":
    serve([*SERVICES, probe])
