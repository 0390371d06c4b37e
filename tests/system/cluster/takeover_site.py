"""A cluster of the previous release, in which a node of this release leads for a while."""

import shutil
import sys
import time
from collections import Counter

from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.processes import Process
from tests.system.cluster.upgrading import ask, install, run_release
from tests.system.harness.releases import PREVIOUS, environment_of
from tests.waiting import eventually

SECONDS_MAX = 300
CURRENT = {}
PARTITIONS = "node.partitions=1"


class Site:
    """A cluster of the previous release with one partition, the workers of ``module``, and their ledger."""

    def __init__(self, stack, directory, module, nodes):
        directory.mkdir()
        self.earlier = environment_of(PREVIOUS, directory)
        self._backup = directory / "backup"
        backup = [f"backup.url=file://{self._backup}", "backup.snapshot_interval=10s"] if nodes > 1 else []
        self.cluster = Cluster(directory, [Machine(environment=self.earlier)] * nodes, settings=[PARTITIONS, *backup])
        self.client = Client(self.cluster.http, time.monotonic() + 2 * SECONDS_MAX)
        self._stack, self._module, self._ledger = stack, module, directory / "ledger"
        self._ledger.touch()
        stack.callback(self.cluster.close)

    def ask(self, *arguments):
        return ask(self.cluster.grpc[0], *arguments)

    def let_this_release_lead(self):
        install(self.cluster, 0, CURRENT)
        self.ask("cluster", "transfer", "0", self.cluster.names[0])
        eventually(lambda: self.cluster.led_by(0), "the new node leads")

    def start_worker(self, app, environment):
        variables = {"HOLDFAST_CONNECT": ",".join(self.cluster.grpc), "HOLDFAST_VERSION": app, **environment}
        command = [sys.executable, "-m", self._module.__name__, app]
        worker = Process(app, command, self._ledger.with_name(f"{app}.log"), variables | {"LEDGER": str(self._ledger)})
        self._stack.callback(worker.kill)
        worker.start()
        eventually(lambda: f":{worker.pid}:" in str(self.ask("workers", "list")), "it connects", SECONDS_MAX, worker)
        return worker

    def count(self, condition):
        return self.ask("sql", f"SELECT count(*) AS n FROM sys_invocation WHERE {condition}")["rows"][0]["n"]

    def effects(self):
        return Counter(self._ledger.read_text().splitlines())

    def back_up(self, copy):
        self.ask("backup", "now")
        shutil.copytree(self._backup, copy, ignore=shutil.ignore_patterns(".incoming"))

    def restore(self, copy):
        options = "--data-dir", str(self.cluster.data(0)), "--set", PARTITIONS
        ended = run_release(self.earlier, "restore", f"file://{copy}", *options)
        assert ended.returncode == 0, ended.stderr
        self.cluster.start()
        self.ask("cluster", "resume")
