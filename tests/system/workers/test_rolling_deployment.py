"""Workers in a network namespace that accepts no connections and reaches only nginx, which balances gRPC calls over
three nodes. Under load, a leader is killed and a new version is rolled out, and nothing may be lost or doubled.
"""

from __future__ import annotations

import itertools
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Cluster
from benchmarks.harness.processes import Process, free_ports
from benchmarks.systems.netlab import NoNamespaces, net_lab
from tests.cluster.real_node import RealNode
from tests.cluster.workers.helpers import listed
from tests.durations import short_and_long
from tests.skips import needs_privileges
from tests.system.harness.pace import Pace
from tests.tools import tool
from tests.waiting import eventually

CLIENTS = 6
ORDERS_PER_PHASE = 30


def closed_namespace(stack, open_port):
    """Return a lab with one machine from which only packets to the TCP port ``open_port`` can leave."""
    try:
        lab = stack.enter_context(net_lab(1))
        for rule in (f"pref 10 ipproto tcp dport {open_port} lookup main", "pref 20 iif lo blackhole"):
            subprocess.run([*lab.machines()[0].prefix, "ip", "rule", "add", *rule.split()], check=True)
    except (NoNamespaces, subprocess.CalledProcessError) as error:
        needs_privileges(str(error))
    with pytest.raises(TimeoutError):  # Not even a refusal comes back.
        socket.create_connection((lab.hosts[0], 9080), timeout=0.2)
    return lab


def nginx(directory, address, nodes):
    paths = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    upstream = "".join(f"server {node} fail_timeout=1s;" for node in nodes)
    server = f"listen {address} http2; client_max_body_size 0; location / {{ grpc_pass grpc://nodes; }}"
    (directory / "nginx.conf").write_text(
        "daemon off; master_process off; pid nginx.pid; error_log stderr; events {}"
        f" http {{ access_log off; {paths} upstream nodes {{ {upstream} }} server {{ {server} }} }}"
    )
    command = [tool("nginx"), "-e", "stderr", "-p", str(directory), "-c", str(directory / "nginx.conf")]
    return Process("nginx", command, directory / "nginx.log")


class Load:
    """Clients that place orders until they are stopped, each on its own account."""

    def __init__(self, cluster):
        self.results = []
        self._cluster = cluster
        self._stopping = threading.Event()
        self._pace = Pace()
        self._pool = ThreadPoolExecutor(CLIENTS)
        self._clients = [self._pool.submit(self._order, f"client-{number}") for number in range(CLIENTS)]

    def request(self, path, body, key):
        client = Client(self._cluster.http, time.monotonic() + 60, 10)
        response = client.request("POST", path, body, idempotency_key=key)
        assert response.status == 200, response
        return response.json()

    def _order(self, account):
        for number in itertools.count():
            if self._stopping.wait(self._pace.pause_seconds):
                return
            self.results.append((account, self.request("/orders/place", account, f"{account}-{number}")))

    def wait_for_orders(self, version):
        def count():
            self._pace.hurry()
            for client in self._clients:
                assert not client.done(), client.exception()
            return sum(labels[0] == version for _, labels in self.results)

        wanted = count() + ORDERS_PER_PHASE
        eventually(lambda: count() >= wanted, f"more orders on {version}")

    def stop(self):
        self._stopping.set()
        self._pool.shutdown()
        for client in self._clients:
            client.result()


@pytest.mark.slow(20)
@pytest.mark.timeout(600)
@short_and_long("rounds", 1, 6)
@pytest.mark.needs("nginx")
def test_nothing_is_lost_in_a_fail_over_and_a_rolling_deployment(rounds, tmp_path):
    with ExitStack() as stack:
        port = free_ports(1)
        lab, cluster = closed_namespace(stack, port), Cluster(tmp_path)
        balancer, numbers = f"{lab.gateway}:{port}", itertools.count()
        stack.callback(lambda: print(*(f"--- {log.name}\n{log.read_text()[-3000:]}" for log in tmp_path.glob("*.log"))))
        stack.callback(cluster.close)
        cluster.start()

        def start(process):
            stack.callback(process.kill)
            process.start()
            return process

        def start_worker(version):
            command = [*lab.machines()[0].prefix, sys.executable, "-m", "tests.system.workers.app"]
            environment = {"HOLDFAST_CONNECT": balancer, "HOLDFAST_VERSION": version}
            return start(Process(version, command, tmp_path / f"worker-{next(numbers)}.log", environment))

        def wait_for_workers(version, count):
            def connected():
                return sum(worker["nodes"] == cluster.names for worker in listed(node, version))

            eventually(lambda: connected() == count, f"{count} workers of {version} have all sessions")

        def is_drained(version):
            result = node.cli("deployments", "list", "--drained", "--json")
            print(result.err, end="")  # Counting fails while the restarted node takes over a partition.
            deployments = [] if result.code else result.json["deployments"]
            return any(each["address"] == f"worker://{version}" for each in deployments)

        node = RealNode(tmp_path, cluster.nodes[0], grpc=cluster.ports[0] + 1)
        start(nginx(tmp_path, balancer, cluster.grpc))
        workers = [start_worker("v0"), start_worker("v0")]
        wait_for_workers("v0", 2)
        load = Load(cluster)
        stack.callback(load.stop)
        for old, new in itertools.pairwise(f"v{number}" for number in range(rounds + 1)):
            load.wait_for_orders(old)
            leader = cluster.leader_of_most()
            cluster.nodes[leader].kill()
            load.wait_for_orders(old)
            workers[0].stop()  # A part of the rollout happens while the node is down.
            first = start_worker(new)
            load.wait_for_orders(new)
            cluster.nodes[leader].start()
            workers[0].start()  # An old worker restarts.
            second = start_worker(new)
            cluster.wait_until_ready([leader], 60)
            wait_for_workers(old, 2)
            wait_for_workers(new, 2)
            eventually(lambda old=old: is_drained(old), f"{old} is drained, and not the latest")
            for worker in workers:
                worker.stop()
            workers = [first, second]
        load.wait_for_orders(f"v{rounds}")
        load.stop()

        assert all(labels[0] == labels[1] for _, labels in load.results), "each order stays on its version"
        for account, orders in Counter(account for account, _ in load.results).items():
            assert load.request(f"/account/{account}/add", 0, "total") == orders
        assert not [log.name for log in tmp_path.glob("*.log") if "Traceback" in log.read_text()]
