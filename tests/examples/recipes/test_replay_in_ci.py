"""The recipe for replay in CI passes with the code that wrote the journals, and fails with code that differs."""

import asyncio
from pathlib import Path

import pytest

from examples.recipes import deadline, replay_in_ci
from holdfast import Workflow, WorkflowContext
from holdfast.testing import Engine
from holdfast_proto import admin_pb2


async def export_a_waiting_order(directory: Path) -> None:
    async with Engine([deadline.delivery]) as engine:
        order = await engine.send(deadline.deliver["7"], 500)
        await engine.settle()
        detail = await engine.management.ask("GetInvocation", admin_pb2.GetInvocationRequest(id=order.id, whole=True))
    (directory / f"{order.id}.journal").write_bytes(detail.SerializeToString())


def test_only_code_that_differs_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(deadline, "paid", {})
    Path("tests/journals").mkdir(parents=True)
    asyncio.run(export_a_waiting_order(Path("tests/journals")))
    deadline.paid.clear()
    replay_in_ci.test_the_code_fits_the_recorded_orders()
    assert deadline.paid == {}

    changed = Workflow("delivery")

    @changed.main
    async def deliver(ctx: WorkflowContext, cents: int) -> None:
        await ctx.sleep("1m")

    monkeypatch.setattr(replay_in_ci, "delivery", changed)
    with pytest.raises(AssertionError, match="1 of 1 journals"):
        replay_in_ci.test_the_code_fits_the_recorded_orders()
