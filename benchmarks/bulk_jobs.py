"""Measures how a job that kills many sleeping invocations delays other calls.

Starts nodes and an app as separate processes, and runs `holdfast invocations kill` with a filter. Calls are sent at a
fixed rate before and during the command, and each is timed from the moment at which it was due.

With --fail-over there are three nodes, and the one that drives the job is killed when a third is done. The calls that
waited for the election are left out of the percentile, because they would have waited without a job too.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.harness.beside_sleepers import POLL_SECONDS, p99, probe, start_sleepers
from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Cluster
from benchmarks.harness.report import Row, show_rows
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import admin_pb2_grpc

SECONDS_MAX = 1_800.0


class Bench:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        leader = _admin(cluster, 0).GetClusterStatus(pb.GetClusterStatusRequest(), timeout=30).partitions[0].leader
        self._driver = cluster.names.index(leader)
        """The node that leads partition 0, and so drives the job. Requests go to another one, if there is one."""
        self._asked = (self._driver + 1) % len(cluster.nodes)
        self._admin = _admin(cluster, self._asked)
        self._client = Client([cluster.http[self._asked]], time.monotonic() + SECONDS_MAX, SECONDS_MAX)

    def rows(self, options: argparse.Namespace) -> Iterator[Row]:
        count = options.invocations
        start_sleepers(self._client, self._admin, count)
        quiet_until = time.monotonic() + options.seconds
        before = p99(probe(self._cluster.ports[self._asked], lambda: time.monotonic() > quiet_until))
        yield Row("p99 before", count, before, "ms")

        program = str(Path(sys.executable).with_name("holdfast"))
        command = [program, "invocations", "kill", "--handler", "wake", "--yes", "--address"]
        started = time.monotonic()
        with (
            subprocess.Popen([*command, self._cluster.grpc[self._asked]], stdout=subprocess.PIPE, text=True) as kill,
            ThreadPoolExecutor(1) as pool,
        ):
            failing = pool.submit(self._fail_over, count, kill) if options.fail_over else None
            calls = probe(self._cluster.ports[self._asked], lambda: kill.poll() is not None)
            took, output = time.monotonic() - started, kill.communicate()[0]
        if output != f"killed {count:,} invocations\n":
            raise RuntimeError(f"the command printed {output!r}")
        yield Row("kill", count, round(took, 2), "s")
        if failing is not None:
            lost_at, led_at = failing.result()
            yield Row("fail-over", count, round(led_at - lost_at, 2), "s")
            calls = [(due, done) for due, done in calls if done < lost_at or due > led_at]
        yield Row("p99 meanwhile", count, p99(calls), "ms")
        yield Row("p99 growth", count, round(p99(calls) - before, 2), "ms", "100,000: < 50 ms")

    def _fail_over(self, count: int, kill: subprocess.Popen[str]) -> tuple[float, float]:
        """Kill the driving node during the job. Return when that was, and when all partitions had a leader again."""
        while not any(3 * job.done >= count for job in self._admin.ListJobs(pb.ListJobsRequest(), timeout=60).jobs):
            if kill.poll() is not None:
                raise RuntimeError("the command ended before the fail-over")
            time.sleep(POLL_SECONDS)
        lost_at = time.perf_counter()
        self._cluster.nodes[self._driver].kill()
        for partition in range(len(self._admin.GetClusterStatus(pb.GetClusterStatusRequest(), timeout=60).partitions)):
            self._admin.GetPartition(pb.PartitionRequest(partition=partition), timeout=60)  # Waits for its leader.
        return lost_at, time.perf_counter()


def _admin(cluster: Cluster, number: int) -> admin_pb2_grpc.AdminStub:
    return admin_pb2_grpc.AdminStub(grpc.insecure_channel(cluster.grpc[number]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--invocations", type=int, default=100_000, metavar="N", help="how many to kill (100,000)")
    parser.add_argument("--seconds", type=float, default=5.0, help="time for which calls are measured before (5)")
    parser.add_argument("--fail-over", action="store_true", help="use three nodes, and kill one during the job")
    options = parser.parse_args()
    show_rows(
        "bulk_jobs",
        "benchmarks.apps.bulk",
        lambda cluster, _: Bench(cluster).rows(options),
        as_json=options.json,
        nodes=3 if options.fail_over else 1,
    )


if __name__ == "__main__":
    main()
