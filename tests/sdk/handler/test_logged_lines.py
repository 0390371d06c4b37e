"""A malformed log call in a handler or step does not fail the attempt."""

import logging

from holdfast import Context, Service
from holdfast.testing import Engine

careless = Service("careless")


@careless.handler
async def pay(ctx: Context, cents: int) -> int:
    ctx.log.info("paid", cents)  # an argument without a placeholder
    return await ctx.run(charge, cents)


async def charge(cents: int) -> int:
    logging.getLogger("bank").warning("charged %d", "many")
    return cents


async def test_log_call_with_mismatched_arguments_does_not_fail_the_call(monkeypatch):
    monkeypatch.setattr(logging, "raiseExceptions", False)
    async with Engine([careless]) as engine:
        assert await engine.call(pay, 5) == 5
