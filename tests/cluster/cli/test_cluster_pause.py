"""`holdfast cluster pause` and `resume` on a real node with a real app."""

import urllib.request
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.cluster.real_node import start_node
from tests.waiting import eventually

APP = """
import asyncio, os, pathlib, holdfast
counter = holdfast.VirtualObject("counter")

async def wait_for_gate():
    pathlib.Path(os.environ["GATE"] + ".reached").touch()
    while not os.path.exists(os.environ["GATE"]):
        await asyncio.sleep(0.01)

@counter.handler
async def add(ctx):
    await ctx.run(wait_for_gate)
    await ctx.sleep(0.001)
    value = await ctx.get("value", int, 0) + 1
    ctx.set("value", value)
    return value

holdfast.serve([counter])
"""


@pytest.mark.slow
def test_a_pause_survives_a_restart_and_every_call_runs_once_after_it(tmp_path):
    (tmp_path / "app.py").write_text(APP)
    gate, node = tmp_path / "gate", start_node(tmp_path)
    with TemporaryDirectory() as sockets:  # A Unix socket's path is limited to 107 bytes.
        app = node.app(Path(sockets) / "app.sock", str(tmp_path / "app.py"), GATE=str(gate))

        def send(key):
            return node.client().request("POST", f"/counter/{key}/add/send").json()["invocationId"]

        def statuses():
            return {each["id"]: each["status"] for each in node.json("invocations", "list")["invocations"]}

        try:
            node.done("deployments", "register", f"unix:{sockets}/app.sock")
            assert node.done("cluster", "resume") == "the cluster was not paused"
            running, queued = send("a"), send("a")
            eventually(gate.with_suffix(".reached").exists, "the first call is in its step")
            assert node.json("cluster", "pause")["changed"] == [0, 1, 2, 3]
            gate.touch()
            late, killed = send("b"), send("c")
            node.done("invocations", "kill", killed, "--yes")

            node.process.stop()
            node = start_node(tmp_path)
            first_line, second_line = node.done("status").splitlines()[:2]
            assert first_line.startswith("PAUSED")
            assert "holdfast cluster resume" in second_line
            with urllib.request.urlopen(f"http://127.0.0.1:{node.admin}/metrics", timeout=60) as page:
                assert b'holdfast_partition_paused{partition="3"} 1' in page.read()
            assert node.done("cluster", "resume", "--dry-run") == "would resume 4 of 4 partitions"
            assert "completed" not in [statuses()[each] for each in (running, queued, late)]
            assert "the cluster is paused" in node.done("invocations", "why", late)

            assert node.json("cluster", "resume")["changed"] == [0, 1, 2, 3]
            results = [
                node.client().request("GET", f"/restate/invocation/{each}/attach") for each in (running, queued, late)
            ]
            assert [each.json() for each in results] == [1, 2, 1]
            assert "PAUSED" not in node.done("status")
        finally:
            app.stop()
            node.process.stop()
