"""Measures the latency of three nodes whose disks differ, and their throughput at saturation.

Jobs with one step arrive at a fixed rate through all nodes, while each sync is delayed by its node's time. Then 256 are
kept in flight, with and without those delays. Each round starts a new cluster, and the figures are the rounds' medians.

    python benchmarks/faults/unequal_disks.py
    python benchmarks/faults/unequal_disks.py --sync-ms 2 2 4 --also ../previous/.venv --json

With --also, the nodes of another installation take turns with these. It needs Linux and a C compiler.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import statistics
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.harness.cluster import Machine, serving
from benchmarks.harness.loads import local_caller, percentile_ms, post, run_load
from benchmarks.harness.work_directory import work_directory
from holdfast_cluster.programs.bench.caller import Caller
from holdfast_cluster.programs.bench.load import InFlight, Rate
from tests.system.harness.bad_disk import BadDisk

WARM_UP_SECONDS = 2.0
SATURATING = InFlight(256)
JOB = post("/bench/job", b'{"text": "an order"}')


class Row(NamedTuple):
    median_ms: float
    p99_ms: float
    times_median: float
    saturated_per_s: float
    undelayed_per_s: float


async def throughput(caller: Caller, seconds: float) -> float:
    began = time.perf_counter()
    result = await run_load(caller, SATURATING, seconds=seconds)
    return result.latencies.count / (time.perf_counter() - began)


async def measure(directory: Path, installation: Path, options: argparse.Namespace) -> Row:
    disks = [BadDisk(directory, str(number)) for number in range(3)]
    machines = [Machine(program=(str(installation / "bin/holdfast"),), environment=d.environment()) for d in disks]
    with serving("benchmarks.apps.standard", directory, machines, settings=["node.partitions=6"]) as (cluster, _):
        async with local_caller(cluster.ports, itertools.repeat(JOB)) as caller:
            with ExitStack() as delays:
                for disk, ms in zip(disks, options.sync_ms, strict=True):
                    delays.enter_context(disk.slow(ms / 1000))
                await run_load(caller, Rate(options.rate), seconds=WARM_UP_SECONDS)
                steady = await run_load(caller, Rate(options.rate), seconds=options.seconds)
                saturated = await throughput(caller, options.seconds / 2)
            median, p99 = percentile_ms(steady, 50), percentile_ms(steady, 99)
            return Row(median, p99, p99 / median, saturated, await throughput(caller, options.seconds / 2))


def show(installation: Path, row: Row) -> None:
    print(
        f"{installation}: the p99 is {row.p99_ms:,.0f} ms, {row.times_median:.1f} times the median of "
        f"{row.median_ms:,.0f} ms (target <= 3); {row.saturated_per_s:,.0f} jobs/s at saturation, and "
        f"{row.undelayed_per_s:,.0f} without the delays"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object for each installation")
    parser.add_argument("--sync-ms", type=int, nargs=3, default=(2, 2, 4), help="delay of each node's syncs (2 2 4)")
    parser.add_argument("--rate", type=float, default=500.0, help="jobs per second (500)")
    parser.add_argument("--seconds", type=float, default=8.0, help="duration of the steady load (8)")
    parser.add_argument("--rounds", type=int, default=5, help="clusters of each installation (5)")
    parser.add_argument("--also", type=Path, action="append", default=[], help="another virtual environment")
    options = parser.parse_args()
    rounds: dict[Path, list[Row]] = {each.absolute(): [] for each in (Path(sys.prefix), *options.also)}
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        for number in range(options.rounds):
            for installation in reversed(rounds) if number % 2 else rounds:
                with work_directory("unequal-disks") as directory:
                    rounds[installation].append(runner.run(measure(directory, installation, options)))
    for installation, rows in rounds.items():
        row = Row(*(round(statistics.median(column), 2) for column in zip(*rows, strict=True)))
        if options.json:
            print(json.dumps({"installation": str(installation), **row._asdict()}))
        else:
            show(installation, row)


if __name__ == "__main__":
    main()
