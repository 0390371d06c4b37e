"""Runs `rollback_app` on a cluster whose nodes and workers change their release, and checks its effects."""

import itertools
import shutil
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.processes import Process
from tests.system.cluster.upgrade_load import SECONDS_MAX
from tests.system.cluster.upgrading import ask, run_release
from tests.waiting import eventually

PARTITION_COUNT = 3
PARTITIONS = f"node.partitions={PARTITION_COUNT}"
CURRENT = {}
BEFORE_THE_DECISION = ("label", "charge", "queued", "rated")
CLIENTS = 3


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
        self.sleeping = []
        self._in_line = []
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
        eventually(lambda: last_effect(key) in self.effects(), f"{key} is shipped or refunded", SECONDS_MAX / 4)
        return set(self.request(f"/restate/workflow/orders/{key}/attach", method="GET").values())

    def leave_sleeping(self, stage):
        """Begin an order that will ship and one that won't, and queue a call on one object for each."""
        for key in (f"{stage}-0", f"{stage}-1"):
            self.begin(key)
            self.sleeping.append(key)
            self._in_line.append(self.request("/dock/one/line_up/send", key, key)["invocationId"])

    def end_sleeping(self):
        """Return the features of each sleeping order, and check that the queued calls have kept their order."""
        features = [self.end(key) for key in self.sleeping]
        positions = [self.request(f"/restate/invocation/{each}/attach", method="GET") for each in self._in_line]
        assert positions == list(range(1, len(self._in_line) + 1))
        return features

    def back_up(self, backup, copy):
        """Bring the backup up to date and copy it. Return the orders that sleep in it."""
        self.ask("backup", "now")
        shutil.copytree(backup, copy, ignore=shutil.ignore_patterns(".incoming"))
        return list(self.sleeping)

    def restore_and_end(self, backup, version, keys):
        """Start one node from a backup, end these orders without repeating an effect, and return their features."""
        [node] = self.cluster.nodes
        options = "--data-dir", str(self.cluster.data(0)), "--set", PARTITIONS
        done = run_release(node.environment, "restore", f"file://{backup}", *options)
        assert done.returncode == 0, done.stderr
        self.cluster.start()
        self.deploy(version, node.environment)
        self.ask("cluster", "resume")
        features = [self.end(key) for key in keys]
        effects = [each for each in self.effects().elements() if each.split()[1] in keys]
        assert sorted(effects) == sorted(map(last_effect, keys))
        return features

    def effects(self):
        return Counter(self._ledger.read_text().splitlines())

    def check_ledger(self, other_effects=()):
        """Check that the ledger has each effect of each order once, and besides those only ``other_effects``."""
        expected = [f"{effect} {key}" for key in self.begun for effect in BEFORE_THE_DECISION]
        expected, found = Counter([*expected, *map(last_effect, self.begun), *other_effects]), self.effects()
        assert found == expected, f"missing: {expected - found}, surplus: {found - expected}"

    def close(self):
        self.workers[-1].kill()
        self.cluster.close()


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
