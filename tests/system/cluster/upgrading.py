"""What an operator does while a cluster changes its release."""

import os
import signal
import subprocess
from collections.abc import Mapping
from typing import Any

from benchmarks.harness.cluster import Cluster, Machine
from tests.cluster.real_node import run_cli
from tests.system.cluster.orders_round import SECONDS_MAX
from tests.waiting import eventually

USAGE = 2


def ask(address: str, *arguments: str) -> Any:
    """Run a command until it succeeds, since it may fail while leaderships move."""
    results = []

    def succeeds() -> bool:
        results.append(run_cli(*arguments, "--json", "--address", address))
        assert results[-1].code != USAGE, results[-1]
        print(results[-1].err, end="")
        return not results[-1].code

    eventually(succeeds, f"{arguments} succeeds at {address}", SECONDS_MAX)
    return results[-1].json


def install(cluster: Cluster, number: int, release: Mapping[str, str], how: signal.Signals = signal.SIGTERM) -> None:
    node = cluster.nodes[number]
    node.end(how)
    node.environment = release
    node.start()
    cluster.wait_until_ready(range(len(cluster.nodes)))


def upgrade_status(cluster: Cluster, phase: str, number: int = 0) -> dict[str, Any]:
    """Wait until a node reports this phase, and return its report."""

    def in_phase():
        upgrade = ask(cluster.grpc[number], "cluster", "status")["upgrade"]
        return upgrade["phase"] == phase and upgrade

    return eventually(in_phase, f"the upgrade is {phase}", SECONDS_MAX)


def run_release(release: Mapping[str, str], *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run the ``holdfast`` command of a release."""
    command, environment = [*Machine().program, *arguments], {**os.environ, **release}
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=SECONDS_MAX, check=False)
