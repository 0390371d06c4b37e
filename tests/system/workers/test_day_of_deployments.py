"""A day of deployments on three nodes, under load and with sleeping workflows. Only workers are started and stopped.

No operator changes anything. A ledger outside the cluster counts the effects.
"""

from __future__ import annotations

import itertools
import signal
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Cluster
from benchmarks.harness.processes import Process
from tests.cluster.real_node import RealNode
from tests.system.effects import ledger
from tests.system.harness.pace import Pace
from tests.waiting import eventually

ROOT = Path(__file__).parents[3]
CLIENTS = 4
WAIT_SECONDS_MAX = 15
GRACE_SECONDS = 60
"""As in the manifests. It must exceed ``shutdown_deadline``, since the last worker of a version goes on for a while."""


class Size(NamedTuple):
    releases: int
    replicas: int
    orders: int  # Per phase.
    sleepers: int  # Of each kind, per phase.
    settings: tuple[str, ...] = ()


class Fleet:
    """Starts and stops workers, as a platform does."""

    def __init__(self, cluster, stack, replicas):
        self.ledger = cluster.directory / "ledger"
        self.workers = []
        self.pace = Pace()
        self._cluster, self._stack, self._replicas = cluster, stack, replicas
        self._numbers = itertools.count()

    def start(self, release):
        """Start a worker in a folder of its own, with the default version, and wait until it has registered."""
        folder = self._cluster.directory / f"worker-{next(self._numbers)}-{release}"
        source = Path(__file__).with_name("day_app.py").read_text().replace('"unreleased"', repr(release))
        folder.mkdir()
        (folder / "app.py").write_text(source.replace("INSURES = True", f"INSURES = {release != 'incompatible'}"))
        seeds = ",".join(self._cluster.grpc)
        environment = {"HOLDFAST_CONNECT": seeds, "LEDGER": str(self.ledger), "PYTHONPATH": str(ROOT)}
        worker = Process(release, [sys.executable, str(folder / "app.py")], folder.with_suffix(".log"), environment)
        self._stack.callback(worker.kill)
        worker.start()

        def has_registered():
            self.pace.hurry()  # The change of versions must meet the full load.
            return " (dp_" in worker.log.read_text()

        eventually(has_registered, f"a worker of {release} registers", process=worker)
        return worker

    def roll_out(self, release):
        old, self.workers = self.workers, []
        for number in range(self._replicas):
            self.workers.append(self.start(release))
            if old:
                old[number].end(signal.SIGTERM, GRACE_SECONDS)

    def kill(self, worker):
        ledger.write(self.ledger, ledger.Event("died", pid=worker.pid))
        worker.kill()


class Load:
    """Clients that place orders until they are stopped, each on its own account, and the sleepers of each phase."""

    def __init__(self, cluster, size, pace):
        self.orders, self.sleepers, self.longest_seconds = {}, {}, 0.0
        self._cluster, self._size, self._pace = cluster, size, pace
        self._stopping = threading.Event()
        self._pool = ThreadPoolExecutor(CLIENTS)
        self._clients = [self._pool.submit(self._order, f"client-{number}") for number in range(CLIENTS)]

    def request(self, path, body=None, key="", method="POST"):
        response = Client(self._cluster.http, time.monotonic() + 60, 60).request(
            method, path, body, idempotency_key=key
        )
        assert response.status in (200, 202), response
        return response.json()

    def _order(self, account):
        for order in (f"{account}/{number}" for number in itertools.count()):
            if self._stopping.wait(self._pace.pause_seconds):
                return
            started = time.monotonic()
            self.orders[order] = self.request("/orders/place", order, order)
            self.longest_seconds = max(self.longest_seconds, time.monotonic() - started)

    def run_on(self, release, kinds=("renewing", "waiting", "insured")):
        """Wait until each client's orders begin on ``release``, and then start sleepers and wait until they sleep.

        An order that has lost its worker waits some seconds at a new version, for workers that may still connect. If
        the day went on without its client, it would be moved from one new version to the next.
        """
        earlier = set(self.orders.copy())

        def have_all_ordered():
            self._pace.hurry()
            for client in self._clients:
                assert not client.done(), client.exception()
            new = [
                order for order, began_on in self.orders.copy().items() if began_on == release and order not in earlier
            ]
            return len(new) >= self._size.orders and len({order.partition("/")[0] for order in new}) == CLIENTS

        eventually(have_all_ordered, f"orders of each client on {release}")
        for kind in kinds * self._size.sleepers:
            key = f"{kind}-{len(self.sleepers)}"
            self.sleepers[key] = kind
            self.request(f"/subscription/{key}/run/send", kind)
        eventually(self._have_all_opened, "the sleepers sleep")

    def _have_all_opened(self):
        self._pace.hurry()
        written = (self._cluster.directory / "ledger").read_text()
        return all(f'"open {key}"' in written for key in self.sleepers)

    def stop(self):
        self._stopping.set()
        self._pool.shutdown()
        for client in self._clients:
            client.result()


def play_the_day(fleet, load, node, releases):
    def versions():
        return node.json("workers", "list")["versions"]

    load.run_on("0")
    for stable in map(str, range(1, releases + 1)):
        fleet.roll_out(stable)
        load.run_on(stable)

    canary = fleet.start("canary")
    load.run_on("canary")
    fleet.kill(canary)
    load.run_on(stable)

    fleet.roll_out("rolled-back")
    load.run_on("rolled-back")
    fleet.roll_out(stable)
    load.run_on(stable)

    fleet.roll_out("reverted")
    load.run_on("reverted")
    eventually(lambda: len(versions()) == 1, "the old versions are removed, so that the revert brings one back")
    fleet.roll_out(stable)
    load.run_on(stable)

    fleet.roll_out("incompatible")
    load.run_on("incompatible", kinds=("renewing", "waiting"))
    eventually(lambda: " stranded " in node.cli("status").out, "some sleepers don't fit")
    fleet.roll_out("fixed")
    load.run_on("fixed")
    eventually(lambda: len(versions()) == 1, "all sleepers have moved, and their versions are removed")
    eventually(lambda: node.cli("status").code == 0, "nothing needs attention")


@pytest.mark.slow(45)
@pytest.mark.timeout(900)
@pytest.mark.parametrize("size", [Size(10, 2, 20, 2)])
@pytest.mark.long
def test_a_day_of_deployments_needs_no_operator(size, tmp_path):
    with ExitStack() as stack:
        cluster = Cluster(tmp_path, settings=("workers.remove_after=1s", *size.settings))
        stack.callback(lambda: print(*(f"--- {log.name}\n{log.read_text()[-3000:]}" for log in tmp_path.glob("*.log"))))
        stack.callback(cluster.close)
        cluster.start()
        fleet = Fleet(cluster, stack, size.replicas)
        fleet.roll_out("0")
        load = Load(cluster, size, fleet.pace)
        stack.callback(load.stop)
        play_the_day(fleet, load, RealNode(tmp_path, cluster.nodes[0], grpc=cluster.ports[0] + 1), size.releases)
        load.stop()

        expected = {f"{step} {order}" for order in load.orders for step in ("charge", "ship")}
        for key in load.sleepers:
            load.request(f"/subscription/{key}/end", key="end")
        for key, kind in load.sleepers.items():
            renewals, ended_on = load.request(f"/restate/workflow/subscription/{key}/attach", method="GET")
            assert ended_on == "fixed"
            expected |= {f"open {key}", f"close {key}", *(f"renew {key} {number}" for number in range(renewals))}
            expected |= {f"insure {key}"} if kind == "insured" else set()
        for account, orders in Counter(order.partition("/")[0] for order in load.orders).items():
            assert load.request(f"/account/{account}/add", 0, "total") == orders

        events = ledger.read(fleet.ledger)
        done = Counter(event.step for event in events if event.what == "returned")
        summary = f"{len(load.orders)} orders, {len(load.sleepers)} sleepers, {done.total()} effects"
        print(f"{summary}, {done.total() - len(done)} repeated; the longest call took {load.longest_seconds:.1f} s")
        assert done.keys() == expected
        assert ledger.violations(events) == []  # Only a step of the killed canary may have run again.
        assert load.longest_seconds <= WAIT_SECONDS_MAX
        assert not [log.name for log in tmp_path.glob("*.log") if "Traceback" in log.read_text()]
