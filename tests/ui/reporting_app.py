"""An app whose steps report details, progress and a weight."""

from __future__ import annotations

import asyncio

from holdfast import (
    Context,
    Limit,
    RetryableError,
    RetryPolicy,
    Service,
    record_progress,
    serve,
    set_step_details,
    settle_weight,
)

agents = Service("agents")
TOKENS = Limit(name="tokens", rate="1000/h")


async def ask(model: str) -> None:
    set_step_details(model=model, input_tokens=812)
    settle_weight(700)


async def export(position: str) -> None:
    await record_progress({"at": position})
    await asyncio.Event().wait()


async def throttled() -> None:
    raise RetryableError("busy", after="1h")


@agents.handler
async def work(ctx: Context, text: str) -> None:
    await ctx.step(limit=TOKENS, weight=900)(ask, text)
    await asyncio.gather(
        ctx.run(export, text),
        ctx.step(limit=TOKENS, weight=50, pause_limit=True, retry=RetryPolicy(max_attempts=2))(throttled),
        ctx.step(limit=TOKENS, weight=600)(ask, text),
    )


if __name__ == "__main__":
    serve([agents])
