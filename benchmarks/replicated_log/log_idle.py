"""Measures the cost of idle logs, with many groups on three local node processes.

After the start, the groups elect leaders and send heartbeats; then they become quiescent. The figures are each node's
share of one core in both phases, and its memory.

    python benchmarks/replicated_log/log_idle.py
    python benchmarks/replicated_log/log_idle.py --groups 100 --json
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path

from rich.console import Console
from rich.table import Table

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.harness.process_usage import cpu_seconds, resident_mib
from benchmarks.harness.work_directory import work_directory
from benchmarks.systems.log_cluster import LogCluster

TARGET_SHARE = 0.05
QUIET_SHARE = 0.02  # Below this share of a core, a node counts as quiescent.
SECONDS_MAX = 90.0


@dataclass(frozen=True)
class Row:
    groups: int
    node: str
    busy_share: float
    idle_share: float
    silent_after_s: float
    rss_mib: float


def shares(pids: list[int], seconds: float) -> list[float]:
    """Return each process's share of one core over the next ``seconds``."""
    before, started = [cpu_seconds(pid) for pid in pids], time.perf_counter()
    time.sleep(seconds)
    passed = time.perf_counter() - started
    return [(cpu_seconds(pid) - used) / passed for pid, used in zip(pids, before, strict=True)]


def measure(cluster: LogCluster, groups: int, seconds: float, console: Console) -> list[Row]:
    with console.status(f"{groups} groups elect their leaders"):
        cluster.start()
        started = time.perf_counter()
        pids = [node.pid for node in cluster.nodes]
        busy = shares(pids, 1.0)
    with console.status("waiting for silence"):
        while max(shares(pids, 1.0)) > QUIET_SHARE:
            if time.perf_counter() > started + SECONDS_MAX:
                break  # The figures will show that the groups stayed busy.
        silent_after = time.perf_counter() - started - 1.0
    with console.status("measuring"):
        idle = shares(pids, seconds)
    return [
        Row(
            groups,
            node=name,
            busy_share=round(b, 4),
            idle_share=round(i, 4),
            silent_after_s=round(silent_after, 1),
            rss_mib=round(resident_mib(pid), 1),
        )
        for name, b, i, pid in zip(cluster.names, busy, idle, pids, strict=True)
    ]


def show(rows: list[Row], console: Console) -> None:
    table = Table(title=f"{rows[0].groups:,} idle groups on {len(rows)} nodes")
    for column in ("node", "of a core, at first", "of a core, silent", "target", "memory MiB"):
        table.add_column(column, justify="right")
    for row in rows:
        target = f"<= {TARGET_SHARE:.0%}"
        table.add_row(row.node, f"{row.busy_share:.1%}", f"{row.idle_share:.2%}", target, f"{row.rss_mib:.0f}")
    console.print(table)
    console.print(f"silent after {statistics.mean(row.silent_after_s for row in rows):.0f} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--groups", type=int, default=1000)
    parser.add_argument("--seconds", type=float, default=5.0, help="measured time (5)")
    options = parser.parse_args()
    console = Console(stderr=options.json, highlight=False)
    with work_directory("idle") as directory:
        cluster = LogCluster(directory, logs=options.groups)
        try:
            rows = measure(cluster, options.groups, options.seconds, console)
        finally:
            cluster.close()
    if options.json:
        for row in rows:
            print(json.dumps(asdict(row)))
    else:
        show(rows, console)


if __name__ == "__main__":
    main()
