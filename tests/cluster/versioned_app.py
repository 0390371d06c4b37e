"""An app with one service, whose version is chosen by environment variables.

SERVICE is its name, ANSWER is its handler's result, and KIND selects the kind of service.
"""

from __future__ import annotations

import os
import time

from holdfast import Context, ObjectContext, Service, TerminalError, VirtualObject, serve

NAME, ANSWER = os.environ["SERVICE"], os.environ["ANSWER"]
served: Service | VirtualObject

if os.environ.get("KIND") == "object":
    served = thing = VirtualObject(NAME)

    @thing.handler
    async def say(ctx: ObjectContext) -> str:
        return ANSWER

else:
    served = service = Service(NAME)

    @service.handler(name="say")
    async def say_it(ctx: Context) -> str:
        return ANSWER

    @service.handler(inactivity_timeout=0)
    async def wait(ctx: Context) -> str:
        """Finish in the version that started it, whatever is registered meanwhile."""
        word = await ctx.awakeable(str)
        return f"{ANSWER}: {word}"

    @service.handler
    async def ask(ctx: Context) -> str:
        return await ctx.call(wait)

    @service.handler
    async def pay(ctx: Context, by: str) -> str:
        """Run two steps that return their time. A version whose ANSWER is "broken" fails between them."""
        first = await ctx.run(time.time_ns)
        if ANSWER == "broken":
            raise TerminalError("no receipt")
        return f"{by} {first} {await ctx.run(time.time_ns)}"


if __name__ == "__main__":
    serve([served])
