"""A handler reports its idle timers only to a node that has announced that it knows them."""

from __future__ import annotations

import pytest

from holdfast import Context, Service
from holdfast._handler.attempt.attempt import FEW_TIMERS_MAX
from holdfast.testing import Engine
from holdfast_partition_processor.invoker.attempt import attempt_opening
from holdfast_proto.journal.framing import FEATURES
from tests.sdk.testing.step_tools import pass_time


@pytest.mark.parametrize("timers", [1, FEW_TIMERS_MAX + 1])
@pytest.mark.parametrize("features", [6, FEATURES], ids=["0.9.0", "current"])
async def test_a_node_gets_idle_timers_only_if_it_has_announced_them(features, timers, monkeypatch) -> None:
    monkeypatch.setattr(attempt_opening, "FEATURES", features)
    service = Service("loans")

    @service.handler
    async def lend(ctx: Context) -> None:
        for _ in range(timers):
            ctx.sleep(600)
        await ctx.sleep(600)

    async with Engine([service], replay="never") as engine:
        await engine.send(lend)
        await pass_time(engine, 0)
        [served] = engine._driver.app._served.values()
        served.session.send_heartbeat()
        await pass_time(engine, 0)
        [stream] = served.node.streams.values()
        assert len(stream.user.idle_timers) == (timers if features > 6 else 0)
