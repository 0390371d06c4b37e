"""Compares the time of an update of a running workflow with that of a plain call.

Starts nodes and an app as separate processes, with fdatasync on. Calls and updates take turns, so that both meet the
same load of the machine. The run is waiting in its app, and takes a checkpoint after every 2,000 updates.

latency       the median of one request at a time
concurrent    the time for each request with many in flight; as many runs take turns
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import sys
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.apps.updates import add, count, increase
from benchmarks.harness.cluster import Cluster
from benchmarks.harness.loads import run_load
from benchmarks.harness.report import Row, show_rows
from holdfast import Client, Handler
from holdfast_cluster.programs.bench.caller import FunctionCaller
from holdfast_cluster.programs.bench.load import InFlight

ROUNDS = 10


async def _seconds(client: Client, targets: list[Handler[[int], int]], each: int) -> float:
    """Return the time for one request when each target is called ``each`` times, with as many in flight as targets."""
    async with FunctionCaller(lambda number: client.call(targets[number % len(targets)], 1)) as caller:
        return 1 / (await run_load(caller, InFlight(len(targets)), calls=each * len(targets))).per_second


async def _compare(client: Client, what: str, in_flight: int, each: int, rounds: int) -> list[Row]:
    updates = [add[f"{what}-{number}"] for number in range(in_flight)]
    await asyncio.gather(*(client.call(update.or_start(count, 0), 1) for update in updates))
    times = [
        (await _seconds(client, [increase] * in_flight, each), await _seconds(client, updates, each))
        for _ in range(rounds)
    ]
    assert await client.call(updates[0], 1) == rounds * each + 2, "no update is lost or doubled"
    call, update = (statistics.median(seconds) for seconds in zip(*times, strict=True))
    requests = rounds * each * in_flight
    return [
        Row(f"{what}: call", requests, call * 1e3, "ms"),
        Row(f"{what}: update", requests, update * 1e3, "ms"),
        Row(f"{what}: ratio", requests, update / call, "x", "<= 2"),
    ]


async def measure(options: argparse.Namespace, cluster: Cluster) -> list[Row]:
    async with Client(cluster.grpc[0]) as client:
        alone = await _compare(client, "latency", in_flight=1, each=1, rounds=options.requests)
        return alone + await _compare(client, "concurrent", options.in_flight, max(options.requests // 100, 1), ROUNDS)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1, help="replicas of each partition (1)")
    parser.add_argument("--requests", type=int, default=5_000, metavar="N", help="for each latency (5,000)")
    parser.add_argument("--in-flight", type=int, default=64, metavar="N", help="concurrent requests (64)")
    options = parser.parse_args()

    def rows(cluster: Cluster, app: object) -> Iterator[Row]:
        yield from asyncio.run(measure(options, cluster))

    show_rows("updates", "benchmarks.apps.updates", rows, as_json=options.json, nodes=options.nodes)


if __name__ == "__main__":
    main()
