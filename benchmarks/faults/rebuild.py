"""Measures what crosses a narrow link while a node with a replaced disk is rebuilt.

Three nodes with 12 partitions store random data and trim their logs. Then one is killed, and returns with an
empty directory. The figure is all that its link carries to it, with headers and heartbeats, against the stored data.

    python benchmarks/faults/rebuild.py
    python benchmarks/faults/rebuild.py --mbit 5 --megabytes 12 --from-log --json

It needs root, for network namespaces.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import grpc

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.harness.cluster import Cluster, serving
from benchmarks.harness.loads import post, run_load
from benchmarks.harness.work_directory import work_directory
from benchmarks.systems.netlab import NetLab, net_lab
from holdfast_cluster.programs.bench.http_caller import HttpCaller
from holdfast_cluster.programs.bench.load import InFlight
from holdfast_proto.admin_pb2 import GetStatusRequest
from holdfast_proto.admin_pb2_grpc import AdminStub

VALUE_BYTES = 250_000
REPLACED = 2
PARTITIONS = 12


async def fill(cluster: Cluster, size: int) -> None:
    """Store the inputs of delayed calls. Their idempotency keys spread them over the partitions."""
    bodies = (json.dumps(os.urandom(VALUE_BYTES // 2).hex()).encode() for _ in itertools.count())
    sends = (post("/bench/echo/send?delay=1d", body, f"idempotency-key: {key}") for key, body in enumerate(bodies))
    async with HttpCaller([(cluster.machines[0].host, cluster.ports[0])], sends) as caller:
        await run_load(caller, InFlight(4), calls=size // VALUE_BYTES)


def applied_indexes(cluster: Cluster, number: int) -> dict[int, int]:
    with grpc.insecure_channel(cluster.grpc[number], [("grpc.enable_http_proxy", 0)]) as channel:
        status = AdminStub(channel).GetStatus(GetStatusRequest(), timeout=30)
    return {each.partition: each.applied_index for each in status.partitions}


def has_applied(cluster: Cluster, wanted: dict[int, int]) -> bool:
    try:
        applied = applied_indexes(cluster, REPLACED)
    except grpc.RpcError:  # It does not listen yet.
        return False
    return all(applied.get(partition, 0) >= index for partition, index in wanted.items())


def measure(lab: NetLab, cluster: Cluster, options: argparse.Namespace) -> dict[str, float]:
    size = options.megabytes * 10**6
    asyncio.run(fill(cluster, size))
    for verb in () if options.from_log else ("snapshot", "trim"):
        command = [*cluster.machines[0].program, "cluster", verb, "--address", cluster.grpc[0]]
        subprocess.run(command, check=True, capture_output=True, timeout=300)
    one, other = applied_indexes(cluster, 0), applied_indexes(cluster, 1)
    wanted = {partition: max(index, other[partition]) for partition, index in one.items()}
    assert len(wanted) == PARTITIONS
    cluster.nodes[REPLACED].kill()
    shutil.rmtree(cluster.data(REPLACED))
    lab.narrow(REPLACED, options.mbit)
    began, link_seconds = time.monotonic(), 8 * options.megabytes / options.mbit
    cluster.nodes[REPLACED].start()
    while not has_applied(cluster, wanted):
        if time.monotonic() - began > 60 + 5 * link_seconds:
            raise TimeoutError(f"the node is not rebuilt after {lab.bytes_to(REPLACED):,} bytes")
        time.sleep(0.5)
    seconds, times_data = round(time.monotonic() - began, 1), round(lab.bytes_to(REPLACED) / size, 2)
    return {"times_data": times_data, "seconds": seconds, "link_seconds": link_seconds}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object on standard output")
    parser.add_argument("--mbit", type=float, default=50.0, help="the link's Mbit/s (50)")
    parser.add_argument("--megabytes", type=int, default=96, help="the stored data (96)")
    parser.add_argument("--from-log", action="store_true", help="don't trim, so that entries replace snapshots")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of the nodes")
    options = parser.parse_args()
    app, settings = "benchmarks.apps.standard", [f"node.partitions={PARTITIONS}", *options.set]
    with (
        work_directory("rebuild") as directory,
        net_lab(3) as lab,
        serving(app, directory, lab.machines(), host=lab.gateway, settings=settings) as (cluster, _),
    ):
        row = measure(lab, cluster, options)
    if options.json:
        print(json.dumps(row))
    else:
        print(
            f"{options.megabytes} MB at {options.mbit:g} Mbit/s: the link carries {row['times_data']} times the data "
            f"(target <= 1.2); the node is rebuilt {row['seconds']} s after its start, and the data alone needs "
            f"{row['link_seconds']:.1f} s"
        )


if __name__ == "__main__":
    main()
