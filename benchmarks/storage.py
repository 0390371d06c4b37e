"""Measures what finished invocations keep on a node's disk, and what it costs to purge them.

    python benchmarks/storage.py [--json] [--checkouts N] [--retention SECONDS] [--megabytes N] [--python PATH]

Starts a node and the app of `peers.py`, with fdatasync on:

retained  the pages that the tables use, for each finished checkout, with its call to an object
run       the node's CPU for each checkout
purge     the node's CPU for each checkout when their retention ends, on a node that does nothing else
copies    the pages that one workflow adds, as a multiple of the random value that it passes to a call and returns

Linux only. ``--python`` measures the Holdfast of another environment, such as an earlier release.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import os
import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import lmdb

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.harness.load import HttpLoad, LoadFailed, Samples
from benchmarks.harness.process_usage import cpu_seconds
from benchmarks.harness.report import Row
from benchmarks.harness.workloads import PROGRAMS, http_requests
from examples.demo.client import Client
from examples.demo.cluster import Cluster, Machine
from examples.demo.processes import ROOT, Process, free_ports, register

SECONDS_MAX = 600.0
WRITE_BACK_SECONDS = 3.0
"""The time within which applied changes are in the file."""


@contextmanager
def node(directory: Path, python: Path, retention_seconds: float) -> Iterator[Cluster]:
    settings = [f"services.{name}_retention={retention_seconds:.0f}s" for name in ("journal", "workflow_completion")]
    directory.mkdir(parents=True)
    cluster = Cluster(directory, [Machine(program=(str(python.with_name("holdfast")),))], settings=settings)
    address = f"127.0.0.1:{free_ports(1)}"
    command = [str(python), "-m", "benchmarks.apps.standard"]
    app = Process("app", command, directory / "app.log", {"HOLDFAST_BIND": address})
    try:
        app.start()
        cluster.start()
        register(cluster.grpc[0], address)
        yield cluster
    finally:
        app.kill()
        cluster.close()


def table_sizes(cluster: Cluster) -> tuple[int, int]:
    """Return the bytes of the pages that the node's tables use, and the number of its invocations."""
    used = invocations = 0
    for path in cluster.data(0).glob("partitions/*/data.mdb"):
        with lmdb.open(str(path.parent), readonly=True, max_dbs=256) as env, env.begin() as reader:
            for name in list(reader.cursor().iternext(values=False)):
                stat = reader.stat(env.open_db(name, txn=reader, create=False))
                used += stat["psize"] * (stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"])
                invocations += stat["entries"] if name == b"invocations" else 0
    return used, invocations


async def check_out(port: int, count: int) -> int:
    """Run at least ``count`` checkouts, and return their number."""
    workload, samples = PROGRAMS["checkout"], Samples(recording=True)
    load = HttpLoad(port, http_requests(workload), min(workload.in_flight, count), samples)
    await load.start()
    async with asyncio.timeout(SECONDS_MAX):
        while len(samples.seconds) < count and not samples.failure:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    samples.stopping = True
    await load.finish()
    if samples.failure:
        raise LoadFailed(samples.failure)
    return len(samples.seconds)


def checkouts(directory: Path, python: Path, count: int, retention_seconds: int) -> Iterator[Row]:
    with node(directory, python, retention_seconds) as cluster:
        pid = cluster.nodes[0].pid
        started, before = time.monotonic(), cpu_seconds(pid)
        count = asyncio.run(check_out(cluster.ports[0], count))
        time.sleep(WRITE_BACK_SECONDS)
        run_seconds, (used, invocations) = cpu_seconds(pid) - before, table_sizes(cluster)
        if invocations != 2 * count:
            raise LoadFailed("the purge began before the last checkout was stored; raise --retention")
        yield Row("retained", count, round(used / count / 1e3, 2), "kB", "<= 5 kB")
        yield Row("run", count, round(run_seconds / count * 1e3, 3), "ms")
        time.sleep(max(0.0, started + retention_seconds - time.monotonic()))
        before = cpu_seconds(pid)
        while table_sizes(cluster)[1]:
            if time.monotonic() > started + retention_seconds + SECONDS_MAX:
                raise TimeoutError("the checkouts were not purged")
            time.sleep(0.2)
        yield Row("purge", count, round((cpu_seconds(pid) - before) / count * 1e3, 3), "ms")


def copies(directory: Path, python: Path, megabytes: float) -> Iterator[Row]:
    value = base64.b85encode(os.urandom(int(megabytes * 800_000))).decode()
    with node(directory, python, SECONDS_MAX) as cluster:
        client = Client(cluster.http, time.monotonic() + SECONDS_MAX, SECONDS_MAX)
        if client.request("POST", "/relay/one/run", value).json() != value:
            raise LoadFailed("the workflow did not return its input")
        time.sleep(2 * WRITE_BACK_SECONDS)
        yield Row("copies", 1, round(table_sizes(cluster)[0] / len(value), 2), "times the value", "2")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--checkouts", type=int, default=10_000, metavar="N", help="(10,000)")
    parser.add_argument("--retention", type=int, default=40, metavar="SECONDS", help="longer than all runs take (40)")
    parser.add_argument("--megabytes", type=float, default=10, metavar="N", help="the size of the value; 0: none (10)")
    parser.add_argument("--python", type=Path, default=Path(sys.executable), help="of the environment to measure")
    options = parser.parse_args()
    directory, python = ROOT / ".bench" / f"storage-{os.getpid()}", options.python.absolute()
    try:
        for row in checkouts(directory / "checkouts", python, options.checkouts, options.retention):
            row.show(options.json)
        for row in copies(directory / "copies", python, options.megabytes) if options.megabytes else ():
            row.show(options.json)
    except (RuntimeError, TimeoutError) as error:
        print(f"benchmark failed: {error!r}\nlogs: {directory}", file=sys.stderr)
        return 1
    shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
