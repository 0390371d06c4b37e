"""Measures what a long conversation stores, and what its turns cost. Each turn reads the whole history by default.

Starts a node and an app as separate processes, with fdatasync on (Linux only):

turn N     duration of a turn and CPU time of node and app, as medians of the five turns up to number N
log        bytes that the node appended to its write-ahead log during all turns, with padding
written    bytes that it wrote in all: log, tables, and sockets, which carry the history in each turn
retained   size of all rows in the tables afterwards, including journals and results, which are retained for a day
history    the part of that which is the list of turns
streams    the emitted tokens, which are not counted above, and expire ten minutes after their turn
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import time
import urllib.request
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.apps.conversation import WORDS
from benchmarks.harness.cluster import Cluster
from benchmarks.harness.processes import Process
from benchmarks.harness.report import Row, show_rows
from holdfast import SyncClient
from holdfast.agents.scripted import Reply, ScriptedModel
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.tables.store import LmdbStore

EARLY_TURN = 10
SAMPLE_TURNS = 5


def rows(turns: int, cluster: Cluster, app: Process) -> Iterator[Row]:
    node = cluster.nodes[0]
    samples: list[list[float]] = []
    logged, written = _log_bytes(cluster), _written_bytes(node.pid)
    with SyncClient(cluster.grpc[0]) as client:
        for number in range(1, turns + 1):
            before = _clocks(node.pid, app.pid)
            client.call_by_name("chat", "say", f"question {number}", key="ada")
            samples.append([end - start for start, end in zip(before, _clocks(node.pid, app.pid), strict=True)])
            if number in (EARLY_TURN, turns):
                wall, of_node, of_app = map(median, zip(*samples[-SAMPLE_TURNS:], strict=True))
                yield Row(f"turn {number}", 1, 1e3 * wall, "ms", node_cpu_us=1e6 * of_node, app_cpu_us=1e6 * of_app)
    yield Row("log", turns, (_log_bytes(cluster) - logged) / 1e6, "MB")
    yield Row("written", turns, (_written_bytes(node.pid) - written) / 1e6, "MB")
    node.stop()  # A node that stops writes its tables.
    sizes = asyncio.run(_stored_bytes(cluster.data(0)))
    streams = sizes.pop(t.STREAMS.name, 0)
    yield Row("retained", turns, sizes.total() / 1e6, "MB", "< 3 MB for 200 turns")
    yield Row("history", turns, sizes[t.LIST_ITEMS.name] / 1e6, "MB")
    yield Row("streams", turns, streams / 1e6, "MB")


def table_bytes(storage: t.TableReader) -> Counter[str]:
    """Return the size of the keys and encoded rows of each table."""
    sizes: Counter[str] = Counter()
    for table in t.ALL_TABLES:
        encode = table.encoder().encode
        for group in storage.scan_groups(table, b""):
            sizes[table.name] += sum(len(group + sub + encode(row)) for sub, row in storage.scan(table, group))
    return sizes


async def _stored_bytes(data: Path) -> Counter[str]:
    sizes: Counter[str] = Counter()
    for file in sorted(data.rglob("data.mdb")):  # noqa: ASYNC240 - nothing else runs on this loop
        store = LmdbStore.open(file.parent, partition=int(file.parent.name.rpartition("-")[2]))
        sizes += table_bytes(store)
        await store.close()
    return sizes


def _clocks(*pids: int) -> list[float]:
    """Return the time, and the CPU time of each process from its POSIX clock, which is finer than /proc's ticks."""
    return [time.perf_counter(), *(time.clock_gettime(~pid << 3 | 2) for pid in pids)]


def _log_bytes(cluster: Cluster) -> float:
    with urllib.request.urlopen(f"http://127.0.0.1:{cluster.ports[0] + 2}/metrics", timeout=30) as response:
        lines = response.read().decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith("holdfast_journal_written_bytes_total"))


def _written_bytes(pid: int) -> int:
    counters = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return int(counters["wchar"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--turns", type=int, default=200, metavar="N", help="turns of the conversation (200)")
    parser.add_argument("--window", type=int, metavar="N", help="turns that the agent receives (all)")
    parser.add_argument("--agent", choices=("plain", "pydantic_ai"), default="plain", help="the framework (plain)")
    options = parser.parse_args()
    with ScriptedModel(lambda request: Reply("".join(WORDS))) as model:
        os.environ["MODEL_URL"] = "" if options.agent == "plain" else model.url
        os.environ["PYDANTIC_AI_NO_BANNER"] = os.environ["PYDANTIC_AI_NO_VERSION_CHECK"] = "1"
        os.environ["WINDOW"] = "" if options.window is None else str(options.window)
        show_rows(
            "conversation",
            "benchmarks.apps.conversation",
            lambda cluster, app: rows(options.turns, cluster, app),
            as_json=options.json,
        )


if __name__ == "__main__":
    main()
