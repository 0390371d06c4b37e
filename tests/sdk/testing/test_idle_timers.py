"""A handler reports its idle timers when it blocks, or with the heartbeat if there are many."""

from __future__ import annotations

import pytest

from holdfast import Context, Service
from holdfast._handler.attempt.phases.running import FEW_TIMERS_MAX
from holdfast.testing import Engine
from tests.sdk.testing.step_tools import pass_time


@pytest.mark.parametrize("timers", [1, FEW_TIMERS_MAX + 1])
async def test_the_node_gets_the_idle_timers(timers) -> None:
    service = Service("loans")

    @service.handler
    async def lend(ctx: Context) -> None:
        for _ in range(timers):
            _ = ctx.sleep(600)
        await ctx.sleep(600)

    async with Engine([service], replay="never") as engine:
        await engine.send(lend)
        await pass_time(engine, 0)
        [served] = engine._driver.app._served.values()
        served.session.send_heartbeat()
        await pass_time(engine, 0)
        [stream] = served.node.streams.values()
        assert len(stream.user.report.idle_timers) == timers
