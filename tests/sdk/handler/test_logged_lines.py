"""What handlers log is kept with their invocation, and a careless line costs nobody the attempt."""

import logging

from holdfast import Context, Service
from holdfast.testing import Engine

careless = Service("careless")


@careless.handler
async def pay(ctx: Context, cents: int) -> int:
    ctx.log.info("paid", cents)  # an argument without a place for it
    return await ctx.run(charge, cents)


async def charge(cents: int) -> int:
    logging.getLogger("bank").warning("charged %d", "many")
    return cents


async def test_a_line_whose_arguments_do_not_fit_fails_nothing(monkeypatch):
    monkeypatch.setattr(logging, "raiseExceptions", False)
    async with Engine([careless]) as engine:
        assert await engine.call(pay, 5) == 5
