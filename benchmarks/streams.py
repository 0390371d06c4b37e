"""Measures the latency and throughput of items that handlers emit to live readers.

Starts a node and an app as separate processes, with fdatasync on. All readers run in this process:

first     latency from ``emit`` in a step to a waiting client, as p50 and p99
many      items per second from concurrent handlers, each with one reader
cpu       CPU time of the node and of the app for each of these items
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.apps.streams import first, many
from benchmarks.harness.cluster import Cluster
from benchmarks.harness.process_usage import cpu_seconds
from benchmarks.harness.processes import Process
from benchmarks.harness.report import Row, show_rows
from holdfast import Client

WAIT_SECONDS = 0.02
"""The time that a handler gives its reader to connect."""
BURST = 20


async def measure(options: argparse.Namespace, cluster: Cluster, app: Process) -> AsyncIterator[Row]:
    async with Client(cluster.grpc[0]) as client:
        late = sorted([await _first(client) for _ in range(options.firsts)])
        yield Row("first", len(late), late[len(late) // 2] / 1e6, "ms, p50", "< 5 ms")
        yield Row("first", len(late), late[int(0.99 * (len(late) - 1))] / 1e6, "ms, p99")
        used = [cpu_seconds(process.pid) for process in (cluster.nodes[0], app)]
        started = time.perf_counter()
        each = options.items // options.handlers
        counts = await asyncio.gather(*(_many(client, each) for _ in range(options.handlers)))
        took = time.perf_counter() - started
        assert counts == [each] * options.handlers, "nothing is lost or doubled"
        yield Row("many", sum(counts), sum(counts) / took, "items/s", ">= 20,000 items/s")
        for name, before, process in zip(("node", "app"), used, (cluster.nodes[0], app), strict=True):
            cpu = 1e6 * (cpu_seconds(process.pid) - before) / sum(counts)
            yield Row(f"cpu of the {name}", sum(counts), cpu, "us/item")


async def _first(client: Client) -> int:
    handle = await client.send(first, WAIT_SECONDS)
    emitted = await anext(handle.stream(int))
    assert isinstance(emitted, int)
    return time.monotonic_ns() - emitted


async def _many(client: Client, items: int) -> int:
    handle = await client.send(many, items, BURST)
    return sum([1 async for _ in handle.stream()])


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--firsts", type=int, default=300, metavar="N", help="first items (300)")
    parser.add_argument("--items", type=int, default=400_000, metavar="N", help="items in total (400,000)")
    parser.add_argument("--handlers", type=int, default=20, metavar="N", help="concurrent handlers (20)")
    return parser.parse_args()


def rows(options: argparse.Namespace, cluster: Cluster, app: Process) -> Iterator[Row]:
    with asyncio.Runner() as runner:
        measured = measure(options, cluster, app)
        while (row := runner.run(anext(measured, None))) is not None:
            yield row


def main() -> None:
    options = arguments()
    show_rows(
        "streams", "benchmarks.apps.streams", lambda cluster, app: rows(options, cluster, app), as_json=options.json
    )


if __name__ == "__main__":
    main()
