"""The smallest Holdfast app: run it with ``holdfast dev examples/greeter.py``."""

from __future__ import annotations

from holdfast import Context, ObjectContext, Service, VirtualObject, serve

greeter = Service("greeter")
counter = VirtualObject("counter")


@counter.handler
async def add(ctx: ObjectContext, n: int) -> int:
    """Calls run one at a time per key and the state is durable, so this needs no lock or database."""
    value = await ctx.get("value", int, 0) + n
    ctx.set("value", value)
    return value


def compose(name: str, times: int) -> str:
    """A stand-in for slow, random or remote work, whose result ``ctx.run`` records."""
    return f"Hello {name}, this is visit {times}"


@greeter.handler
async def greet(ctx: Context, name: str) -> str:
    times = await ctx.call(add[name], 1)
    return await ctx.run(compose, name, times)


if __name__ == "__main__":
    serve([greeter, counter])
