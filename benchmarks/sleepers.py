"""Measures sleeping invocations: their cost to a node, its restart time, and how late they wake.

Starts a node and an app as separate processes, with fdatasync on. Handlers sleep while suspended. Then the node is
killed and restarted, and has to wake further sleepers at a given rate:

parked    sleepers started per second, until the last one is suspended
memory    the node's anonymous memory while they sleep, before and after the restart
mapped    the node's resident mapped files: programs, and pages of its tables
restart   from the start of the killed node until it leads all partitions again
wake      p99 of the wake-up delay, while the other invocations continue to sleep
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.apps.bulk import call
from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Cluster
from benchmarks.harness.process_usage import cpu_seconds, mapped_mib, private_mib
from benchmarks.harness.report import Row, show_rows
from holdfast_proto import admin_pb2, admin_pb2_grpc

SECONDS_MAX = 3600.0
CONNECTIONS = 4
SLEEPERS_PER_HANDLER = 2_000
NIGHT_SECONDS = 86_400.0
PARKED_PER_SECOND = 500
SECONDS_TO_PARK = 10.0
"""A safety margin: all sleepers must be suspended before the first wakes, or they would count as late."""
WRITE_BACK_SECONDS = 2.0
"""The time within which applied changes are written back and leave memory."""


class Bench:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._node = cluster.nodes[0]
        self._client = Client(cluster.http, time.monotonic() + SECONDS_MAX, SECONDS_MAX)
        self._admin = admin_pb2_grpc.AdminStub(grpc.insecure_channel(cluster.grpc[0]))
        self._started = 0

    def rows(self, options: argparse.Namespace) -> Iterator[Row]:
        count, wakes = options.sleepers, options.wakes
        started, used = time.perf_counter(), cpu_seconds(self._node.pid)
        self._sleep(count, time.time() + NIGHT_SECONDS, 0)
        took = time.perf_counter() - started
        yield self._row("parked", count, count / took, unit="/s", target="", used_before=used)
        yield from self._memory("", count)

        self._node.kill()
        started = time.perf_counter()
        self._node.start()
        self._cluster.wait_until_ready([0])
        yield self._row("restart", count, time.perf_counter() - started, unit="s", target="", used_before=0)

        self._sleep(wakes, time.time() + SECONDS_TO_PARK + wakes / PARKED_PER_SECOND, 1 / options.rate)
        yield from self._memory(" again", count + wakes)
        used = cpu_seconds(self._node.pid)
        late = self._lateness(wakes)
        yield self._row("wake", wakes, late * 1e3, unit="ms late", target="<= 250 ms", used_before=used)

    def _row(self, what: str, count: int, value: float, unit: str, target: str, used_before: float) -> Row:
        used = cpu_seconds(self._node.pid) - used_before
        return Row(what, count, round(value, 3), unit, target=target, node_cpu_us=round(1e6 * used / count, 1))

    def _memory(self, again: str, count: int) -> Iterator[Row]:
        time.sleep(WRITE_BACK_SECONDS)
        pid = self._node.pid
        yield Row(
            "memory" + again, count, round(private_mib(pid), 1), "MiB", target="1,000,000 in < 1,536 MiB", node_cpu_us=0
        )
        yield Row("mapped" + again, count, round(mapped_mib(pid), 1), "MiB", target="", node_cpu_us=0)

    def _lateness(self, count: int) -> float:
        late: list[float] = []
        while len(late) < count:
            time.sleep(0.5)
            found = call(self._client, "lateness", None)
            assert isinstance(found, list)
            late = found
        return late[int(0.99 * (count - 1))]

    def _sleep(self, count: int, until: float, every: float) -> None:
        """Start ``count`` sleepers and wait until all are suspended.

        The first wakes at ``until``, and the others follow ``every`` seconds apart.
        """
        parts = -(-count // SLEEPERS_PER_HANDLER)
        with ThreadPoolExecutor(CONNECTIONS) as pool:
            bodies = [
                {"first_at": until + part * every, "count": len(range(part, count, parts)), "every": parts * every}
                for part in range(parts)
            ]
            list(pool.map(lambda body: call(self._client, "wake_many", body), bodies))  # Propagates exceptions.
        self._started += count
        call(self._client, "wait_asleep", self._started)
        while any(each.running_invocations for each in self._admin.GetStatus(admin_pb2.GetStatusRequest()).partitions):
            time.sleep(0.05)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--sleepers", type=int, default=20_000, metavar="N", help="sleepers that never wake (20,000)")
    parser.add_argument("--wakes", type=int, default=10_000, metavar="N", help="further sleepers that wake (10,000)")
    parser.add_argument("--rate", type=float, default=2_000, help="wake-ups per second (2,000)")
    return parser.parse_args()


def main() -> None:
    options = arguments()
    show_rows("sleepers", "benchmarks.apps.bulk", lambda cluster, _: Bench(cluster).rows(options), as_json=options.json)


if __name__ == "__main__":
    main()
