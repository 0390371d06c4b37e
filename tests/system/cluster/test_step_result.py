"""A step that was given its result never runs again, even if the leader dies and the previous release takes over."""

import json
import signal
import sys
import time
from collections import Counter

import pytest

from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.processes import Process
from tests.cluster.real_node import run_cli
from tests.system.cluster.upgrading import ask, install
from tests.system.cluster.verification import check_replicas
from tests.system.harness.releases import PREVIOUS, environment_of
from tests.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.needs("git history")]

SECONDS_MAX = 240
NEW, OLD = 0, 1
"""The numbers of the node of this release, and of one of the two of the previous one."""


class Site:
    """Three nodes with one partition, and a worker."""

    def __init__(self, stack, directory):
        self.earlier = environment_of(PREVIOUS, directory)
        dying = Machine(program=(sys.executable, "-m", "tests.system.cluster.dying_node"))
        self.cluster = Cluster(
            directory, [dying, *[Machine(environment=self.earlier)] * 2], settings=["node.partitions=1"]
        )
        self.client = Client(self.cluster.http[OLD:], time.monotonic() + SECONDS_MAX)
        self._ledger = directory / "ledger"
        self._variables = {"HOLDFAST_CONNECT": ",".join(self.cluster.grpc), "HOLDFAST_VERSION": "v1"}
        command = [sys.executable, "-m", "tests.system.cluster.step_result_app"]
        self.worker = Process("worker", command, directory / "worker.log")
        stack.callback(self.cluster.close)
        stack.callback(self.worker.kill)
        self.cluster.start()

    def ask(self, *arguments):
        return ask(self.cluster.grpc[OLD], *arguments)

    def start_worker(self, release):
        self.worker.environment = {**self._variables, "LEDGER": str(self._ledger), **release}
        self.worker.start()
        self.wait_for_worker()

    def wait_for_worker(self):
        def is_connected():
            workers = [worker for each in self.ask("workers", "list")["versions"] for worker in each["workers"]]
            return any(f":{self.worker.pid}:" in each["name"] and len(each["nodes"]) == 3 for each in workers)

        eventually(is_connected, "the worker has sessions with all nodes", SECONDS_MAX, self.worker)

    def lead(self, number):
        self.ask("cluster", "transfer", "0", self.cluster.names[number])
        eventually(lambda: self.cluster.led_by(number), f"node {number} leads")

    def send(self, handler, key):
        return self.client.request("POST", f"/shop/{handler}/send", key, idempotency_key=key).json()["invocationId"]

    def status(self, invocation):
        return self.ask("sql", f"SELECT status FROM sys_invocation WHERE id = '{invocation}'")["rows"][0]["status"]

    def paused_order(self, key):
        invocation = self.send("order", key)
        eventually(lambda: self.status(invocation) == "paused", f"{key} is paused")
        return invocation

    def give(self, invocation, value, *options, step="charge"):
        arguments = invocation, step, json.dumps(value), *options, "--address", self.cluster.grpc[NEW]
        return run_cli("invocations", "set-result", *arguments)

    def result(self, invocation):
        return self.client.request("GET", f"/restate/invocation/{invocation}/attach").json()

    def effects(self):
        return Counter(self._ledger.read_text().splitlines())


@pytest.mark.timeout(SECONDS_MAX)
def test_the_step_never_runs_again_although_the_leader_is_killed_during_the_repair(stack, tmp_path):
    site = Site(stack, tmp_path)
    site.start_worker({})
    moments = ("before the commit", "between the commands", "before the answer")
    orders = {moment: site.paused_order(moment) for moment in moments}

    for moment, invocation in orders.items():
        site.lead(NEW)
        assert site.give(invocation, moment).code != 0
        eventually(lambda: not site.cluster.nodes[NEW].is_alive(), "the leader is dead")
        if moment != "before the answer":
            assert site.status(invocation) == "paused"
        if moment == "between the commands":
            site.ask("invocations", "resume", invocation)
        if moment != "before the commit":
            assert site.result(invocation) == moment
        install(site.cluster, NEW, {}, signal.SIGKILL)
        site.wait_for_worker()

    site.lead(NEW)
    assert "has this result already" in site.give(orders["before the answer"], "before the answer").out

    site.worker.kill()
    site.start_worker(site.earlier)
    unrepaired = orders["before the commit"]
    assert "rejected" in site.give(unrepaired, 81, "--force").err
    assert site.give(unrepaired, "ch_81").code == 0
    assert site.result(unrepaired) == "ch_81"

    # This step kills its worker. Another attempt would end it with an unknown outcome.
    payout = site.send("pay_out", "once")
    eventually(lambda: not site.worker.is_alive(), "the step has killed its worker")
    site.ask("invocations", "pause", payout)
    eventually(lambda: site.status(payout) == "paused", "the payout is paused")
    site.start_worker({})
    assert site.give(payout, "tr_7", step="transfer").code == 0
    assert site.result(payout) == "tr_7"

    expected = [f"{effect} {moment}" for effect in ("charge", "ship") for moment in moments]
    assert site.effects() == Counter([*expected, "transfer once"])
    install(site.cluster, NEW, site.earlier)  # Only nodes of one format can compare their replicas.
    check_replicas(site.cluster)
