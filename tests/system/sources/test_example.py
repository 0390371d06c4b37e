"""Runs examples/orders as its README describes."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.harness.processes import ROOT, Process
from tests.system.harness.site import Site
from tests.waiting import eventually

pytestmark = pytest.mark.slow

SECONDS_MAX = 60.0


def test_an_order_is_shipped_when_it_is_placed_and_paid(running: Site) -> None:
    pytest.importorskip("confluent_kafka", reason="installed by make install")
    directory = running.directory
    app = "from examples.orders.app import order\nfrom holdfast import serve\nserve([order])"
    (directory / "serve.py").write_text(app)
    running.start_endpoint(str(directory / "serve.py"), PYTHONPATH=str(ROOT))
    holdfast = [str(Path(sys.executable).with_name("holdfast"))]
    address = ["--address", f"127.0.0.1:{running.port + 1}"]
    environment = {"PYTHONPATH": str(ROOT)}

    def start(name: str, *arguments: str) -> Process:
        process = Process(name, [*holdfast, *arguments, *address], directory / f"{name}.log", environment, directory)
        process.start()
        return process

    def run(module: str, *arguments: str) -> None:
        command = [sys.executable, "-m", module, *arguments]
        subprocess.run(command, cwd=directory, env={**os.environ, **environment}, check=True, timeout=SECONDS_MAX)

    readers = [start("outbox", "outbox", "shop.db")]
    bank = subprocess.Popen(
        [sys.executable, "-m", "examples.orders.bank"], cwd=directory, env={**os.environ, **environment},
        stdin=subprocess.PIPE, text=True,
    )  # fmt: skip
    try:
        assert bank.stdin is not None
        eventually((directory / "kafka.toml").exists, "the broker has started", SECONDS_MAX)
        readers.append(start("kafka", "kafka", "--config", "kafka.toml"))
        bank.stdin.write("1\n")
        bank.stdin.flush()
        eventually(lambda: "is blocked: " in readers[0].log.read_text(), "there is no database yet", SECONDS_MAX)
        run("examples.orders.shop", "tea", "coffee")
        client = running.client(SECONDS_MAX)

        def shipped(order: int) -> object:
            return client.request("POST", f"/order/{order}/shipped", None).json()

        eventually(lambda: shipped(1) is True, "it is placed and paid", SECONDS_MAX)
        assert shipped(2) is False
    finally:
        bank.kill()
        bank.wait()
        for reader in readers:
            reader.kill()
            print(reader.log.read_text())
