"""Runs the opening of docs/operations/cluster.md, on free ports and with a shorter benchmark."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import urllib.request
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.harness.processes import Process, free_ports, wait_until_healthy
from holdfast_cluster.cli.cluster.local import PORTS_PER_NODE
from tests.repository.documents import blocks
from tests.tools import ROOT
from tests.waiting import eventually

PAGE = ROOT / "docs/operations/cluster.md"
SECONDS_MAX = 120


@pytest.mark.slow(20)
def test_three_nodes_register_an_app_answer_a_call_and_take_a_benchmark(tmp_path: Path) -> None:
    up, app, serve, use = blocks(PAGE)[:4]
    (tmp_path / app.argument).write_text(app.text)
    port = free_ports(3 * PORTS_PER_NODE)
    environment = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "HOLDFAST_ADDRESS": f"127.0.0.1:{port + 1}",
    }

    def start(name: str, command: str) -> Process:
        process = Process(name, ["env", *command.split()], tmp_path / f"{name}.log", environment, tmp_path)
        process.start()
        running.callback(process.kill)  # The nodes exit with `cluster up`.
        return process

    def run(command: str) -> str:
        return subprocess.check_output(
            ["sh", "-c", command], cwd=tmp_path, env=os.environ | environment, text=True, timeout=SECONDS_MAX
        )

    with ExitStack() as running:
        cluster = start("cluster", f"{up.text} --port-base {port}")
        wait_until_healthy(cluster, port)
        [promised] = re.findall(r"When the worker has logged `(.+?)`", PAGE.read_text())
        worker = start("worker", serve.text.replace(":8081", f":{port + 1}"))
        eventually(
            lambda: promised in worker.log.read_text(),
            "a worker",
            seconds=SECONDS_MAX,
            process=cluster,
        )
        deployments, answer, report = map(run, use.text.replace("--duration 10s", "--calls 50").splitlines())

        assert "greeter" in deployments
        assert answer.strip() == '"Hello Ada"'
        assert "p99" in report  # The benchmark exits with 1 if a call fails.
        assert "3 nodes" in cluster.log.read_text()
        assert "http://localhost:8082/ui/" in PAGE.read_text()
        with urllib.request.urlopen(f"http://localhost:{port + 2}/ui/", timeout=SECONDS_MAX) as response:
            assert response.headers.get_content_type() == "text/html"
