"""Measures how much a flood in one namespace raises the latency of another.

One node serves two namespaces, each with its own process of the same app. The quiet one gets 50 calls a second: first
alone, and then while the other gets more sends than the node can finish, spread over many services. The flood's onset
is part of the measurement. Each call sleeps for a millisecond, so it needs admission, a slot and a timer.

    python benchmarks/namespaces.py
    python benchmarks/namespaces.py --services 200 --running-per-partition 50 --json
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import urllib.request
from itertools import cycle
from pathlib import Path

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.harness.work_directory import work_directory
from benchmarks.overload import DRAIN_SECONDS_MAX, OTHER_CALLS_PER_SECOND, PIPELINED, OpenLoop
from examples.demo import processes
from examples.demo.cluster import Cluster, Machine, serving
from holdfast_proto.namespaces import NAMESPACE_HEADER

APP, FLOODED = "benchmarks.apps.tenant", "flooded"


def post(namespace: str, path: str) -> bytes:
    head = f"POST {path} HTTP/1.1\r\nhost: 127.0.0.1\r\n"
    return f"{head}{NAMESPACE_HEADER}: {namespace}\r\ncontent-length: 0\r\n\r\n".encode()


async def quiet_calls(port: int, seconds: float, flood: OpenLoop | None = None) -> list[float]:
    """Return the sorted latencies in milliseconds. Raises RuntimeError if a call has failed."""
    calls = OpenLoop(cycle([post("default", "/s0/work")]), OTHER_CALLS_PER_SECOND)
    await calls.connect(port, 4 * OTHER_CALLS_PER_SECOND, 1)
    await asyncio.gather(*(each.run(seconds) for each in (calls, flood) if each is not None))
    await calls.finish()
    if set(calls.statuses) != {200}:
        raise RuntimeError(f"the quiet namespace got the statuses {dict(calls.statuses)}")
    return sorted(1_000 * each for each in calls.latencies)


async def measure(port: int, options: argparse.Namespace) -> dict[str, float]:
    alone = await quiet_calls(port, options.seconds / 2)
    flood = OpenLoop(cycle(post(FLOODED, f"/s{number}/work/send") for number in range(options.services)), options.rate)
    await flood.connect(port, options.connections, PIPELINED)
    beside = await quiet_calls(port, options.seconds, flood)
    accepted = flood.statuses[202]
    await flood.finish()
    if not set(flood.statuses) <= {202, 429}:
        raise RuntimeError(f"the flood got the statuses {dict(flood.statuses)}")
    p99_alone, p99_beside = (each[int(len(each) * 0.99)] for each in (alone, beside))
    return {
        "flood_accepted_per_second": accepted / options.seconds,
        "flood_refused": flood.statuses[429],
        "median_alone_ms": alone[len(alone) // 2],
        "median_beside_flood_ms": beside[len(beside) // 2],
        "p99_alone_ms": p99_alone,
        "p99_beside_flood_ms": p99_beside,
        "longest_beside_flood_ms": beside[-1],
        "p99_increase_ms": p99_beside - p99_alone,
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
            urllib.request.Request(url, quotas, headers, method="PATCH"), timeout=DRAIN_SECONDS_MAX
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
