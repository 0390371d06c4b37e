"""A kill reaches the steps of a real worker whose connections have gone silent, long before they would expire."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

from benchmarks.apps import endless
from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.processes import Process
from holdfast import SyncClient
from holdfast_proto.journal.framing import DETACHED_STEP_MS
from tests.cluster.real_node import run_cli
from tests.system.harness.half_open import Proxy
from tests.system.harness.releases import unexpected_tracebacks
from tests.system.workers import firewalled_app
from tests.waiting import eventually

pytestmark = pytest.mark.long

CALLS = 10
EXPIRED = "no attempt has reached this process"


@dataclass
class Site:
    cluster: Cluster
    proxies: list[Proxy]
    worker: Process
    steps: Path

    def command(self, *arguments: str) -> None:
        result = run_cli("invocations", *arguments, "--service=endless", "--yes", "--address", self.cluster.grpc[-1])
        assert result.code == 0, result

    def cut_off(self) -> None:
        for proxy in self.proxies:
            proxy.is_refusing = True
            proxy.fall_silent()

    def reconnect(self, first_node: int = 0) -> None:
        for proxy in self.proxies[first_node:]:
            proxy.is_refusing = False

    def lost_sessions(self) -> int:
        """The level is matched too, because the report of a trouble may quote the same sentence."""
        return self.cluster.nodes[0].log.read_text().count("WARNING the session with worker")

    def expect_stops(self) -> None:
        self.wait_for("-", CALLS)
        assert EXPIRED not in self.worker.log.read_text()

    def wait_for(self, sign: str, count: int) -> None:
        seconds = 2 * DETACHED_STEP_MS / 1000
        eventually(lambda: self.steps.read_text().count(sign) >= count, f"{count} times {sign}", seconds, self.worker)


@pytest.fixture
def site(tmp_path: Path, nodes: int) -> Iterator[Site]:
    with ExitStack() as stack:
        cluster = Cluster(tmp_path, (Machine(),) * nodes, settings=["node.partitions=3"])
        stack.callback(cluster.close)
        cluster.start()
        proxies = [Proxy(port + 1) for port in cluster.ports]
        for proxy in proxies:
            stack.callback(proxy.close)
        (steps := tmp_path / "steps").touch()
        environment = {"STEPS": str(steps), "HOLDFAST_VERSION": "v1"}
        environment["HOLDFAST_CONNECT"] = ",".join(f"127.0.0.1:{proxy.port}" for proxy in proxies)
        worker = Process(
            "worker", [sys.executable, "-m", firewalled_app.__name__], tmp_path / "worker.log", environment
        )
        stack.callback(worker.kill)
        worker.start()
        for address in cluster.grpc:
            eventually(lambda at=address: "endless" in run_cli("services", "list", "--address", at).out, "it is served")
        with SyncClient(cluster.grpc[-1]) as client:
            for number in range(CALLS):
                client.options(idempotency_key=str(number)).send(endless.run)
        made = Site(cluster, proxies, worker, steps)
        made.wait_for("+", CALLS)
        yield made
        assert not any(map(unexpected_tracebacks, cluster.nodes))


@pytest.mark.parametrize("commands", [("kill",), ("kill", "purge"), ("cancel",), ("pause", "kill")], ids=" ".join)
@pytest.mark.parametrize("nodes", [1])
def test_the_end_of_an_invocation_reaches_a_worker_that_was_cut_off(site: Site, commands: tuple[str, ...]) -> None:
    site.cut_off()
    for command in commands:
        site.command(command)
    site.reconnect()
    site.expect_stops()


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_kill_reaches_the_worker_although_its_leader_is_lost(site: Site, nodes: int) -> None:
    site.cut_off()
    site.command("kill")
    site.cluster.nodes[0].kill()
    if nodes == 1:
        site.cluster.nodes[0].start()
    site.reconnect()
    site.expect_stops()


@pytest.mark.parametrize("nodes", [3])
def test_a_kill_reaches_a_worker_that_returns_through_another_node(site: Site) -> None:
    site.cut_off()
    site.command("kill")
    site.reconnect(first_node=1)
    site.expect_stops()


@pytest.mark.parametrize("nodes", [1])
def test_the_runs_after_a_reset_outlive_the_stops_that_each_new_session_gets(site: Site) -> None:
    site.cut_off()
    site.command("kill")
    site.command("reset", "--force")
    site.reconnect()
    site.expect_stops()
    site.wait_for("+", 2 * CALLS)

    eventually(lambda: site.lost_sessions() == 1, "the first session has ended")
    site.cut_off()
    site.reconnect()
    eventually(lambda: site.lost_sessions() == 2, "the second session has ended")
    with SyncClient(site.cluster.grpc[0]) as client:
        client.send(endless.run)  # It begins after all that the new session was sent before.
    site.wait_for("+", 2 * CALLS + 1)
    assert site.steps.read_text().count("-") == CALLS
