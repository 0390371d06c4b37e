"""Handlers that do what a drawn program says: all that can be done in the lane, and much that can't. Apart from
`tests.programs`, as each thing is here in each of the forms that the lane tells apart."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar

from holdfast import Context, ObjectContext, Service, SharedContext, TerminalError, VirtualObject

drawn = Service("drawn")
drawn_state = VirtualObject("drawn_state")
VARIABLE: ContextVar[str] = ContextVar("variable", default="none")


async def double(n: int) -> int:
    return 2 * n


def triple(n: int) -> int:
    return 3 * n


async def waits(n: int) -> int:
    await asyncio.sleep(0.01)
    return n


async def fails(n: int) -> int:
    raise TerminalError(f"no {n}", code=402)


async def sees_variable() -> str:
    seen = VARIABLE.get()
    VARIABLE.set("the step's own")
    return seen


@drawn.handler
async def does(ctx: Context, program: list[list[object]]) -> list[object]:
    """What the program says, one after the other; how each ended is in the result."""
    seen: list[object] = []
    for place, (kind, n) in enumerate(program):
        if n % 2:
            ctx.log.warning("%d: %s", place, kind)
        try:
            seen.append(await OPERATIONS[kind](ctx, n))
        except TerminalError as error:
            seen.append(error.message)
            if n % 3 == 0:
                raise
    return seen


async def caught_twice(ctx: Context, n: int) -> object:
    """Whatever keeps a handler from going on is none of its business."""
    try:
        return await OPERATIONS["both"](ctx, n)
    except BaseException:  # noqa: BLE001 - as some programs do
        return await ctx.run(double, n)


async def finally_runs(ctx: Context, n: int) -> object:
    try:
        return await ctx.run(fails if n % 2 else double, n)
    finally:
        await ctx.run(triple, n)


async def together(ctx: Context, n: int) -> object:
    return await asyncio.gather(ctx.run(double, n), ctx.run(triple, n))


async def begun_before(ctx: Context, n: int) -> object:
    first, second = ctx.run(double, n), ctx.run(triple, n)
    return [await second, await first]


async def known(ctx: Context, n: int) -> object:
    return [ctx.id, ctx.random.random(), str(ctx.uuid()), ctx.attempt, dict(ctx.headers), len(ctx.body) > 0]


async def variable(ctx: Context, n: int) -> object:
    before = VARIABLE.get()
    VARIABLE.set(f"{n}")
    return [before, await ctx.run(sees_variable)]


async def turn(ctx: Context, n: int) -> object:
    await asyncio.sleep(0)
    return n


async def text(ctx: Context, n: int) -> object:
    return await ctx.run(str.__mul__, "x", n * 5_000)


@drawn.handler
async def echo(ctx: Context, said: object) -> object:
    return said


async def calls(ctx: Context, n: int) -> object:
    """The second is awaited first, and nobody awaits the third."""
    first, second, third = (ctx.call(echo, [n, number]) for number in range(3))
    return [await second, third.done() and None, await first, await first.invocation_id]


async def call_and_step(ctx: Context, n: int) -> object:
    begun = ctx.call(echo, n)
    return [await ctx.run(waits, n), await begun]


async def sends(ctx: Context, n: int) -> object:
    sent = ctx.send(echo, n, delay=n % 2)
    await ctx.run(double, n)
    return n % 3 and await sent.invocation_id


async def given_a_future(ctx: Context, n: int) -> object:
    return await ctx.call(echo, ctx.call(echo, n))


async def counts(ctx: ObjectContext, n: int) -> object:
    count = await ctx.get(f"{n % 3}", int, 0)
    ctx.set(f"{n % 3}", count + n)
    ctx.log.warning("it was %d", count)
    return [count, await ctx.get(f"{n % 3}", int), await ctx.get("absent", str)]


async def clears(ctx: ObjectContext, n: int) -> object:
    ctx.clear(f"{n % 3}" if n % 2 else None)
    return await ctx.keys()


async def keeps_for_a_time(ctx: ObjectContext, n: int) -> None:
    ctx.set("passing", n, ttl=n + 1)


async def keeps_much(ctx: ObjectContext, n: int) -> None:
    ctx.set("much", "x" * n * 2_000)


async def misfits(ctx: ObjectContext, n: int) -> object:
    """What is stored does not fit the type that is asked for."""
    ctx.set("text", "text")
    return await ctx.get("text", int) if n < 3 else None


async def sets_beside_steps(ctx: ObjectContext, n: int) -> object:
    """What it sets is not told before one of the steps has ended."""
    slow, quick = ctx.run(waits, n), ctx.run(double, n)
    ctx.log.warning("both run")
    ctx.set("beside", n)
    ctx.log.warning("%d is set", n)
    found = [await quick]
    ctx.log.warning("one has ended")
    ctx.set("beside", n + 1)
    ctx.log.warning("%d is set", n + 1)
    return [*found, await slow]


STATE = {
    "beside": sets_beside_steps,
    "counts": counts,
    "clears": clears,
    "for a time": keeps_for_a_time,
    "much": keeps_much,
    "misfits": misfits,
    "reads": lambda ctx, n: ctx.get(f"{n % 3}", int),
    "names": lambda ctx, n: ctx.keys(),
}


async def gathers(ctx: Context, n: int) -> object:
    several = [
        ctx.call(echo, n),
        ctx.run(triple if n % 2 else waits, n),
        ctx.run(double, n),
        ctx.send(echo, n).invocation_id,
    ]
    if n % 5 == 0:
        several.insert(1, ctx.call(echo, f"no {n}"))
    try:
        return await asyncio.gather(*several)
    except TerminalError as error:
        return [error.message, await several[-1], await ctx.run(double, n)]


async def gathers_errors(ctx: Context, n: int) -> object:
    found = await asyncio.gather(ctx.call(echo, "no"), ctx.call(echo, n), return_exceptions=True)
    return [str(each) for each in found]


async def gathers_its_own(ctx: Context, n: int) -> object:
    return await asyncio.gather(calls(ctx, n), counts_steps(ctx, n))


async def counts_steps(ctx: Context, n: int) -> int:
    return sum([await ctx.run(double, each) for each in range(n % 4)])


async def step_beside(ctx: Context, n: int) -> object:
    """One that runs while the handler does other things."""
    slow = ctx.run(waits, n)
    found = [await ctx.call(echo, n), await ctx.run(double, n)]
    ctx.log.warning("beside")
    return [*found, await slow] if n % 3 else found


OPERATIONS = {
    "async": lambda ctx, n: ctx.run(double, n),
    "thread": lambda ctx, n: ctx.run(triple, n),
    "options": lambda ctx, n: ctx.step(name=f"step {n}", timeout=9, type=int)(lambda: double(n)),
    "waits": lambda ctx, n: ctx.run(waits, n),
    "fails": lambda ctx, n: ctx.run(fails, n),
    "sleeps": lambda ctx, n: ctx.sleep(n),
    "both": together,
    "begun": begun_before,
    "caught": caught_twice,
    "finally": finally_runs,
    "known": known,
    "variable": variable,
    "turn": turn,
    "text": text,
    "call": lambda ctx, n: ctx.call(echo, n),
    "call fails": lambda ctx, n: ctx.call(echo, f"no {n}"),
    "calls": calls,
    "call and step": call_and_step,
    "sends": sends,
    "given": given_a_future,
    "gathers": gathers,
    "gathers errors": gathers_errors,
    "gathers its own": gathers_its_own,
    "step beside": step_beside,
    **STATE,
}
USUAL = (
    *("async", "thread", "options", "waits", "known", "variable", "text"),
    *("call", "call fails", "calls", "call and step", "sends", "counts", "reads", "names"),
    *("both", "begun", "gathers", "gathers errors", "step beside"),
)


@drawn_state.handler
async def does_with_state(ctx: ObjectContext, program: list[list[object]]) -> list[object]:
    return await does(ctx, program)


@drawn_state.shared
async def does_beside(ctx: SharedContext, program: list[list[object]]) -> list[object]:
    return await does(ctx, program)


DOES = (does, does_with_state["Ada"], does_beside["Ada"])
