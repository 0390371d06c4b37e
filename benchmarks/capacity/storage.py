"""Measures what finished invocations keep on a node's disk, and what it costs to purge them.

    python benchmarks/capacity/storage.py [--json] [--runs N] [--only disk|keys|cpu] [--python PATH]

Starts a node and the app of `peers.py`, with fdatasync on:

WORKLOAD  the pages that the tables use for each finished run of a workload of `peers.py`, with the calls that it makes
copies    the pages that one workflow adds, as a multiple of the random value that it passes to a call and returns
key of W  the pages that stay for each run of a workload after its journal has expired: the key and the result
run       the node's CPU for each checkout
purge     the node's CPU for each checkout when their retention ends, on a node that does nothing else

Linux only. ``--python`` measures the Holdfast of another environment, such as an earlier release.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import lmdb

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.loads import LoadFailed, local_caller, run_load
from benchmarks.harness.process_usage import cpu_seconds
from benchmarks.harness.processes import Process, free_ports, register
from benchmarks.harness.report import Row
from benchmarks.harness.work_directory import work_directory
from benchmarks.harness.workloads import OVER_HTTP, PROGRAMS, WORKLOADS, http_requests
from holdfast_cluster.programs.bench.load import InFlight

MEASURED = PROGRAMS | WORKLOADS | OVER_HTTP
SECONDS_MAX = 600.0
DAY_SECONDS = 86_400
JOURNAL_SECONDS = 5
WRITE_BACK_SECONDS = 3.0
"""The time within which applied changes are in the file."""


@contextmanager
def node(directory: Path, python: Path, retention_seconds: int, key_seconds: int = 0) -> Iterator[Cluster]:
    seconds = {"journal": retention_seconds, "workflow_completion": key_seconds or retention_seconds}
    seconds |= {"idempotency": key_seconds} if key_seconds else {}
    settings = [f"services.{name}_retention={each}s" for name, each in seconds.items()]
    settings.append("tables.checkpoint_interval=2s")  # The sizes are read from the files.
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


async def run(port: int, name: str, count: int) -> None:
    async with local_caller([port], http_requests(MEASURED[name])) as caller:
        await run_load(caller, InFlight(MEASURED[name].in_flight), calls=count)


def cpu(directory: Path, python: Path, count: int, retention_seconds: int) -> Iterator[Row]:
    with node(directory, python, retention_seconds) as cluster:
        pid = cluster.nodes[0].pid
        started, before = time.monotonic(), cpu_seconds(pid)
        asyncio.run(run(cluster.ports[0], "checkout", count))
        time.sleep(WRITE_BACK_SECONDS)
        run_seconds = cpu_seconds(pid) - before
        if table_sizes(cluster)[1] != 2 * count:
            raise LoadFailed("the purge began before the last checkout was stored; raise --retention")
        yield Row("run", count, round(run_seconds / count * 1e3, 3), "ms")
        time.sleep(max(0.0, started + retention_seconds - time.monotonic()))
        before = cpu_seconds(pid)
        while table_sizes(cluster)[1]:
            if time.monotonic() > started + retention_seconds + SECONDS_MAX:
                raise TimeoutError("the checkouts were not purged")
            time.sleep(0.2)
        yield Row("purge", count, round((cpu_seconds(pid) - before) / count * 1e3, 3), "ms")


def written_sizes(cluster: Cluster, invocations: int) -> tuple[int, int]:
    """Return `table_sizes` when the file has at least that many invocations and has stopped changing."""
    deadline, before = time.monotonic() + SECONDS_MAX, None
    while (sizes := table_sizes(cluster)) != before or sizes[1] < invocations:
        if time.monotonic() > deadline:
            raise TimeoutError("the invocations were not written to the tables")
        before = sizes
        time.sleep(WRITE_BACK_SECONDS)
    return sizes


def disk(directory: Path, python: Path, count: int, megabytes: float) -> Iterator[Row]:
    with node(directory, python, DAY_SECONDS) as cluster:
        before, invocations = table_sizes(cluster)
        for name in ("greet", "idempotent", "counter", "steps3", "checkout"):
            asyncio.run(run(cluster.ports[0], name, count))
            used, invocations = written_sizes(cluster, invocations + count)
            yield Row(name, count, round((used - before) / count / 1e3, 2), "kB", "<= 5 kB" * (name == "checkout"))
            before = used
        value = base64.b85encode(os.urandom(int(megabytes * 800_000))).decode()
        client = Client(cluster.http, time.monotonic() + SECONDS_MAX, SECONDS_MAX)
        if client.request("POST", "/relay/one/run", value).json() != value:
            raise LoadFailed("the workflow did not return its input")
        used, _ = written_sizes(cluster, invocations + 2)
        yield Row("copies", 1, round((used - before) / len(value), 2), "times the value", "2")


def keys(directory: Path, python: Path, count: int) -> Iterator[Row]:
    """Journals expire after a few seconds here, so the rows shrink soon after they are written, as after a day."""
    with node(directory, python, JOURNAL_SECONDS, key_seconds=30 * DAY_SECONDS) as cluster:
        before, invocations = table_sizes(cluster)
        for name in ("idempotent", "checkout"):
            asyncio.run(run(cluster.ports[0], name, count))
            time.sleep(JOURNAL_SECONDS + WRITE_BACK_SECONDS)
            used, invocations = written_sizes(cluster, invocations + count)
            yield Row(f"key of {name}", count, round((used - before) / count / 1e3, 2), "kB")
            before = used


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--runs", type=int, default=10_000, metavar="N", help="of each workload (10,000)")
    parser.add_argument("--only", choices=("disk", "keys", "cpu"), help="measure only this")
    parser.add_argument("--retention", type=int, default=40, metavar="SECONDS", help="longer than all runs take (40)")
    parser.add_argument("--megabytes", type=float, default=10, metavar="N", help="the size of the value (10)")
    parser.add_argument("--python", type=Path, default=Path(sys.executable), help="of the environment to measure")
    options = parser.parse_args()
    python = options.python.absolute()
    with work_directory("storage") as directory:
        if options.only in (None, "disk"):
            for row in disk(directory / "disk", python, options.runs, options.megabytes):
                row.show(options.json)
        if options.only in (None, "keys"):
            for row in keys(directory / "keys", python, options.runs):
                row.show(options.json)
        if options.only in (None, "cpu"):
            for row in cpu(directory / "cpu", python, options.runs, options.retention):
                row.show(options.json)


if __name__ == "__main__":
    main()
