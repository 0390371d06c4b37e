"""Measures what the number of partitions costs a cluster: the CPU for a call to one of many keys, and when idle.

The value of a call's row is the CPU of the busiest node, which limits the cluster. "node" is the sum of all nodes.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from contextlib import AsyncExitStack
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.apps.standard import add
from benchmarks.harness.cluster import Cluster, serving
from benchmarks.harness.loads import run_load
from benchmarks.harness.process_usage import cpu_seconds
from benchmarks.harness.report import Row
from benchmarks.harness.work_directory import work_directory
from holdfast import Client
from holdfast_cluster.programs.bench.caller import FunctionCaller
from holdfast_cluster.programs.bench.load import InFlight

IN_FLIGHT, KEYS = 256, 1_000
IDLE_SECONDS = 3
BALANCE_SECONDS_MAX = 120


def used(cluster: Cluster) -> list[float]:
    return [cpu_seconds(node.pid) for node in cluster.nodes]


def wait_until_balanced(cluster: Cluster) -> None:
    deadline = time.monotonic() + BALANCE_SECONDS_MAX
    while max(led := [len(cluster.led_by(number)) for number in range(len(cluster.nodes))]) - min(led) > 1:
        if time.monotonic() > deadline:
            raise TimeoutError(f"the nodes still lead {led} partitions")
        time.sleep(1)


async def measure(cluster: Cluster, partitions: int, count: int) -> list[Row]:
    before = used(cluster)
    await asyncio.sleep(IDLE_SECONDS)
    idle = 100 * (sum(used(cluster)) - sum(before)) / IDLE_SECONDS / len(before)
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(Client(address)) for address in cluster.grpc]
        for calls in (count // 10 + 1, count):  # The first round warms up.
            before = used(cluster)
            async with FunctionCaller(lambda n: clients[n % len(clients)].call(add[str(n % KEYS)], 1)) as caller:
                await run_load(caller, InFlight(IN_FLIGHT), calls=calls)
        each = [1e6 * (now - was) / count for now, was in zip(used(cluster), before, strict=True)]
    return [
        Row(f"{partitions} partitions, idle", 0, idle, "% of a core"),
        Row(f"{partitions} partitions, a call", count, max(each), "µs of CPU", node_cpu_us=sum(each)),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--partitions", type=int, nargs="+", default=[4, 8, 12, 16], metavar="N")
    parser.add_argument("--calls", type=int, default=10_000, metavar="N", help="calls for each number (10,000)")
    options = parser.parse_args()
    for partitions in options.partitions:
        settings = [f"node.partitions={partitions}"]
        with (
            work_directory("partitions") as directory,
            serving("benchmarks.apps.standard", directory, settings=settings) as (cluster, _),
        ):
            wait_until_balanced(cluster)
            for row in asyncio.run(measure(cluster, partitions, options.calls)):
                row.show(options.json)


if __name__ == "__main__":
    main()
