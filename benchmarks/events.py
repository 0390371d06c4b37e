"""Measures what an event costs, by how many runs match it and how many wait for other keys.

Starts a node and an app as separate processes, with fdatasync on. Each run waits, suspended, for an event with a
timeout. One client publishes events one after another, first while a tenth of the runs wait, and then while all do.
The value is the time for each event until all matching runs have continued. The CPU times are for each event too, and
include running those to their end.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.apps.events import happened, start, until
from benchmarks.harness.cluster import Cluster
from benchmarks.harness.process_usage import cpu_seconds
from benchmarks.harness.processes import Process
from benchmarks.harness.report import Row, show_rows
from holdfast import SyncClient

RUNS_PER_CALL = 2_000
WRITE_BACK_SECONDS = 2.0
"""The time within which the last runs are suspended and their rows leave memory."""


class Bench:
    def __init__(self, client: SyncClient, node: Process, app: Process) -> None:
        self._client = client
        self._pids = node.pid, app.pid
        self._started = self._ended = 0

    def rows(self, options: argparse.Namespace) -> Iterator[Row]:
        for waiting in (options.waiting // 10, options.waiting):
            self._park([f"idle-{number}" for number in range(self._started - self._ended, waiting)])
            yield self._measure(options.events, 0, waiting)
            yield self._measure(options.events, 1, waiting)
        yield self._measure(max(options.events // options.matching, 1), options.matching, options.waiting)

    def _measure(self, events: int, matching: int, waiting: int) -> Row:
        keys = [f"{matching}-of-{waiting}-{number}" for number in range(events)]
        self._park(keys * matching)
        time.sleep(WRITE_BACK_SECONDS)
        before, began = [cpu_seconds(pid) for pid in self._pids], time.perf_counter()
        for key in keys:
            self._client.publish(happened[key])
        self._ended += events * matching
        self._client.call(until, 0, self._ended)
        milliseconds = 1e3 * (time.perf_counter() - began) / events
        used = [round(1e6 * (cpu_seconds(pid) - was) / events) for pid, was in zip(self._pids, before, strict=True)]
        return Row(f"{matching:,} match, {waiting:,} wait", events, round(milliseconds, 3), "ms", "", *used)

    def _park(self, keys: list[str]) -> None:
        for first in range(0, len(keys), RUNS_PER_CALL):
            some = keys[first : first + RUNS_PER_CALL]
            self._client.call(start, some)
            self._started += len(some)
            self._client.call(until, self._started, 0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--waiting", type=int, default=100_000, metavar="N", help="runs that never match (100,000)")
    parser.add_argument("--events", type=int, default=2_000, metavar="N", help="events for each row (2,000)")
    parser.add_argument("--matching", type=int, default=100, metavar="N", help="matches in the last row (100)")
    options = parser.parse_args()

    def rows(cluster: Cluster, app: Process) -> Iterator[Row]:
        with SyncClient(cluster.grpc[0]) as client:
            yield from Bench(client, cluster.nodes[0], app).rows(options)

    show_rows("events", "benchmarks.apps.events", rows, as_json=options.json)


if __name__ == "__main__":
    main()
