"""Nodes and workers go from the previous release to this one, back, and forward again, and finish the upgrade."""

import os
import shutil
import subprocess
import sys
import time

import pytest

from benchmarks.harness.processes import ROOT
from holdfast_partition_processor.model.command import FORMAT_VERSION
from holdfast_proto.version import PREVIOUS_VERSION
from tests.cluster.real_node import run_cli
from tests.system.cluster.rollback_shop import CURRENT, Load, Shop
from tests.system.cluster.upgrade_load import SECONDS_MAX
from tests.system.cluster.upgrading import install, run_release, upgrade_status
from tests.system.cluster.verification import check_replicas
from tests.system.harness.releases import PREVIOUS, environment_of, log_of_this_release
from tests.waiting import eventually

pytestmark = [pytest.mark.needs("git history"), pytest.mark.timeout(SECONDS_MAX + 60)]

WEEK_MS = 7 * 24 * 3_600_000


@pytest.fixture
def previous(tmp_path):
    return environment_of(PREVIOUS, tmp_path)


def refused_finish(cluster, number):
    """Return the message of the refusal. While leaderships move, the request may be unavailable instead."""

    def refusal():
        done = run_cli("cluster", "finish-upgrade", "--address", cluster.grpc[number])
        assert done.code, done
        return "needs every node" in done.err and done.err

    return eventually(refusal, "the finish is refused", SECONDS_MAX / 4)


@pytest.mark.slow(90)
def test_a_cluster_under_load_goes_forward_back_and_forward_and_finishes(tmp_path, stack, previous):
    shop = Shop(stack, tmp_path / "shop", 3, previous, f"backup.url=file://{tmp_path}/backup")
    cluster = shop.cluster

    def roll(release, numbers=range(3)):
        for number in numbers:
            install(cluster, number, release)
            load.wait_for_progress()

    cluster.start()
    shop.deploy("v1", previous)
    load = Load(stack, shop)
    shop.leave_sleeping("before")

    roll(CURRENT, [0])
    for leader in (0, 1):  # A leader of the previous release takes its own upgrade for finished.
        shop.ask("cluster", "transfer", "0", cluster.names[leader])
        eventually(lambda leader=leader: 0 in cluster.led_by(leader), "the node leads partition 0")
        for asked in (0, 2):  # So does such a node that is asked.
            assert upgrade_status(cluster, "rolling", asked)["older_nodes"] == ["node-2", "node-3"]
        assert all(name in refused_finish(cluster, 0) for name in ("node-2", "node-3"))
    assert "node-2, node-3" in refused_finish(cluster, 2)
    assert shop.request("/notices/mixed/notify") == [1_500_000] * 3
    assert shop.request("/notices/mixed/repeat") == [200, 200, 200]
    roll(CURRENT, [1, 2])
    shop.deploy("v2", CURRENT)
    first = upgrade_status(cluster, "reversible")
    assert shop.request("/notices/upgraded/repeat") == [200, 200, 200]
    shop.leave_sleeping("upgraded")
    for key in (moving := ["moving-0", "moving-1"]):
        shop.begin(key)
    backed_up = shop.back_up(tmp_path / "backup", tmp_path / "copy")

    shop.deploy("v1", previous)
    cluster.nodes[2].stop()
    assert "node-3" in refused_finish(cluster, 0)
    cluster.nodes[2].environment = previous
    cluster.nodes[2].start()
    cluster.wait_until_ready(range(3))
    roll(previous, [1, 0])
    assert [shop.end(key) for key in moving] == [{False}] * 2, "the previous SDK continues what this one began"
    shop.leave_sleeping("back")

    roll(CURRENT)
    shop.deploy("v1", CURRENT)
    assert upgrade_status(cluster, "reversible")["finishes_at_ms"] > first["finishes_at_ms"]
    shop.leave_sleeping("again")
    shop.ask("cluster", "finish-upgrade")
    for number in range(3):
        upgrade_status(cluster, "finished", number)
    shop.begin("finished-0")
    assert shop.end("finished-0") == {True}
    assert shop.request("/notices/finished/notify") == [1_500_000] * 3
    for key in ("mixed", "upgraded", "finished"):
        assert shop.request(f"/notices/{key}/repeat") == [200, 422, 500]
    assert "FinishUpgrade" in str(shop.ask("audit"))
    load.wait_for_progress()
    load.stop()

    cluster.nodes[2].stop()
    too_late = run_release(previous, *cluster.nodes[2].command[1:])
    assert too_late.returncode
    assert f"has format {FORMAT_VERSION}" in too_late.stderr
    cluster.nodes[2].start()
    cluster.wait_until_ready(range(3))

    assert shop.end_sleeping() == [{False}] * len(shop.sleeping)
    shop.check_ledger()
    check_replicas(cluster)
    shop.close()

    restored = Shop(stack, tmp_path / "restored", 1, previous)
    assert restored.restore_and_end(tmp_path / "copy", "v2", backed_up) == [{False}] * len(backed_up)


@pytest.mark.slow(25)
def test_a_single_server_reports_its_period_which_a_restore_and_a_recovery_begin_anew(tmp_path, stack, previous):
    shop = Shop(stack, tmp_path / "shop", 1, previous, f"backup.url=file://{tmp_path}/backup")
    cluster, [node] = shop.cluster, shop.cluster.nodes
    cluster.start()
    shop.deploy("v1", CURRENT)
    shop.begin("open-0")
    upgraded_ms = time.time() * 1000
    install(cluster, 0, CURRENT)
    assert shop.ask("cluster", "finish-upgrade", "--dry-run")["changed"]
    status = upgrade_status(cluster, "reversible")
    assert upgraded_ms <= status["finishes_at_ms"] - WEEK_MS <= time.time() * 1000 + 1_000
    assert status["previous_release"] == PREVIOUS_VERSION
    shown = run_cli("cluster", "status", "--address", cluster.grpc[0])
    assert shown.code == 0
    assert all(each in shown.out for each in (PREVIOUS_VERSION, *status["waiting_changes"]))
    eventually(lambda: status["summary"] in log_of_this_release(node), "the node logs the period")
    shop.ask("backup", "now")
    node.stop()
    shutil.copytree(cluster.data(0), tmp_path / "survivor")

    for name, partitions, command in (
        ("restored", 6, ["restore", f"file://{tmp_path}/backup", "--partitions", "6"]),
        (
            "recovered",
            3,
            ["cluster", "recover", str(tmp_path / "survivor"), "--yes", "--set", "node.cluster=recovered"],
        ),
    ):
        settings = [f"node.partitions={partitions}", *(["node.cluster=recovered"] * (name == "recovered"))]
        copy = Shop(stack, tmp_path / name, 1, CURRENT, *settings)
        done = run_cli(*command, "--data-dir", str(copy.cluster.data(0)))
        assert done.code == 0, done
        copy.cluster.start()
        assert upgrade_status(copy.cluster, "reversible")["finishes_at_ms"] > status["finishes_at_ms"]
        install(copy.cluster, 0, previous)
        assert "open-0" in str(copy.ask("invocations", "list"))
        copy.cluster.close()

    cluster.start()
    install(cluster, 0, {"HOLDFAST_UPGRADE_FINISH_AFTER": "1s"})
    upgrade_status(cluster, "finished")
    eventually(lambda: "FinishUpgrade" in str(shop.ask("audit")), "the finish is audited")
    assert not shop.ask("cluster", "finish-upgrade")["changed"]
    assert shop.end("open-0") == {False}


@pytest.mark.slow
def test_after_the_finish_a_version_gets_new_features_once_all_its_workers_have_them(tmp_path, stack, previous):
    shop = Shop(stack, tmp_path / "shop", 1, CURRENT)
    shop.cluster.start()
    shop.deploy("v1", previous)
    shop.deploy("v1", CURRENT, replaces=False)
    for key in (keys := [f"mixed-{number}" for number in range(6)]):
        shop.begin(key)
    shop.workers[0].stop()
    shop.begin("alone-0")
    assert [shop.end(key) for key in (*keys, "alone-0")] == [{False}] * 6 + [{True}]


SCRIPT = """
import sys
from holdfast import Embedded
from tests.system.cluster.rollback_app import decide, jobs, order, orders
with Embedded([jobs, orders], sys.argv[1]) as client:
    sent = client.send(order[sys.argv[2]])
    client.call(decide[sys.argv[2]], True)
    print(set(sent.result().values()))
"""


@pytest.mark.slow
def test_a_script_has_the_new_features_from_its_first_call_on(tmp_path, previous):
    def features(key, release):
        command = [sys.executable, "-c", SCRIPT, str(tmp_path / "data"), key]
        environment = {**os.environ, **release, "LEDGER": str(tmp_path / "ledger")}
        return subprocess.check_output(command, env=environment, cwd=ROOT, text=True, timeout=SECONDS_MAX).strip()

    assert [features("first", previous), features("second", CURRENT)] == ["{False}", "{True}"]
