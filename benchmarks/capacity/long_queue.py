"""Measures a long queue: the nodes' memory, and the CPU time of waiting and of a restart.

The jobs are sent while two workers are full, or absent. The node that leads most partitions is then killed and started
again. The CPU time of that restart counts all nodes, until they are idle again. Then the workers drain the queue, and
a leader is killed twice more meanwhile. Each job writes its number to a ledger outside of Holdfast, which must
show that each has run once.

Memory is that of the largest node. Mapped files are shown apart, since the kernel can take their pages back.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import grpc

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.apps.long_queue import LINE_BYTES, run
from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.process_usage import cpu_seconds, mapped_mib, private_mib
from benchmarks.harness.processes import Process
from benchmarks.harness.report import Row
from benchmarks.harness.work_directory import work_directory
from holdfast import Client
from holdfast_proto import admin_pb2, admin_pb2_grpc

WORKERS = 2
STANDSTILL_SECONDS_MAX = 120.0
IDLE_CPU_SHARE = 0.05
"""A node that uses less of a core than this is idle."""
SAMPLE_SECONDS = 2.0


class LongQueue(ExitStack):
    """A cluster, its workers and their ledger. Leaving the context ends the processes."""

    def __init__(self, directory: Path, *, jobs: int, nodes: int, partitions: int = 4) -> None:
        super().__init__()
        self.jobs = jobs
        self._partitions = partitions
        settings = [f"ingress.backlog_max={jobs}", f"node.partitions={partitions}"]
        self.cluster = Cluster(directory, [Machine()] * nodes, settings=settings)
        self._ledger, self._allowed = directory / "ledger", directory / "allowed"
        self._ledger.touch()
        self._allowed.touch()
        self._address = ",".join(self.cluster.grpc)
        environment = {"HOLDFAST_CONNECT": self._address, "LEDGER": str(self._ledger), "ALLOWED": str(self._allowed)}
        command = [sys.executable, "-m", "benchmarks.apps.long_queue"]
        self._workers = [Process(f"w{n}", command, directory / f"w{n}.log", environment) for n in range(WORKERS)]
        self.callback(self.cluster.close)
        for worker in self._workers:
            self.callback(worker.kill)

    def fill(self, *, workers_stay: bool) -> None:
        """Start the cluster, and send all jobs."""
        self.cluster.start()
        self._start_workers()
        _wait_for(self._sessions, WORKERS * len(self.cluster.nodes), "sessions")
        if not workers_stay:
            for worker in self._workers:
                worker.stop()
        asyncio.run(self._send())
        self.wait_until_counted()

    def wait_until_counted(self) -> None:
        """Wait until the queue's length, as an autoscaler reads it, is that of the jobs that have not begun."""
        _wait_for(lambda: sum(each.length for each in self._listing().queues) + self._begun(), self.jobs, "counted")

    def restart(self, number: int) -> None:
        """Kill a node, let the others take over if there are any, and start it again."""
        self.cluster.nodes[number].kill()
        others = [each for each in range(len(self.cluster.nodes)) if each != number]
        if others:
            _wait_for(lambda: sum(len(self.cluster.led_by(each)) for each in others), self._partitions, "led")
        self.cluster.nodes[number].start()
        self.cluster.wait_until_ready(range(len(self.cluster.nodes)), STANDSTILL_SECONDS_MAX)

    def drain(self, kills: int) -> None:
        """Let all jobs run, and kill a leader at equal intervals while they do."""
        self._start_workers()
        stride = self.jobs // (kills + 1)
        for count in range(stride, stride * kills + 1, stride):
            os.truncate(self._allowed, count + stride // 2)  # So jobs are still queued even if the kill is late.
            _wait_for(lambda count=count: min(self._begun(), count), count, "begun")  # type: ignore[misc]
            self.restart(self.cluster.leader_of_most())
        os.truncate(self._allowed, 2 * self.jobs)
        _wait_for(lambda: min(self._begun(), self.jobs), self.jobs, "begun")
        _wait_for(self._unfinished, 0, "unfinished")

    def wrong_counts(self) -> dict[int, int]:
        """Return how often each job has run, unless that is once."""
        counts = Counter(map(int, self._ledger.read_bytes().split()))
        return {number: counts[number] for number in range(self.jobs) if counts[number] != 1}

    def _start_workers(self) -> None:
        for worker in self._workers:
            if not worker.is_alive():
                worker.start()

    async def _send(self) -> None:
        async with Client(f"ipv4:{self._address}") as client, client.ingest("jobs") as producer:
            for number in range(self.jobs):
                await producer.send(run, number, offset=number)

    def _begun(self) -> int:
        return self._ledger.stat().st_size // LINE_BYTES

    def _sessions(self) -> int:
        return sum(len(worker.nodes) for version in self._listing().versions for worker in version.workers)

    def _listing(self) -> admin_pb2.ListWorkersResponse:
        with grpc.insecure_channel(self.cluster.grpc[0]) as channel:
            request = admin_pb2.ListWorkersRequest()
            return admin_pb2_grpc.AdminStub(channel).ListWorkers(request, timeout=STANDSTILL_SECONDS_MAX)

    def _unfinished(self) -> int:
        request = admin_pb2.ListInvocationsRequest(statuses=[admin_pb2.READY, admin_pb2.RUNNING])
        with grpc.insecure_channel(self.cluster.grpc[0]) as channel:
            listed = admin_pb2_grpc.AdminStub(channel).ListInvocations(request, timeout=STANDSTILL_SECONDS_MAX)
        return len(listed.invocations) + sum(each.length for each in self._listing().queues)


def _wait_for(read: Callable[[], int], expected: int, what: str) -> None:
    """Raises TimeoutError if the number stops coming closer."""
    closest, since = sys.maxsize, time.monotonic()
    while True:
        try:
            found = read()
        except grpc.RpcError as error:  # A partition may be changing its leader.
            if error.code() is not grpc.StatusCode.UNAVAILABLE:
                raise
            found = sys.maxsize + expected
        if found == expected:
            return
        if abs(found - expected) < closest:
            closest, since = abs(found - expected), time.monotonic()
        if time.monotonic() > since + STANDSTILL_SECONDS_MAX:
            raise TimeoutError(f"{what}: {found:,} instead of {expected:,}")
        time.sleep(0.2)


def _cpu_seconds(cluster: Cluster) -> float:
    return sum(cpu_seconds(node.pid) for node in cluster.nodes)


def _settle(cluster: Cluster) -> float:
    """Wait until the nodes are idle, or for `STANDSTILL_SECONDS_MAX`. Return the share of a core that each uses."""
    deadline = time.monotonic() + STANDSTILL_SECONDS_MAX
    while True:
        before = _cpu_seconds(cluster)
        time.sleep(SAMPLE_SECONDS)
        share = (_cpu_seconds(cluster) - before) / SAMPLE_SECONDS / len(cluster.nodes)
        if share < IDLE_CPU_SHARE or time.monotonic() > deadline:
            return share


def _memory(queue: LongQueue, when: str) -> Iterator[Row]:
    pids = [node.pid for node in queue.cluster.nodes]
    yield Row(f"memory {when}", queue.jobs, max(map(private_mib, pids)), "MiB", "250 MiB for 1,000,000")
    yield Row("  and mapped files", queue.jobs, max(map(mapped_mib, pids)), "MiB")


def _rows(queue: LongQueue, *, workers_stay: bool) -> Iterator[Row]:
    cluster, jobs = queue.cluster, queue.jobs
    queue.fill(workers_stay=workers_stay)
    yield Row("CPU of a node that waits", jobs, 100 * _settle(cluster), "%")
    yield Row("CPU until the jobs are queued", jobs, _cpu_seconds(cluster), "s")
    yield from _memory(queue, "with the queue")
    leader = cluster.leader_of_most()
    before = _cpu_seconds(cluster) - cpu_seconds(cluster.nodes[leader].pid)
    queue.restart(leader)
    queue.wait_until_counted()
    _settle(cluster)
    yield Row("CPU of a restart", jobs, _cpu_seconds(cluster) - before, "s", "10 s for 1,000,000")
    yield from _memory(queue, "after the restart")
    started = time.monotonic()
    queue.drain(kills=2)
    yield Row("drained, with two kills, in", jobs, time.monotonic() - started, "s")
    if wrong := queue.wrong_counts():
        raise RuntimeError(f"{len(wrong):,} jobs have not run once; numbers and runs: {list(wrong.items())[:10]}")
    yield Row("jobs that have run once", jobs, 100, "%", "100 %")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1)
    parser.add_argument("--jobs", type=int, default=1_000_000, help="jobs to send (1,000,000)")
    parser.add_argument("--workers", choices=("full", "absent"), default="full", help="while the jobs wait (full)")
    options = parser.parse_args()
    with (
        work_directory("long-queue") as directory,
        LongQueue(directory, jobs=options.jobs, nodes=options.nodes) as queue,
    ):
        for row in _rows(queue, workers_stay=options.workers == "full"):
            row.show(options.json)


if __name__ == "__main__":
    main()
