"""Nodes and workers go from the previous release to this one, back, and forward again, and finish the upgrade."""

import itertools
import os
import shutil
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.processes import ROOT, Process
from holdfast_partition_processor.model.command import FORMAT_VERSION
from holdfast_proto.version import PREVIOUS_VERSION
from tests.cluster.real_node import run_cli
from tests.system.cluster.upgrade_load import SECONDS_MAX
from tests.system.cluster.upgrading import ask, install, run_release, upgrade_status
from tests.system.cluster.verification import verify
from tests.system.releases import PREVIOUS, environment_of, log_of_this_release, unexpected_tracebacks
from tests.waiting import eventually

pytestmark = [pytest.mark.needs("git history"), pytest.mark.timeout(SECONDS_MAX + 60)]

PARTITIONS = "node.partitions=3"
CURRENT = {}
BEFORE_THE_DECISION = ("label", "charge", "queued", "rated")
CLIENTS = 3
WEEK_MS = 7 * 24 * 3_600_000


def ships(key):
    return int(key[-1]) % 2 == 0


def last_effect(key):
    return f"{'ship' if ships(key) else 'refund'} {key}"


class Shop:
    """A cluster with its workers, and the ledger that they write."""

    def __init__(self, stack, directory, nodes, release, *settings):
        directory.mkdir()
        self.cluster = Cluster(directory, [Machine(environment=release)] * nodes, settings=[PARTITIONS, *settings])
        self.client = Client(self.cluster.http, time.monotonic() + SECONDS_MAX)
        self.workers = []
        self.begun = []
        self._stack, self._ledger = stack, directory / "ledger"
        self._ledger.touch()
        stack.callback(self.cluster.close)

    def ask(self, *arguments):
        return ask(self.cluster.grpc[0], *arguments)

    def deploy(self, version, release, *, replaces=True):
        """Start a worker. With ``replaces``, stop the one before it."""
        name = f"worker-{len(self.workers)}"
        variables = {"HOLDFAST_CONNECT": ",".join(self.cluster.grpc), "HOLDFAST_VERSION": version, **release}
        command = [sys.executable, "-m", "tests.system.cluster.rollback_app"]
        worker = Process(
            name, command, self._ledger.with_name(f"{name}.log"), variables | {"LEDGER": str(self._ledger)}
        )
        self._stack.callback(worker.kill)
        worker.start()

        def is_connected():
            worker.check_alive()
            return f":{worker.pid}:" in str(self.ask("workers", "list"))

        eventually(is_connected, f"{name} is connected", SECONDS_MAX)
        if self.workers and replaces:
            self.workers[-1].stop()
        self.workers.append(worker)

    def request(self, path, body=None, key="", method="POST"):
        answer = self.client.request(method, path, body, idempotency_key=key)
        assert answer.status in (200, 202), (path, answer)
        return answer.json() if answer.body else None

    def begin(self, key):
        """Start an order, and wait until it only lacks the decision."""
        self.request(f"/orders/{key}/order/send")
        self.begun.append(key)
        eventually(lambda: f"rated {key}" in self.effects(), f"{key} waits for its decision", SECONDS_MAX / 4)

    def end(self, key):
        """Return the values of the order's features."""
        self.request(f"/orders/{key}/decide", ships(key), key)
        return set(self.request(f"/restate/workflow/orders/{key}/attach", method="GET").values())

    def reset_cancelled(self, key):
        """Cancel, pause and reset a reminder, and return its result."""
        sent = self.request("/jobs/reminder/send", key, key)["invocationId"]
        eventually(lambda: f"waiting {key}" in self.effects(), f"{key} has begun", SECONDS_MAX / 4)
        self.ask("invocations", "cancel", sent)
        self.ask("invocations", "pause", sent)
        paused = "invocations", "list", "--status", "paused"
        eventually(lambda: sent in str(self.ask(*paused)), f"{key} is paused", SECONDS_MAX / 4)
        self.ask("invocations", "reset", sent, "--from", "1", "--force", "--idempotency-key", key)
        for name in ("go", "end"):  # The first one may end it.
            run_cli("invocations", "signal", sent, name, '""', "--address", self.cluster.grpc[0])
        return self.request(f"/restate/invocation/{sent}/attach", method="GET")

    def effects(self):
        return Counter(self._ledger.read_text().splitlines())


class Load:
    """Clients that complete one order after another."""

    def __init__(self, stack, shop):
        self._shop, self._stopping, self._completed = shop, threading.Event(), [0] * CLIENTS
        threads = stack.enter_context(ThreadPoolExecutor(CLIENTS))
        stack.callback(shop.client.give_up)
        stack.callback(self._stopping.set)
        self._clients = [threads.submit(self._order, number) for number in range(CLIENTS)]

    def wait_for_progress(self):
        before = list(self._completed)

        def has_progressed():
            for client in self._clients:
                assert not client.done(), client.result()
            return all(now > then for now, then in zip(self._completed, before, strict=True))

        eventually(has_progressed, "each client completes an order", SECONDS_MAX / 4)

    def stop(self):
        self._stopping.set()
        for client in self._clients:
            client.result()

    def _order(self, client):
        for number in itertools.takewhile(lambda _: not self._stopping.is_set(), itertools.count()):
            self._shop.begin(key := f"client-{client}-{number}")
            self._shop.end(key)
            self._completed[client] += 1


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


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
    cluster, sleeping, in_line = shop.cluster, [], []

    def leave_sleeping(stage):
        for key in (f"{stage}-0", f"{stage}-1"):
            shop.begin(key)
            sleeping.append(key)
            in_line.append(shop.request("/dock/one/line_up/send", key, key)["invocationId"])

    def roll(release, numbers=range(3)):
        for number in numbers:
            install(cluster, number, release)
            load.wait_for_progress()

    cluster.start()
    shop.deploy("v1", previous)
    load = Load(stack, shop)
    leave_sleeping("before")

    roll(CURRENT, [0])
    assert all(name in refused_finish(cluster, 0) for name in ("node-2", "node-3"))
    roll(CURRENT, [1, 2])
    shop.deploy("v2", CURRENT)
    first = upgrade_status(cluster, "reversible")
    leave_sleeping("upgraded")
    for key in (moving := ["moving-0", "moving-1"]):
        shop.begin(key)
    shop.ask("backup", "now")
    shutil.copytree(tmp_path / "backup", tmp_path / "copy", ignore=shutil.ignore_patterns(".incoming"))
    backed_up = list(sleeping)

    shop.deploy("v1", previous)
    cluster.nodes[2].stop()
    assert "node-3" in refused_finish(cluster, 0)
    cluster.nodes[2].environment = previous
    cluster.nodes[2].start()
    cluster.wait_until_ready(range(3))
    roll(previous, [1, 0])
    assert [shop.end(key) for key in moving] == [{False}] * 2, "the previous SDK continues what this one began"
    leave_sleeping("back")

    roll(CURRENT)
    shop.deploy("v1", CURRENT)
    assert upgrade_status(cluster, "reversible")["finishes_at_ms"] > first["finishes_at_ms"]
    leave_sleeping("again")
    shop.ask("cluster", "finish-upgrade")
    for number in range(3):
        upgrade_status(cluster, "finished", number)
    shop.begin("finished-0")
    assert shop.end("finished-0") == {True}
    assert "FinishUpgrade" in str(shop.ask("audit"))
    load.wait_for_progress()
    load.stop()

    cluster.nodes[2].stop()
    too_late = run_release(previous, *cluster.nodes[2].command[1:])
    assert too_late.returncode
    assert f"has format {FORMAT_VERSION}" in too_late.stderr
    cluster.nodes[2].start()
    cluster.wait_until_ready(range(3))

    assert [shop.end(key) for key in sleeping] == [{False}] * len(sleeping)
    positions = [shop.request(f"/restate/invocation/{each}/attach", method="GET") for each in in_line]
    assert positions == list(range(1, len(in_line) + 1))
    expected = [f"{effect} {key}" for key in shop.begun for effect in BEFORE_THE_DECISION]
    assert shop.effects() == Counter([*expected, *map(last_effect, shop.begun)])
    code, partitions = verify(cluster)
    assert code == 0, partitions
    assert not any(map(unexpected_tracebacks, cluster.nodes))
    shop.workers[-1].kill()
    cluster.close()

    restored = Shop(stack, tmp_path / "restored", 1, previous)
    options = "--data-dir", str(restored.cluster.data(0)), "--set", PARTITIONS
    done = run_release(previous, "restore", f"file://{tmp_path}/copy", *options)
    assert done.returncode == 0, done.stderr
    restored.cluster.start()
    restored.deploy("v2", previous)
    restored.ask("cluster", "resume")
    assert [restored.end(key) for key in backed_up] == [{False}] * len(backed_up)
    effects = [each for each in restored.effects().elements() if each.split()[1] in backed_up]
    assert sorted(effects) == sorted(map(last_effect, backed_up))


@pytest.mark.slow(25)
def test_a_single_server_reports_its_period_which_a_restore_and_a_recovery_begin_anew(tmp_path, stack, previous):
    shop = Shop(stack, tmp_path / "shop", 1, previous, f"backup.url=file://{tmp_path}/backup")
    cluster, [node] = shop.cluster, shop.cluster.nodes
    cluster.start()
    shop.deploy("v1", CURRENT)
    shop.begin("open-0")
    [opened] = shop.ask("invocations", "list", "--service", "orders")["invocations"]
    unknown = run_cli("invocations", "reset", opened["id"], "--only-failed", "--address", cluster.grpc[0])
    assert "its release is older" in unknown.err, "the previous release must not read it as a plain reset"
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
    assert shop.reset_cancelled("early") == "reminded"
    claimant = shop.request("/jobs/with_scratch/send", "claim", "claim")["invocationId"]
    eventually(lambda: "finish-upgrade" in str(shop.ask("invocations", "describe", claimant)), "the claim waits")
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

    short_period = {"HOLDFAST_UPGRADE_FINISH_AFTER": "1s"}
    node.environment = previous | short_period  # The previous release must ignore the variable.
    cluster.start()
    install(cluster, 0, short_period)
    upgrade_status(cluster, "finished")
    eventually(lambda: "FinishUpgrade" in str(shop.ask("audit")), "the finish is audited")
    assert not shop.ask("cluster", "finish-upgrade")["changed"]
    assert shop.end("open-0") == {False}
    assert shop.reset_cancelled("late") == "cancelled"
    assert shop.request(f"/restate/invocation/{claimant}/attach", method="GET") == "claim"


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
