"""While nodes are killed during a `send_each`, a ledger of the jobs matches what the caller is told."""

import sys
import time
from collections import Counter
from contextlib import ExitStack

import pytest

from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.processes import Process
from holdfast import IngressError, SendReport, Service, SyncClient
from tests.waiting import eventually

SECONDS_MAX = 600
pytestmark = pytest.mark.timeout(2 * SECONDS_MAX)
WORKER = """
import os
from holdfast import Service, serve

jobs = Service("jobs")
ledger = os.open(os.environ["LEDGER"], os.O_WRONLY | os.O_APPEND)

@jobs.task
def note(number: int) -> None:
    os.write(ledger, b"%d\\n" % number)

serve([jobs])
"""
SIZES = [2_000, pytest.param(50_000, marks=pytest.mark.long)]


class Site:
    """Its worker runs only after the faults, because a step whose result a crash loses may run twice."""

    def __init__(self, stack, directory, nodes):
        self.cluster = Cluster(directory, [Machine()] * nodes, settings=["node.partitions=3"])
        stack.callback(self.cluster.close)
        self.cluster.start()
        addresses = ",".join(self.cluster.grpc)
        self._client = stack.enter_context(SyncClient(addresses))
        self._ledger = directory / "ledger"
        self._ledger.touch()
        (directory / "worker.py").write_text(WORKER)
        variables = {"HOLDFAST_CONNECT": addresses, "HOLDFAST_VERSION": "1", "LEDGER": str(self._ledger)}
        command = [sys.executable, str(directory / "worker.py")]
        self._worker = Process("worker", command, directory / "worker.log", variables)
        stack.callback(self._worker.kill)
        self._worker.start()
        eventually(lambda: "registered version" in self._worker.log.read_text(), "the task is known", SECONDS_MAX)
        self._worker.stop()

        @Service("jobs", client=self._client).task
        def note(number: int) -> None: ...

        self.task = note

    def run_jobs(self):
        """Return how often each item has run."""
        self._worker.start()

        def have_ended():
            time.sleep(0.5)  # Each listing reads all jobs.
            return not self._client.invocations_page(size=1, where="status <> 'completed'").invocations

        eventually(have_ended, "all jobs have ended", SECONDS_MAX)
        return Counter(map(int, self._ledger.read_text().split()))


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.long
def test_the_sends_outlast_the_loss_of_each_node_in_turn(tmp_path, size):
    with ExitStack() as stack:
        site = Site(stack, tmp_path, nodes=3)

        def items():
            for number in range(size):
                if number and number % (size // 4) == 0:
                    site.cluster.wait_until_ready(range(3))
                if number % (size // 4) == 200 and (node := number // (size // 4)) < 3:
                    site.cluster.nodes[node].kill()
                    site.cluster.nodes[node].start()
                yield number

        assert len({job.id for job in site.task.send_each(items())}) == size
        site.cluster.wait_until_ready(range(3))
        assert site.run_jobs() == Counter(range(size))


@pytest.mark.parametrize("size", SIZES)
def test_the_report_is_true_if_the_only_node_stays_away(tmp_path, size):
    with ExitStack() as stack:
        site = Site(stack, tmp_path, nodes=1)

        def items():
            for number in range(size):
                if number == size // 2:
                    site.cluster.nodes[0].kill()
                yield number

        with pytest.raises(IngressError) as raised:
            site.task.options(timeout=5).send_each(items())
        report = SendReport.of(raised.value)
        site.cluster.start()
        runs = site.run_jobs()
        assert set(runs.values()) == {1}
        assert report.sent.keys() <= runs.keys() <= report.sent.keys() | report.unknown.keys()
        assert len(report.sent) >= size // 2 - 512
        assert len(report.sent) + len(report.unknown) + len(report.failed) == report.read < size
