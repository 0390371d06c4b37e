"""Measures a greet through the Python `Client`, with the CPU that it costs the nodes, the app and the client.

Starts the nodes and an app as separate processes, with fdatasync on. The value is the sum of all CPU times for one
greet; the other benchmarks use a load generator that is cheaper than the client. A send is measured until its
handler has run, so that it covers the same work as a call.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.apps.standard import bench, greet
from benchmarks.harness.cluster import Cluster
from benchmarks.harness.completions import completed_on
from benchmarks.harness.loads import run_load
from benchmarks.harness.process_usage import cpu_seconds
from benchmarks.harness.processes import Process
from benchmarks.harness.report import Row, show_rows
from holdfast import Client
from holdfast_cluster.programs.bench.caller import FunctionCaller
from holdfast_cluster.programs.bench.load import InFlight

DRAIN_SECONDS_MAX = 600


async def measure(cluster: Cluster, app: Process, how: str, count: int, in_flight: int) -> Row:
    def used() -> list[float]:
        return [sum(cpu_seconds(node.pid) for node in cluster.nodes), cpu_seconds(app.pid), time.process_time()]

    def completed() -> float:
        return sum(completed_on(port + 2) for port in cluster.ports)

    async def run(count: int) -> None:
        wanted = completed() + max(1, count)
        async with FunctionCaller(lambda _: getattr(client, how)(greet, "Ada")) as caller:
            await run_load(caller, InFlight(in_flight), calls=max(1, count))
        async with asyncio.timeout(DRAIN_SECONDS_MAX):
            while completed() < wanted:  # noqa: ASYNC110 - only the metrics tell
                await asyncio.sleep(0.5)

    async with Client(cluster.grpc[0]) as client:
        await run(count // 10)  # Warms up.
        before = used()
        await run(count)
        nodes, apps, own = (1e6 * (now - was) / count for now, was in zip(used(), before, strict=True))
    what = f"{how} {bench.name}/greet, {in_flight} in flight"
    return Row(what, count, round(nodes + apps + own), "µs of CPU", "", round(nodes), round(apps))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--calls", type=int, default=50_000, metavar="N", help="calls, and as many sends (50,000)")
    parser.add_argument("--in-flight", type=int, default=256, metavar="N", help="concurrent requests (256)")
    parser.add_argument("--nodes", type=int, default=1, metavar="N", help="nodes (1)")
    options = parser.parse_args()

    def rows(cluster: Cluster, app: Process) -> Iterator[Row]:
        for how in ("call", "send"):
            yield asyncio.run(measure(cluster, app, how, options.calls, options.in_flight))

    show_rows("client", "benchmarks.apps.standard", rows, as_json=options.json, nodes=options.nodes)


if __name__ == "__main__":
    main()
