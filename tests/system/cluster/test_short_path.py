"""Follows the end of the manual's short path: three secured nodes run the tutorial's workflow, and serve metrics."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.harness.processes import Process, free_ports
from tests.repository.documents import blocks
from tests.repository.sources import ROOT
from tests.waiting import eventually

SECONDS_MAX = 120


def block_with(text: str, page: str) -> str:
    [found] = [block.text for block in blocks(ROOT / "docs" / page) if text in block.text]
    return found


@pytest.mark.slow(20)
@pytest.mark.needs("openssl", "curl")
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has 127.0.0.2 without any set-up")
def test_the_bookshop_runs_on_three_secured_nodes(tmp_path: Path) -> None:
    port = free_ports(4)
    environment = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}

    def rehearsed(script: str) -> str:
        return script.replace("10.0.0.", "127.0.0.").replace(":8081", f":{port + 1}").replace(":9070", f":{port + 2}")

    def run(script: str) -> str:
        command = ["sh", "-euc", rehearsed(script)]
        return subprocess.check_output(command, cwd=tmp_path, env=environment, text=True, timeout=SECONDS_MAX)

    def start(name: str, script: str) -> Process:
        process = Process(name, ["sh", "-euc", rehearsed(script)], tmp_path / f"{name}.log", environment, tmp_path)
        process.start()
        running.callback(process.kill)
        return process

    (tmp_path / "bookshop.py").write_text(block_with("stock = VirtualObject", "start/tutorial-workflow.md"))
    run(block_with("authority()", "operations/security.md"))
    run(block_with("> admin.token", "operations/security.md"))
    run(block_with("cluster init", "operations/cluster.md").strip() + ' --secrets "$PWD"')
    with ExitStack() as running:
        for number in (1, 2, 3):
            config = tmp_path / f"conf/node-{number}.toml"
            config.write_text(config.read_text().replace("5122", str(port + 3)))
            start(config.stem, f"exec holdfast server --config {config} --data-dir data-{number} --port-base {port}")
        serve = block_with("python bookshop.py", "operations/cluster.md")
        worker = start("worker", serve.replace("HOLDFAST_TOKEN_FILE", "exec env HOLDFAST_TOKEN_FILE"))
        # A registration that the first elections interrupt is repeated, and then finds its version.
        eventually(lambda: re.search("(registered|joined) version", worker.log.read_text()), "a worker", SECONDS_MAX)

        assert '"parcel-order-1"' in run(block_with("orders/order-1/place", "operations/cluster.md"))
        assert "holdfast_node_ready" in run(block_with("prometheus.token", "operations/monitoring.md"))
