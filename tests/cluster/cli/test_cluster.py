"""`holdfast cluster up` and the commands that inspect and change a cluster, on three real nodes."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from benchmarks.harness.processes import free_ports
from holdfast_proto.version import VERSION
from tests.cluster.real_node import CommandResult, run_cli

SCRIPT = str(Path(sys.executable).with_name("holdfast"))
WAIT_SECONDS_MAX = 90.0
pytestmark = pytest.mark.slow(40)


class LocalCluster:
    def __init__(self, directory: Path) -> None:
        self.port = free_ports(30)
        self.log, self.data = directory / "up.log", directory / "data"
        arguments = ["cluster", "up", "--data-dir", str(self.data), "--port-base", str(self.port)]
        with self.log.open("w") as log:
            self.up = subprocess.Popen([SCRIPT, *arguments], stdout=log, stderr=log)

    def run(self, *arguments: str, node: int = 0) -> CommandResult:
        address = f"127.0.0.1:{self.port + 10 * node + 1}"
        return run_cli(*arguments, "--address", address)

    def json(self, *arguments: str, node: int = 0) -> Any:
        done = self.run(*arguments, "--json", node=node)
        return done.json if done.out else None

    def warnings(self) -> list[str]:
        findings = self.json("cluster", "status")["findings"]
        return [finding["message"] for finding in findings if finding["severity"] == "warning"]

    def until(self, condition: Callable[[], Any]) -> Any:
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while not (found := condition()):
            assert self.up.poll() is None, self.log.read_text()
            assert time.monotonic() < deadline, self.log.read_text()
            time.sleep(0.3)
        return found


@pytest.fixture
def local(tmp_path: Path) -> Iterator[LocalCluster]:
    cluster = LocalCluster(tmp_path)
    try:
        yield cluster
    finally:
        cluster.up.kill()  # Its nodes exit with it.
        cluster.up.wait()
        print(cluster.log.read_text())


def pid_of(data_dir: Path) -> int:
    """Return the pid of the node that uses this data directory."""
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if str(data_dir) in (process / "cmdline").read_text().split("\0"):
                return int(process.name)
        except OSError:
            continue  # The process exited during the scan.
    raise AssertionError(f"no process uses {data_dir}")


def test_a_local_cluster_shows_its_state_survives_a_kill_and_stops_in_order(local: LocalCluster) -> None:
    local.until(lambda: "no problems found" in local.log.read_text())
    [page] = re.findall(r"the UI is at (\S+)", local.log.read_text())
    with urllib.request.urlopen(page, timeout=WAIT_SECONDS_MAX) as response:
        assert response.headers.get_content_type() == "text/html"
    rows = local.json("nodes", "list", node=1)
    assert [(row["name"], row["state"], row["alive"], row["keeps"]) for row in rows] == [
        (f"node-{number}", "active", True, 4) for number in (1, 2, 3)
    ]
    assert [row["release"] for row in rows] == [VERSION] * 3
    assert all(len(partition["replicas"]) == 3 for partition in local.json("partitions", node=2))
    assert "3 of 3 nodes up, 4 of 4 partitions" in local.run("cluster", "status").out

    everywhere = [(partition, f"node-{node}") for partition in range(4) for node in (1, 2, 3)]
    saved = local.json("cluster", "snapshot", node=1)
    assert [(each["partition"], each["node"]) for each in saved] == everywhere
    assert all(each["index"] and each["size_bytes"] and not each["failure"] for each in saved)
    trimmed = local.json("cluster", "trim", node=2)
    assert [(each["partition"], each["node"]) for each in trimmed] == everywhere
    for before, after in zip(saved, trimmed, strict=True):
        assert after["from_index"] == 1, "the log is too short for automatic trimming"
        assert before["index"] < after["first_index"] <= after["snapshot_index"] + 1, (before, after)
        assert after["freed_bytes"]
    for verb in ("snapshot", "trim"):
        chosen = local.json("cluster", verb, "--partition", "1", "--node", "node-3")
        assert [(each["partition"], each["node"]) for each in chosen] == [(1, "node-3")]
    assert [each["partition"] for each in local.json("cluster", "verify", "--partition", "3")] == [3, 3, 3]
    again = local.run("cluster", "trim", "--partition", "2", "--node", "node-2")
    assert "nothing" in again.out, again
    for arguments, code, expected in (
        ((), 3, "node-9 holds no partition"),
        (("--partition", "0"), 2, "'node-9' does not host partition 0; node-1, node-2, node-3 do"),
    ):
        unknown = local.run("cluster", "snapshot", "--node", "node-9", *arguments)
        assert (unknown.code, unknown.out) == (code, "")
        assert expected in unknown.err

    # Don't kill the coordinator: its successor allows a grace period, and the node would be back before that ends.
    name = next(name for name in ("node-3", "node-2") if name != local.json("cluster", "status")["controller"])
    killed = pid_of(local.data / name)
    os.kill(killed, signal.SIGKILL)
    # Read the log, because on a busy machine a command may take longer than the node is down.
    warning = local.until(lambda: re.search(f"warning: {name} has been silent for .*", local.log.read_text()))
    assert "its 4 partitions continue with 2 of 3 replicas" in warning[0]
    local.until(lambda: not local.warnings())
    assert f"{name} was killed by SIGKILL" in local.log.read_text()
    assert pid_of(local.data / name) != killed

    assert f"{name} holds no more partitions" in local.run("cluster", "drain", name).out
    assert not any(replica["node"] == name for one in local.json("partitions") for replica in one["replicas"])
    assert local.run("cluster", "remove", name).err.strip() == f"holdfast: {name} is running: stop it first"
    assert local.run("cluster", "add", name).code == 0
    local.until(lambda: all(len(partition["replicas"]) == 3 for partition in local.json("partitions")))
    assert "only 3 can hold partitions" in local.run("cluster", "configure", "--replication", "5").out
    assert "all partitions have that many replicas" in local.run("cluster", "configure", "--replication", "3").out
    leader = local.json("partitions")[0]["leader"]
    other = "node-1" if leader != "node-1" else "node-2"
    assert local.run("cluster", "transfer", "0", other).out == f"{other} leads partition 0\n"

    local.up.send_signal(signal.SIGINT)
    assert local.up.wait(WAIT_SECONDS_MAX) == 0
    assert local.run("nodes").code == 4, "a node is still running"
