"""Measures how moving many sleeping invocations to a new version delays other calls.

Starts a node and a worker as separate processes, puts invocations to sleep, starts a worker of the next version, and
stops the first. Calls are sent at a fixed rate before that and from the first move to the last, and each is timed from
the moment at which it was due. The new worker serves the calls and checks the journals.
"""

from __future__ import annotations

import argparse
import re
import sys
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import grpc

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.harness.beside_sleepers import POLL_SECONDS, p99, probe, start_sleepers
from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.processes import Process
from benchmarks.harness.report import Row
from benchmarks.harness.work_directory import work_directory
from holdfast_proto import admin_pb2_grpc

SECONDS_MAX = 3_600.0
READY_SECONDS_MAX = 120.0
SCRAPE_SECONDS = 1.0
_MOVED = re.compile(r"^holdfast_invocations_moved_total\S* (\S+)$", re.MULTILINE)


@contextmanager
def worker(cluster: Cluster, directory: Path, version: str) -> Iterator[Process]:
    """Run a worker, from the moment at which the node has its session. Raises TimeoutError."""
    environment = {"HOLDFAST_CONNECT": cluster.grpc[0], "HOLDFAST_VERSION": version}
    app = Process(version, [sys.executable, "-m", "benchmarks.apps.bulk"], directory / f"{version}.log", environment)
    try:
        app.start()
        deadline = time.monotonic() + READY_SECONDS_MAX
        while f"of version {version} is up" not in cluster.nodes[0].log.read_text():
            app.check_alive()
            if time.monotonic() > deadline:
                raise TimeoutError(f"the worker did not connect, see {app.log}")
            time.sleep(POLL_SECONDS)
        yield app
    finally:
        app.kill()


def wait_until_moved(cluster: Cluster, count: int, interval_seconds: float) -> None:
    """Raises TimeoutError."""
    deadline = time.monotonic() + SECONDS_MAX
    while time.monotonic() < deadline:
        with urllib.request.urlopen(f"http://{cluster.admin[0]}/metrics", timeout=60) as response:
            if sum(map(float, _MOVED.findall(response.read().decode()))) >= count:
                return
        time.sleep(interval_seconds)
    raise TimeoutError(f"fewer than {count:,} invocations have moved")


def rows(cluster: Cluster, directory: Path, count: int, seconds: float) -> Iterator[Row]:
    client = Client([cluster.http[0]], time.monotonic() + SECONDS_MAX, SECONDS_MAX)
    with worker(cluster, directory, "old") as old, grpc.insecure_channel(cluster.grpc[0]) as channel:
        start_sleepers(client, admin_pb2_grpc.AdminStub(channel), count)
        with worker(cluster, directory, "new"), ThreadPoolExecutor(1) as pool:
            quiet_until = time.monotonic() + seconds
            before = p99(probe(cluster.ports[0], lambda: time.monotonic() > quiet_until))
            yield Row("p99 before", count, before, "ms")
            old.stop()
            wait_until_moved(cluster, 1, POLL_SECONDS)
            started, moving = time.monotonic(), pool.submit(wait_until_moved, cluster, count, SCRAPE_SECONDS)
            meanwhile = p99(
                probe(cluster.ports[0], lambda: moving.done() and time.monotonic() > started + POLL_SECONDS)
            )
            moving.result()
            yield Row("move", count, round(time.monotonic() - started, 2), "s")
            yield Row("p99 meanwhile", count, meanwhile, "ms")
            yield Row("p99 growth", count, round(meanwhile - before, 2), "ms", "100,000: < 50 ms")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--invocations", type=int, default=100_000, metavar="N", help="how many to move (100,000)")
    parser.add_argument("--seconds", type=float, default=10.0, help="time for which calls are measured before (10)")
    options = parser.parse_args()
    with work_directory("moves") as directory:
        cluster = Cluster(directory, [Machine()])
        try:
            cluster.start()
            for row in rows(cluster, directory, options.invocations, options.seconds):
                row.show(options.json)
        finally:
            cluster.close()


if __name__ == "__main__":
    main()
