"""Measures how much a flood in one namespace raises the latency of another.

One node serves two namespaces, each with its own process of the same app. The quiet one gets 50 calls a second: first
alone, and then while the other gets more sends than the node can finish, spread over many services. The flood's onset
is part of the measurement. Each call sleeps for a millisecond, so it needs admission, a slot and a timer.

    python benchmarks/namespaces.py
    python benchmarks/namespaces.py --services 200 --running-per-partition 50 --json
"""

from __future__ import annotations

import argparse
import json
import sys
import urllib.request
from itertools import cycle
from pathlib import Path

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.harness import processes
from benchmarks.harness.cluster import Cluster, Machine, serving
from benchmarks.harness.completions import REQUEST_SECONDS_MAX
from benchmarks.harness.loads import REFUSED, background_load, local_caller, percentile_ms, post, run_load
from benchmarks.harness.work_directory import work_directory
from benchmarks.overload import OTHER_CALLS_PER_SECOND, refused
from holdfast_cluster.programs.bench.load import Rate
from holdfast_cluster.programs.bench.result import Result
from holdfast_proto.namespaces import NAMESPACE_HEADER

APP, FLOODED = "benchmarks.apps.tenant", "flooded"


async def quiet_calls(port: int, seconds: float) -> Result:
    async with local_caller([port], cycle([post("/s0/work", b"", f"{NAMESPACE_HEADER}: default")])) as caller:
        await caller.prepare(OTHER_CALLS_PER_SECOND)
        return await run_load(caller, Rate(OTHER_CALLS_PER_SECOND), seconds=seconds)


async def measure(port: int, options: argparse.Namespace) -> dict[str, float]:
    alone = await quiet_calls(port, options.seconds / 2)
    sends = [post(f"/s{number}/work/send", b"", f"{NAMESPACE_HEADER}: {FLOODED}") for number in range(options.services)]
    async with local_caller([port], cycle(sends)) as sender:
        await sender.prepare(options.connections)
        async with background_load(sender, Rate(options.rate, options.connections), expected=[REFUSED]) as flood:
            beside = await quiet_calls(port, options.seconds)
    return {
        "flood_accepted_per_second": flood.result.per_second,
        "flood_refused": refused(flood),
        "median_alone_ms": percentile_ms(alone, 50),
        "median_beside_flood_ms": percentile_ms(beside, 50),
        "p99_alone_ms": percentile_ms(alone, 99),
        "p99_beside_flood_ms": percentile_ms(beside, 99),
        "longest_beside_flood_ms": percentile_ms(beside, 100),
        "p99_increase_ms": percentile_ms(beside, 99) - percentile_ms(alone, 99),
    }


def run(cluster: Cluster, options: argparse.Namespace) -> dict[str, float]:
    port = processes.free_ports(1)
    app = processes.app_process(APP, cluster.directory / FLOODED, port, SERVICES=str(options.services))
    try:
        app.start()
        processes.register(cluster.grpc[0], f"127.0.0.1:{port}", FLOODED)
        quotas = json.dumps({"running_per_partition": options.running_per_partition}).encode()
        url, headers = f"http://{cluster.admin[0]}/namespaces/{FLOODED}/quotas", {"content-type": "application/json"}
        urllib.request.urlopen(
            urllib.request.Request(url, quotas, headers, method="PATCH"), timeout=REQUEST_SECONDS_MAX
        ).close()
        return uvloop.run(measure(cluster.ports[0], options))
    finally:
        app.kill()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object on standard output")
    parser.add_argument("--seconds", type=float, default=30.0, help="length of the flood (30)")
    parser.add_argument("--services", type=int, default=50, help="services that are flooded (50)")
    parser.add_argument("--rate", type=float, default=20_000, help="sends that the flood offers per second (20000)")
    parser.add_argument("--connections", type=int, default=512, help="connections of the flood (512)")
    parser.add_argument("--running-per-partition", type=int, default=0, help="quota of the flooded namespace (none)")
    options = parser.parse_args()
    with work_directory("namespaces") as directory:
        (directory / FLOODED).mkdir(parents=True)
        with serving(APP, directory, [Machine()], SERVICES="1") as (cluster, _):
            figures = {name: round(value, 1) for name, value in run(cluster, options).items()}
    lines = (f"{name.replace('_', ' '):32}{value:10,g}" for name, value in figures.items())
    print(json.dumps(figures) if options.json else "\n".join(lines))


if __name__ == "__main__":
    main()
