"""`holdfast invocations reset` on a real node: for one invocation, as a job, and beneath a workflow's restart."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster.real_node import RealNode

APP = """
import asyncio, os
from holdfast import Context, Service, TerminalError, Workflow, WorkflowContext, serve

orders = Workflow(os.environ["NAME"])

def charge(key: str) -> None:
    with open(os.environ["CHARGES"], "a") as charges:
        print(key, file=charges)

def ship() -> str:
    if not os.path.exists(os.environ["FIXED"]):
        raise TerminalError("unknown carrier")
    return "shipped"

@orders.main
async def place(ctx: WorkflowContext) -> str:
    await ctx.run(charge, ctx.key)
    return await ctx.run(ship)

payroll = Service(os.environ["NAME"] + "_payroll")

@payroll.handler
async def pay(ctx: Context) -> list:
    results = await asyncio.gather(ctx.run(ship), ctx.run(charge, "paid"), return_exceptions=True)
    await ctx.run(charge, "report")
    if isinstance(results[0], TerminalError):
        raise TerminalError("one has failed")
    return results

serve([orders, payroll])
"""


@pytest.mark.discards_work
def test_failed_workflows_are_reset_by_id_by_filter_and_by_restart(real: RealNode, key: str, tmp_path: Path) -> None:
    name, charges, fixed = f"orders_{key}".replace("-", "_"), tmp_path / "charges", tmp_path / "fixed"
    (tmp_path / "app.py").write_text(APP)
    socket = real.directory / f"{key[:8]}.sock"
    app = real.app(socket, str(tmp_path / "app.py"), NAME=name, CHARGES=str(charges), FIXED=str(fixed))
    try:
        real.done("deployments", "register", f"unix:{socket}")
        ids = [real.cli("call", f"{name}/{each}/place", "--json").json["invocation_id"] for each in "abc"]
        fixed.touch()
        assert real.cli("invocations", "reset", ids[0], "--from", "shipp").code == 2
        assert "would reset" in real.done("invocations", "reset", ids[0], "--dry-run")
        earlier = real.json("invocations", "reset", ids[0], "--from", "ship")["earlier_run_id"]
        assert real.done("invocations", "restart", ids[1], "--keep-through", "2") == ids[1]
        for each in ids[:2]:
            assert real.done("invocations", "attach", each) == '"shipped"'
        refused = real.cli("invocations", "reset", *ids[:2], "--from", "ship", "--rate", "100/s")
        assert [refused.err.count(f"holdfast: {each}: ") for each in ids[:2]] == [1, 1], refused.err

        assert real.json("invocations", "reset", "--service", name, "--dry-run")["ids"] == [ids[2]]
        report = real.json("invocations", "reset", "--service", name, "--yes")
        assert (report["done"], report["failed"]) == ([ids[2]], []), "earlier runs are not selected"
        assert real.done("invocations", "attach", ids[2]) == '"shipped"'
        assert charges.read_text().split() == ["a", "b", "c"]
        listed = real.json("invocations", "list", "--service", name)["invocations"]
        assert len(listed) == 2 * len(ids)
        assert earlier in real.done("invocations", "describe", ids[0])
        shown = real.done("invocations", "describe", earlier)
        assert ids[0] in shown
        assert "unknown carrier" in shown
        real.done("invocations", "purge", ids[0])
        assert real.cli("invocations", "describe", earlier).code == 3

        fixed.unlink()
        charges.unlink()
        payroll = real.cli("call", f"{name}_payroll/pay", "--json").json["invocation_id"]
        fixed.touch()
        only_failed = "invocations", "reset", "--only-failed", "--force"
        for misuse in (
            [payroll, ids[1]],
            ["--service", name, "--yes"],
            [payroll, "--detach"],
            [payroll, "--from", "1"],
        ):
            assert real.cli(*only_failed, *misuse).code == 2
        assert real.json(*only_failed, payroll, "--dry-run")["repeated_steps"] == ["ship", "charge"]
        real.done(*only_failed, payroll)
        assert "shipped" in real.done("invocations", "attach", payroll)
        assert charges.read_text().split() == ["paid", "report", "report"]
    finally:
        app.stop()
