"""Runs examples/shop as its README describes. Its models stay out of this process, as SQLModel's metadata is global."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
import time
from pathlib import Path

import pytest

from benchmarks.harness.client import Client
from benchmarks.harness.processes import PORTS_PER_NODE, READY_SECONDS_MAX, ROOT, Process, free_ports

pytestmark = pytest.mark.slow(15)


def test_the_shops_own_tests_pass() -> None:
    subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "examples/shop"], cwd=ROOT, check=True
    )


def test_holdfast_dev_runs_the_shop(tmp_path: Path) -> None:
    starting, buying, _ = re.findall(r"```sh\n(.*?)```", (ROOT / "examples/shop/README.md").read_text(), re.DOTALL)
    *preparations, command = map(shlex.split, starting.splitlines())
    port = free_ports(PORTS_PER_NODE + 1)
    environment = {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "DATABASE_URL": f"sqlite:///{tmp_path}/shop.db",
        "SHOP_PORT": str(port + PORTS_PER_NODE),
    }
    for preparation in preparations:
        subprocess.run(preparation, cwd=ROOT, env=os.environ | environment, check=True)
    options = ["--port-base", str(port), "--data-dir", str(tmp_path / "data")]
    dev = Process("dev", [*command, *options], tmp_path / "dev.log", environment)
    dev.start()
    try:
        client = Client([f"127.0.0.1:{port + PORTS_PER_NODE}"], time.monotonic() + READY_SECONDS_MAX)
        purchase = json.loads(re.search(r"-d '(.*)'", buying)[1])
        first, second = (client.request("POST", "/orders", purchase, idempotency_key="1") for _ in range(2))
        assert first.status == 201, first
        assert second.json() == first.json()
        assert client.request("GET", "/products/tea").json()["stock"] == 8
    finally:
        dev.stop()
        print(dev.log.read_text())
