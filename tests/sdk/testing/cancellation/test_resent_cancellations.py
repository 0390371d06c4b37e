"""A cancellation that is resent after a lost response is not a second one, which would interrupt the cleanup."""

from __future__ import annotations

import pytest

from holdfast import Cancelled, Context, Service
from holdfast.testing import Engine
from holdfast_proto import ingress_pb2 as pb

jobs = Service("jobs")


@jobs.handler
async def count_cancellations(ctx: Context, takes_checkpoints: bool, count: int = 0) -> int:
    async def wait(count: int) -> int:
        try:
            await ctx.sleep("1h")
        except Cancelled:
            if takes_checkpoints:
                await ctx.checkpoint(True, count + 1)
            return await wait(count + 1)
        return count

    return await wait(count)


@pytest.mark.parametrize("takes_checkpoints", [False, True])
async def test_cancellations_with_one_token_count_once(takes_checkpoints: bool) -> None:
    async with Engine([jobs]) as engine:
        run = await engine.send(count_cancellations, takes_checkpoints)
        for token in (b"a", b"a", b"b", b"a", b"", b""):
            await engine.settle()
            await engine._connection.cancel(pb.AttachRequest(invocation_id=run.id, cancel_token=token))
        assert await run.result() == 4
