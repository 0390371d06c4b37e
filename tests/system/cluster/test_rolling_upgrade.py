"""Real clusters with apps that listen on an address are upgraded node by node from the previous release."""

from __future__ import annotations

import re
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

pytest.importorskip("opentelemetry.exporter.otlp.proto.http", reason="make install brings it")

from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Cluster
from benchmarks.harness.processes import Process, app_process, free_ports, register
from tests.cluster.real_node import run_cli
from tests.system.cluster.upgrade_load import SECONDS_MAX, Load
from tests.system.cluster.verification import check_replicas
from tests.system.harness.releases import PREVIOUS, environment_of
from tests.system.tracing.collector import collecting

KEYS = 8
APP = "tests.system.cluster.upgrade_app"


@pytest.fixture
def half_traced(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """So half of the calls have a trace in the log."""
    with collecting() as collector:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url)
        monkeypatch.setenv("OTEL_TRACES_SAMPLER", "parentbased_traceidratio")
        monkeypatch.setenv("OTEL_TRACES_SAMPLER_ARG", "0.5")
        yield


@pytest.fixture
def cluster(tmp_path: Path, half_traced: None) -> Iterator[Cluster]:
    """Three nodes that have not been started."""
    cluster = Cluster(tmp_path)
    try:
        yield cluster
    finally:
        cluster.close()
        print(cluster.logs())


def start(cluster: Cluster, releases: list[dict[str, str]]) -> None:
    for node, release in zip(cluster.nodes, releases, strict=True):
        node.environment = release
    cluster.start()


def deploy(cluster: Cluster, stack: ExitStack, module: str, directory: Path, **environment: str) -> Process:
    directory.mkdir()
    port = free_ports(1)
    app = app_process(module, directory, port, **environment)
    stack.callback(app.kill)
    app.start()
    register(cluster.grpc[0], f"127.0.0.1:{port}")
    return app


def upgrade(cluster: Cluster, number: int, how: signal.Signals = signal.SIGTERM) -> None:
    node = cluster.nodes[number]
    node.end(how)
    node.environment = {}
    node.start()
    cluster.wait_until_ready([number])


def restart_from_a_snapshot(cluster: Cluster, number: int, release: dict[str, str]) -> None:
    """Keep a node down until the other nodes have trimmed log entries that it lacks."""
    node = cluster.nodes[number]
    node.stop()
    deadline = time.monotonic() + SECONDS_MAX / 2
    client = Client(cluster.http, deadline, attempt_seconds=60)
    for key in range(KEYS):
        assert client.request("POST", f"/newtally/missed-{number}-{key}/add", 1).status == 200
    for other in set(range(len(cluster.nodes))) - {number}:
        for command in ("snapshot", "trim"):
            options = ["--node", cluster.names[other], "--address", cluster.grpc[other]]
            assert run_cli("cluster", command, *options).code == 0
    earlier_log = node.log.read_text()
    node.environment = release
    node.start()
    while not re.search(r"snapshot \d+ is installed", node.log.read_text()[len(earlier_log) :]):
        node.check_alive()
        assert time.monotonic() < deadline, f"{node.name} installed no snapshot"
        time.sleep(0.1)
    cluster.wait_until_ready([number])


def stored_tally(cluster: Cluster, app: str) -> dict[str, int]:
    """Return no counts if the query fails, as it may while leaderships return to the node that was upgraded last."""
    query = f"SELECT service_key, value_utf8 FROM state WHERE service_name = '{app}tally'"
    done = run_cli("sql", "--json", "--address", cluster.grpc[0], query)
    print(done.err, end="")
    rows = [] if done.code else done.json["rows"]
    return {row["service_key"]: int(row["value_utf8"]) for row in rows}


@pytest.mark.slow(40)
@pytest.mark.timeout(SECONDS_MAX + 60)
@pytest.mark.long
def test_a_rolling_upgrade_loses_and_doubles_nothing(cluster: Cluster, tmp_path: Path) -> None:
    previous = environment_of(PREVIOUS, tmp_path)
    start(cluster, [previous] * 3)
    loads = {name: Load(cluster.http, name) for name in ("old", "new")}

    def wait_for_progress() -> None:
        for load in loads.values():
            load.wait_for_progress()

    with ExitStack() as stack:
        old_app = deploy(cluster, stack, APP, tmp_path / "old", APP="old", **previous)
        deploy(cluster, stack, APP, tmp_path / "new", APP="new")
        cluster.wait_until_ready(range(3))
        for load in loads.values():
            stack.callback(load.abort)
            load.park()
            load.start()
        wait_for_progress()
        # The killed node leaves log entries of the old format that the new release must apply.
        for number, how in enumerate((signal.SIGTERM, signal.SIGKILL, signal.SIGTERM)):
            upgrade(cluster, number, how)
            wait_for_progress()
        # The new SDK replays the journals that the old one wrote.
        old_app.stop()
        old_app.environment = {name: value for name, value in old_app.environment.items() if name not in previous}
        old_app.start()
        wait_for_progress()
        for load in loads.values():
            load.finish()
        for name, load in loads.items():
            load.check_tally(partial(stored_tally, cluster, name))
        check_replicas(cluster)


@pytest.mark.slow(20)
@pytest.mark.timeout(SECONDS_MAX + 60)
def test_both_releases_install_each_others_snapshots(cluster: Cluster, tmp_path: Path) -> None:
    previous = environment_of(PREVIOUS, tmp_path)
    start(cluster, [previous] * 3)
    load = Load(cluster.http, "new")
    with ExitStack() as stack:
        deploy(cluster, stack, APP, tmp_path / "app", APP="new")
        stack.callback(load.abort)
        load.park()
        restart_from_a_snapshot(cluster, 0, {})
        upgrade(cluster, 1)
        restart_from_a_snapshot(cluster, 2, previous)
        upgrade(cluster, 2)
        load.finish()
        check_replicas(cluster)
