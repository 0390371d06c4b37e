"""Measures the recovery of a killed node: the scan of its WAL, and the whole restart.

Fills the log of a single node, kills the node (kill -9), scans its WAL in this process, then restarts the node and
waits until it accepts appends. The start of an empty node shows the part that does not depend on the log's size.

    python benchmarks/replicated_log/log_recovery.py
    python benchmarks/replicated_log/log_recovery.py --mib 4096 --json
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path

import uvloop
from rich.console import Console
from rich.table import Table

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.harness.append_caller import AppendCaller
from benchmarks.harness.cluster import Machine
from benchmarks.harness.loads import run_load
from benchmarks.harness.work_directory import work_directory
from benchmarks.systems.log_cluster import LogCluster
from holdfast.log import LogClient
from holdfast_cluster.programs.bench.load import InFlight
from holdfast_log import NodeIdentity, Wal
from holdfast_log.runtime.disk import FileDisk

MIB = 1024 * 1024
PAYLOADS = (128, 64 * 1024)
OUTSTANDING = {128: 1024, 64 * 1024: 16}
SCAN_TARGET_MB = 300
START_TARGET_SECONDS = 5


@dataclass(frozen=True)
class Row:
    payload_bytes: int
    log_mb: float
    scan_mb_per_s: float
    start_s: float
    empty_start_s: float


async def fill(cluster: LogCluster, payload_bytes: int, size: int) -> None:
    async with LogClient(cluster.addresses) as log, AppendCaller(log.append, os.urandom(payload_bytes)) as caller:
        await run_load(caller, InFlight(OUTSTANDING[payload_bytes]), calls=size // payload_bytes)


def scan(cluster: LogCluster) -> float:
    """Return the seconds that opening the node's WAL takes."""
    started = time.perf_counter()
    identity = NodeIdentity("holdfast", cluster.names[0])
    Wal.open(f"{cluster.data(0)}/journal", disk=FileDisk(), identity=identity).close()
    return time.perf_counter() - started


def start(cluster: LogCluster) -> float:
    """Start the node, and return the seconds until it accepts appends."""
    started = time.perf_counter()
    cluster.start()
    return time.perf_counter() - started


def measure(runner: asyncio.Runner, directory: Path, payload_bytes: int, size: int) -> Row:
    cluster = LogCluster(directory, [Machine()])
    try:
        empty = start(cluster)
        runner.run(fill(cluster, payload_bytes, size))
        cluster.close()
        seconds = scan(cluster)
        took = start(cluster)
    finally:
        cluster.close()
    journal = sum(path.stat().st_size for path in (cluster.data(0) / "journal").iterdir())
    return Row(
        payload_bytes, round(journal / 1e6, 1), round(journal / 1e6 / seconds, 1), round(took, 2), round(empty, 2)
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--mib", type=int, default=1024, help="size of the log (1024)")
    options = parser.parse_args()
    console = Console(stderr=options.json, highlight=False)
    rows = []
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        for payload_bytes in PAYLOADS:
            with (
                work_directory(f"recovery-{payload_bytes}") as directory,
                console.status(f"{options.mib} MiB in records of {payload_bytes} bytes"),
            ):
                rows.append(measure(runner, directory, payload_bytes, options.mib * MIB))
            if options.json:
                print(json.dumps(asdict(rows[-1])), flush=True)
    if not options.json:
        title = f"Back after kill -9 (targets: scan >= {SCAN_TARGET_MB} MB/s, {START_TARGET_SECONDS} s for 1 GiB)"
        table = Table(title=title)
        for column in ("payload", "log MB", "scan MB/s", "start s", "start of an empty node s"):
            table.add_column(column, justify="right")
        for row in rows:
            table.add_row(
                f"{row.payload_bytes:,}", f"{row.log_mb:,.0f}", f"{row.scan_mb_per_s:,.0f}",
                f"{row.start_s:.2f}", f"{row.empty_start_s:.2f}",
            )  # fmt: skip
        console.print(table)


if __name__ == "__main__":
    main()
