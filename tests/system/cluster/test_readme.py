"""The README's commands deploy a cluster, register a deployment and load it."""

import re
import shlex
import sys
from pathlib import Path

import httpx
import pytest

from benchmarks.harness.processes import Process, free_ports, wait_until_healthy
from holdfast import SyncClient
from tests.cluster.real_node import run_cli
from tests.repository.documents import blocks
from tests.repository.sources import ROOT
from tests.waiting import eventually


@pytest.mark.slow(20)
def test_the_benchmark_reaches_the_registered_app_through_the_cluster(tmp_path, request):
    port = free_ports(30)
    node, bind = f"127.0.0.1:{port + 1}", f"127.0.0.1:{port + 5}"
    [script] = [block.text for block in blocks(ROOT / "README.md") if "holdfast cluster up" in block.text]
    assert "127.0.0.1:9080" in script
    lines = script.replace("127.0.0.1:9080", bind).splitlines()
    up, serve, register, bench = (shlex.split(line, comments=True) for line in lines)

    def start(program, *arguments, **options):
        command = [str(Path(sys.executable).with_name(program)), *arguments]
        process = Process(program, command, tmp_path / f"{program}.log", **options)
        request.addfinalizer(process.kill)  # The nodes exit with `cluster up`.
        process.start()
        return process

    cluster = start(*up, "--port-base", str(port), cwd=tmp_path)
    app = start(*serve, environment={"HOLDFAST_BIND": bind})
    wait_until_healthy(cluster, port)
    [ui_port] = re.findall(r"http://localhost:(\d+)/ui/", script)
    ui_offset = int(ui_port) - 8080
    assert 0 <= ui_offset < 4, "the UI is on one of the first node's ports"
    assert httpx.get(f"http://127.0.0.1:{port + ui_offset}/ui/", timeout=60, trust_env=False).status_code == 200
    eventually(lambda: bind in app.log.read_text(), "the app listens", process=app)

    for program, *arguments in (register, bench):
        assert program == "holdfast"
        result = run_cli(*arguments, "--address", node)
        assert result.code == 0, result
    with SyncClient(node) as client:
        assert client.call_by_name("greeter", "greet", "user-7") == "Hello user-7, this is visit 2"
