"""On three nodes with TLS and tokens, a send to a missing service repeats no step, and survives changes of leader."""

import sys
from collections import Counter
from contextlib import ExitStack

import pytest

from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.processes import Process
from holdfast import SyncClient
from tests.cluster.real_node import run_cli
from tests.cluster.security.certificates import Authority
from tests.system.cluster.upgrading import ask
from tests.system.harness.releases import unexpected_tracebacks
from tests.system.workers import waiting_sends_app as app
from tests.waiting import eventually

ORDERS = {
    f"{handler.name}-{number}": handler
    for handler in (app.before, app.after, app.beside, app.plain)
    for number in range(3)
}


class Site:
    """Three nodes and two workers of the shop. The workers of the mails start later."""

    def __init__(self, stack, directory, monkeypatch, node_release, worker_release):
        self._stack, self._directory, self._worker_release = stack, directory, worker_release
        authority, tokens = Authority(directory), directory / "tokens.toml"
        self._worker_token = self._token(tokens, "worker", "--service=shop", "--service=mails")
        monkeypatch.setenv("HOLDFAST_TOKEN", self._token(tokens, "admin"))
        monkeypatch.setenv("HOLDFAST_CA", authority.file)
        own = authority.files("127.0.0.1", "node-1", "node-2", "node-3")
        security = {"certificate": own.certificate, "key": own.key, "tokens": tokens}
        security |= {"node_certificate": own.certificate, "node_key": own.key, "node_ca": own.ca}
        settings = ["node.partitions=3", *(f"security.{name}={value}" for name, value in security.items())]
        self.cluster = Cluster(directory, [Machine(environment=node_release)] * 3, settings=settings)
        self.address = ",".join(self.cluster.grpc)
        stack.callback(self.cluster.close)
        for node in self.cluster.nodes:
            node.start()
        self.workers = [self.start_worker("shop", number) for number in range(2)]
        self.wait_for_sessions()

    @staticmethod
    def _token(file, role, *options):
        return run_cli("token", role, "--role", role, "--file", str(file), *options).out.strip()

    def start_worker(self, service, number=0):
        variables = {"HOLDFAST_CONNECT": self.address, "HOLDFAST_VERSION": service, **self._worker_release}
        variables |= {"HOLDFAST_TOKEN": self._worker_token, "LEDGER": str(self._directory / "ledger")}
        command = [sys.executable, "-m", app.__name__, service]
        worker = Process(service, command, self._directory / f"{service}-{number}.log", variables)
        self._stack.callback(worker.kill)
        worker.start()
        return worker

    def wait_for_sessions(self):
        def sessions():
            versions = ask(self.address, "workers", "list")["versions"]
            return sum(len(worker["nodes"]) for each in versions for worker in each["workers"])

        eventually(lambda: sessions() == 6, "both workers have sessions with all nodes")

    def effects(self, kind):
        lines = (self._directory / "ledger").read_text().splitlines()
        return Counter(line.split()[1] for line in lines if line.startswith(kind))


def charges_through_a_failover(directory, monkeypatch, node_release, worker_release):
    """Return how often each order was charged. Each has completed, and got one receipt."""
    with ExitStack() as stack:
        site = Site(stack, directory, monkeypatch, node_release, worker_release)
        with SyncClient(site.address) as client:
            handles = [client.send(handler, order) for order, handler in ORDERS.items()]
            for handle in handles:
                handle.result()
        for partition in range(3):
            ask(site.address, "cluster", "transfer", str(partition), site.cluster.names[0])
        site.cluster.nodes[0].kill()
        site.start_worker("mails")
        eventually(lambda: len(site.effects("receipt")) == len(ORDERS), "all receipts are sent")
        assert site.effects("receipt") == Counter(list(ORDERS))
        assert not any(map(unexpected_tracebacks, (*site.cluster.nodes, *site.workers)))
        return site.effects("charge")


@pytest.mark.long
def test_each_card_is_charged_once(tmp_path, monkeypatch):
    assert charges_through_a_failover(tmp_path, monkeypatch, {}, {}) == Counter(list(ORDERS))
