"""Sagas, shared work, messages, failures and a backup that the previous release has left survive a rolling upgrade."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.processes import Process, app_process, free_ports, register
from tests.cluster.real_node import run_cli
from tests.system.cluster.orders_round import FAILED, SECONDS_MAX, WAITING, Round
from tests.system.cluster.upgrading import ask, install
from tests.system.cluster.verification import verify
from tests.system.harness.releases import PREVIOUS, environment_of, unexpected_tracebacks
from tests.waiting import eventually

PARTITIONS = "node.partitions=3"
APPS = ("old", "new")


def deploy(cluster: Cluster, stack: ExitStack, name: str, ledger: Path, release: Mapping[str, str]) -> Process:
    port = free_ports(1)
    app = app_process("tests.system.cluster.orders_app", ledger.parent, port, APP=name, LEDGER=str(ledger), **release)
    app.log = ledger.with_name(f"{name}.log")
    stack.callback(app.kill)
    app.start()
    register(cluster.grpc[0], f"127.0.0.1:{port}")
    return app


def operate_through(cluster: Cluster, number: int, ended: Round) -> None:
    """Make the requests that a node forwards to the leaders of all partitions, whatever their release."""
    address, service = cluster.grpc[number], f"{ended.app}orders"
    ask(address, "status")
    assert "NODE_UNRESPONSIVE" not in str(ask(address, "cluster", "status"))
    ask(address, "namespaces", "list")
    where = f"target_service_name = '{service}' AND target_service_key LIKE '{ended.name}.%' AND earlier_run_of IS NULL"
    where += " AND unconsumed IS NULL"
    rows = ask(address, "sql", f"SELECT * FROM sys_invocation WHERE {where}")["rows"]
    assert {row["id"] for row in rows} == {ended.ids[plan] for plan in (*WAITING, *FAILED)}
    listed = str(ask(address, "invocations", "list", "--service", service))
    for plan in (*WAITING, *FAILED):
        assert ended.ids[plan] in listed
        assert ended.ids[plan] in str(ask(address, "invocations", "describe", ended.ids[plan]))
    ask(address, "erase", service, f"{ended.name}.fails", "--yes")
    ask(
        address,
        "invocations",
        "purge",
        "--service",
        f"{ended.app}carts",
        "--key",
        ended.name,
        "--rate",
        "100/s",
        "--yes",
    )
    remaining = str(ask(address, "sql", "SELECT id FROM sys_invocation")["rows"])
    assert [plan for plan, each in ended.ids.items() if each not in remaining] == ["fails", "cart"]


def check_replicas_of_one_release(cluster: Cluster) -> None:
    """Releases hash rows differently, so only the check after the upgrade compares what both have applied."""
    digests: dict[int, set[str]] = {}
    for row in run_cli("cluster", "verify", "--json", "--address", cluster.grpc[0]).json:
        digests.setdefault(row["partition"], set()).update(filter(None, [row.get("digest")]))
    assert {len(each) for each in digests.values()} <= {0, 1}, digests
    assert any(digests.values())


@pytest.mark.slow(50)
@pytest.mark.timeout(8 * SECONDS_MAX)
def test_open_work_failures_and_a_backup_of_the_previous_release_are_continued(tmp_path: Path) -> None:
    previous, ledger = environment_of(PREVIOUS, tmp_path), tmp_path / "ledger"
    ledger.mkdir()
    settings = [PARTITIONS, f"backup.url=file://{tmp_path}/backup"]
    cluster = Cluster(tmp_path, [Machine(environment=previous)] * 3, settings=settings)
    before, mixed = ([Round(app, stage, ledger) for app in APPS] for stage in ("before", "mixed"))
    with ExitStack() as stack:
        stack.callback(lambda: print(cluster.logs()))
        stack.callback(cluster.close)
        cluster.start()
        old_app = deploy(cluster, stack, "old", ledger, previous)
        deploy(cluster, stack, "new", ledger, {})
        for each in before:
            each.begin(cluster)
        ask(cluster.grpc[0], "backup", "now")
        shutil.copytree(tmp_path / "backup", tmp_path / "old-backup", ignore=shutil.ignore_patterns(".incoming"))
        shutil.copytree(ledger, tmp_path / "old-ledger")

        install(cluster, 0, {})
        for each in mixed:
            each.begin(cluster)
        install(cluster, 1, {})
        for each in mixed:
            each.finish(cluster)
        check_replicas_of_one_release(cluster)
        install(cluster, 1, previous)  # A rollback.
        eventually(lambda: all(map(cluster.led_by, range(3))), "both releases lead partitions", SECONDS_MAX)
        for number, each in enumerate(mixed):
            operate_through(cluster, number, each)
        for number in (1, 2):
            install(cluster, number, {})

        on_new_nodes = Round("old", "after", ledger)
        on_new_nodes.begin(cluster)
        on_new_nodes.finish(cluster)
        old_app.stop()
        old_app.environment = {name: value for name, value in old_app.environment.items() if name not in previous}
        old_app.start()
        for each in before:
            each.finish(cluster)
        rows = ask(cluster.grpc[0], "sql", "SELECT recipient_id FROM sys_invocation WHERE unconsumed = 'signal'")
        assert {row["recipient_id"] for row in rows["rows"]} == {
            each.ids["unread"] for each in (*before, *mixed, on_new_nodes)
        }
        code, partitions = verify(cluster)
        assert code == 0, partitions
        cluster.close()

        shutil.rmtree(ledger)
        (tmp_path / "old-ledger").rename(ledger)
        (tmp_path / "restored").mkdir()
        restored = Cluster(tmp_path / "restored", [Machine()], settings=[PARTITIONS])
        stack.callback(restored.close)
        done = run_cli(
            "restore", f"file://{tmp_path}/old-backup", "--data-dir", str(restored.data(0)), "--set", PARTITIONS
        )
        assert done.code == 0, done
        restored.start()
        ask(restored.grpc[0], "cluster", "resume")
        for each in before:
            each.finish(restored)
        for node in (*cluster.nodes, *restored.nodes):
            assert not unexpected_tracebacks(node), node.log
