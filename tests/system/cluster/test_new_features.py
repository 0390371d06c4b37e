"""What this release's features leave in the log, 0.8.0 continues: as the next leader, and from the backup."""

import itertools
import shutil
import signal
import sys
import time
from collections import Counter

import pytest

from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.processes import Process
from holdfast import Service, SyncClient
from tests.cluster.real_node import run_cli
from tests.system.cluster import new_features_app
from tests.system.cluster.upgrading import ask, install, run_release
from tests.system.cluster.verification import check_replicas
from tests.system.harness.releases import EIGHTH, environment_of
from tests.waiting import eventually

SECONDS_MAX = 300
pytestmark = [pytest.mark.long, pytest.mark.needs("git history"), pytest.mark.timeout(2 * SECONDS_MAX)]

CURRENT = {}
PARTITIONS = "node.partitions=1"
BACKLOG = [f"user-{number}" for number in range(300)]
LEFT_TO_DO = ["ship a r-81", "export Müller 2026 pdf", *(f"export {user} 2025 csv" for user in BACKLOG)]


class Site:
    """A cluster of 0.8.0 with one partition, its workers, and their ledger."""

    def __init__(self, stack, directory, nodes, *settings):
        directory.mkdir()
        self.earlier = environment_of(EIGHTH, directory)
        self.cluster = Cluster(directory, [Machine(environment=self.earlier)] * nodes, settings=[PARTITIONS, *settings])
        self.client = Client(self.cluster.http, time.monotonic() + 2 * SECONDS_MAX)
        self._stack, self._ledger = stack, directory / "ledger"
        self._ledger.touch()
        stack.callback(self.cluster.close)

    def ask(self, *arguments):
        return ask(self.cluster.grpc[0], *arguments)

    def start_worker(self, app, release):
        variables = {"HOLDFAST_CONNECT": ",".join(self.cluster.grpc), "HOLDFAST_VERSION": app, **release}
        command = [sys.executable, "-m", "tests.system.cluster.new_features_app", app]
        worker = Process(app, command, self._ledger.with_name(f"{app}.log"), variables | {"LEDGER": str(self._ledger)})
        self._stack.callback(worker.kill)
        worker.start()
        eventually(lambda: f":{worker.pid}:" in str(self.ask("workers", "list")), "it connects", SECONDS_MAX, worker)
        return worker

    def count(self, condition):
        return self.ask("sql", f"SELECT count(*) AS n FROM sys_invocation WHERE {condition}")["rows"][0]["n"]

    def effects(self):
        return Counter(self._ledger.read_text().splitlines())

    def finish_on_earlier_sdk(self):
        self.start_worker("shop", self.earlier)
        jobs = self.start_worker("later", self.earlier)
        assert self.client.request("POST", "/orders/a/approve", idempotency_key="a").status == 200
        assert self.client.request("GET", "/restate/workflow/orders/a/attach").json() == "r-81"
        eventually(lambda: not self.count("status <> 'completed'"), "all work has ended", SECONDS_MAX, jobs)
        assert self.count("completion_result = 'failure'") == 1  # The job that has expired.


def use_new_features(site):
    """Leave a repaired order, a stranded job, an expiring one and a backlog. Return the effects so far."""
    shop, jobs = site.start_worker("shop", CURRENT), site.start_worker("earlier", CURRENT)
    order = site.client.request("POST", "/orders/a/order/send").json()["invocationId"]
    eventually(lambda: site.count("status = 'paused'"), "the order is paused", SECONDS_MAX)
    site.ask("invocations", "set-result", order, "charge", '{"number": "r-81"}')
    eventually(lambda: site.count("status = 'suspended'"), "the order waits for its approval", SECONDS_MAX)

    with SyncClient(site.cluster.grpc[0]) as client:
        export = Service("jobs", client=client).task(new_features_app.export)
        export.options(priority="high").send("Ada", 2024).result()
        stranded = export.send("Müller", 2026, "pdf")
        eventually(lambda: "form" in run_cli("status", "--address", site.cluster.grpc[0]).out, "a job is stranded")
        assert stranded.id in str(site.ask("invocations", "list", "--input", "müller"))
        shop.stop()
        jobs.stop()
        export.options(expires="1s").send("late", 2025)
        export.options(priority="low").send_each(BACKLOG, itertools.repeat(2025))
    eventually(lambda: site.count("completion_result = 'failure'"), "a job has expired", SECONDS_MAX)
    return ["charge a", "pack a", "export Ada 2024 csv"]


def test_the_earlier_release_takes_over_from_a_new_leader_and_restores_its_backup(stack, tmp_path):
    site = Site(stack, tmp_path / "site", 3, f"backup.url=file://{tmp_path}/backup", "backup.snapshot_interval=10s")
    site.cluster.start()
    install(site.cluster, 0, CURRENT)
    site.ask("cluster", "transfer", "0", site.cluster.names[0])
    eventually(lambda: site.cluster.led_by(0), "the new node leads")
    done = use_new_features(site)
    assert site.effects() == Counter(done)
    site.ask("backup", "now")
    shutil.copytree(tmp_path / "backup", tmp_path / "copy", ignore=shutil.ignore_patterns(".incoming"))
    check_replicas(site.cluster)

    install(site.cluster, 0, site.earlier, signal.SIGKILL)
    site.finish_on_earlier_sdk()
    assert site.effects() == Counter([*done, *LEFT_TO_DO])
    check_replicas(site.cluster)

    restored = Site(stack, tmp_path / "restored", 1)
    options = "--data-dir", str(restored.cluster.data(0)), "--set", PARTITIONS
    ended = run_release(restored.earlier, "restore", f"file://{tmp_path}/copy", *options)
    assert ended.returncode == 0, ended.stderr
    restored.cluster.start()
    restored.ask("cluster", "resume")
    restored.finish_on_earlier_sdk()
    assert restored.effects() == Counter(LEFT_TO_DO)
