"""Measures what a large file costs as a `Blob`, against the store's own client, which is obstore with its defaults.

Starts SeaweedFS's S3 (`make tools` installs it), a node and a worker as separate processes (Linux only), and prints:

memory    how far one run with the large file raises the peak of resident memory, after a run with a tiny one.
          A run puts the file as a temporary blob, downloads that with `path`, and puts the file under a name
journal   the bytes of that run's entries
speed     of each kind of transfer in the worker's steps: the median of rounds, in which the two clients take turns
p99       of small calls to the same worker that were due during those transfers, counted from when they were due
ratio     the figure of `Blob` divided by that of obstore

By default it needs about 10 GB of disk. If the node shares that disk, the p99 mostly shows how long its syncs have
waited behind the files, and differs widely between runs. `--files /dev/shm` leaves the disk to the node.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import os
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

import grpc
import pytest

from benchmarks.apps.blobs import Span, ping, with_blob, with_obstore
from benchmarks.harness.process_usage import peak_mib, resident_mib
from benchmarks.harness.processes import PORTS_PER_NODE, Process, free_ports, node_process, wait_until_healthy
from benchmarks.harness.report import Row
from benchmarks.harness.work_directory import work_directory
from holdfast import Client, SyncClient
from holdfast_proto import admin_pb2, admin_pb2_grpc
from tests.cluster.backup.fake_cloud import isolate
from tests.system.backup.seaweed import BUCKET, s3_server

WAIT_SECONDS_MAX = 900
CALLS_PER_SECOND = 50
BASELINES = {"temporary put": "obstore put", "named put": "obstore put", "path": "obstore get"}


def random_file(path: Path, megabytes: int) -> str:
    with path.open("wb") as file:
        file.writelines(os.urandom(1_000_000) for _ in range(megabytes))
    return str(path)


def memory_rows(address: str, node: Process, worker: Process, file: Path, megabytes: int) -> Iterator[Row]:
    with SyncClient(address, timeout=WAIT_SECONDS_MAX) as client:
        client.call(with_blob, random_file(file, 1))  # The worker imports the bucket's client.
        random_file(file, megabytes)
        before = {each.name: resident_mib(each.pid) for each in (node, worker)}
        for each in (node, worker):
            Path(f"/proc/{each.pid}/clear_refs").write_text("5")  # This resets the peak.
        run = client.send(with_blob, str(file), idempotency_key="large")
        run.result()
    for each, goal in ((node, "< 10 MiB"), (worker, "< 100 MiB")):
        yield Row(f"{each.name} memory", megabytes, peak_mib(each.pid) - before[each.name], "MiB", goal)
    with grpc.insecure_channel(address) as channel:
        request = admin_pb2.GetInvocationRequest(id=run.id, whole=True)
        journal = admin_pb2_grpc.AdminStub(channel).GetInvocation(request, timeout=WAIT_SECONDS_MAX).journal
    yield Row("journal", len(journal), sum(len(entry.raw) for entry in journal) / 1e3, "kB", "< 10 kB")


async def run_rounds(address: str, file: str, rounds: int) -> tuple[dict[str, list[Span]], list[Span]]:
    """Return the spans of each kind of transfer, and those of the small calls."""
    transfers, calls = defaultdict[str, list[Span]](list), list[Span]()

    async def transfer() -> None:
        await client.call(with_obstore, file)  # `Blob` has had its warm-up.
        for number in range(rounds):
            for handler in (with_blob, with_obstore) if number % 2 else (with_obstore, with_blob):
                await asyncio.to_thread(os.sync)  # Neither client pays for writing the other's files to the disk.
                for kind, span in (await client.call(handler, file)).items():
                    transfers[kind].append(span)

    async def call(due: float) -> None:
        await client.call(ping)
        calls.append((due, time.monotonic()))

    async with Client(address, timeout=WAIT_SECONDS_MAX) as client, asyncio.TaskGroup() as tasks:
        transferring, due = tasks.create_task(transfer()), time.monotonic()
        while not transferring.done():
            tasks.create_task(call(due))
            due += 1 / CALLS_PER_SECOND
            await asyncio.sleep(due - time.monotonic())
    return transfers, calls


def transfer_rows(transfers: dict[str, list[Span]], calls: list[Span], megabytes: int) -> Iterator[Row]:
    speed, p99 = dict[str, float](), dict[str, float]()
    for kind, spans in transfers.items():
        seconds = sorted(done - due for due, done in calls if any(start <= due <= end for start, end in spans))
        if not seconds:
            raise RuntimeError(f"{kind} ended before a small call was due; raise --round-megabytes")
        speed[kind] = statistics.median(megabytes / (end - start) for start, end in spans)
        p99[kind] = seconds[math.ceil(0.99 * len(seconds)) - 1] * 1e3
        yield Row(f"{kind}: speed", len(spans), speed[kind], "MB/s")
        yield Row(f"{kind}: p99", len(seconds), p99[kind], "ms")
    for name, figures, goal in (("speed", speed, "> 0.7"), ("p99", p99, "< 1.2")):
        for kind, baseline in BASELINES.items():
            yield Row(f"{kind}: {name} ratio", len(transfers[kind]), figures[kind] / figures[baseline], "times", goal)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--megabytes", type=int, default=1000, metavar="N", help="size of the large file (1000)")
    parser.add_argument("--round-megabytes", type=int, default=200, metavar="N", help="file of each round (200)")
    parser.add_argument("--rounds", type=int, default=6, metavar="N", help="rounds for speed and p99 (6)")
    parser.add_argument("--files", type=Path, metavar="DIR", help="holds the bucket and the worker's files (.bench)")
    options = parser.parse_args()
    with work_directory("blobs") as directory, ExitStack() as stack:
        files = directory
        if options.files:
            files = Path(stack.enter_context(TemporaryDirectory(dir=options.files))).absolute()
        (files / "s3").mkdir()
        access = stack.enter_context(s3_server(files / "s3", volume_megabytes=4_000))
        isolate(stack.enter_context(pytest.MonkeyPatch.context()), **access)
        port, file = free_ports(PORTS_PER_NODE), files / "file"
        address, node = f"127.0.0.1:{port + 1}", node_process(directory, port)
        variables = {"HOLDFAST_CONNECT": address, "HOLDFAST_BLOBS": f"s3://{BUCKET}/blobs", "TMPDIR": str(files)}
        worker = Process("worker", [sys.executable, "-m", "benchmarks.apps.blobs"], directory / "app.log", variables)
        for process in (node, worker):
            process.start()
            stack.callback(process.kill)
        wait_until_healthy(node, port, services=1)
        for row in memory_rows(address, node, worker, file, options.megabytes):
            row.show(options.json)
        spans = asyncio.run(run_rounds(address, random_file(file, options.round_megabytes), options.rounds))
        for row in transfer_rows(*spans, options.round_megabytes):
            row.show(options.json)


if __name__ == "__main__":
    main()
