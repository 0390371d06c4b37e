"""Measures what clients experience when the disk of one of three nodes hangs or becomes slow.

Calls of a handler with three steps arrive at a fixed rate, through all three nodes and for all partitions, and are
never retried. The disk of the node that leads most partitions first becomes slow, and the figure is the p99 from 15 s
on, against the healthy one. In a second cluster it hangs, and the figure is the longest time that any call waits.

    python benchmarks/faults/bad_disks.py
    python benchmarks/faults/bad_disks.py --sync-ms 300 --rate 100 --json

It needs Linux and a C compiler.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import sys
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

import uvloop
from rich.console import Console

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.harness.cluster import Cluster, Machine, serving
from benchmarks.harness.loads import background_load, local_caller, percentile_ms, post, run_load
from benchmarks.harness.work_directory import work_directory
from holdfast_cluster.programs.bench.caller import Caller
from holdfast_cluster.programs.bench.load import Rate
from tests.system.harness.bad_disk import BadDisk

WARM_UP_SECONDS = 2.0


@dataclass(frozen=True)
class Row:
    healthy_p99_ms: float
    slow_p99_ms: float
    times_healthy: float
    led_by_slow_node: int
    longest_wait_in_hang_ms: float


@contextmanager
def running(directory: Path) -> Iterator[tuple[Cluster, list[BadDisk]]]:
    directory.mkdir()
    disks = [BadDisk(directory, str(number)) for number in range(3)]
    machines = [Machine(environment=disk.environment()) for disk in disks]
    with serving("benchmarks.apps.standard", directory, machines) as (cluster, _):
        yield cluster, disks


def caller_of(cluster: Cluster) -> Caller:
    """Each call has a connection of its own, and an idempotency key, which selects the partition."""
    requests = (post("/bench/steps3", b'"x"', f"idempotency-key: {uuid.uuid4()}") for _ in itertools.count())
    return local_caller(cluster.ports, requests, keep_alive=False)


async def run(directory: Path, options: argparse.Namespace, console: Console) -> Row:
    pace, seconds = Rate(options.rate), options.seconds
    with console.status("one disk is slow"), running(directory / "slow") as (cluster, disks):
        async with caller_of(cluster) as caller:
            await run_load(caller, pace, seconds=WARM_UP_SECONDS)
            healthy = percentile_ms(await run_load(caller, pace, seconds=seconds), 99)
            victim = cluster.leader_of_most()
            with disks[victim].slow(options.sync_ms / 1000):
                async with background_load(caller, pace) as early:
                    await asyncio.sleep(options.after)
                    early.stop()
                    slow = percentile_ms(await run_load(caller, pace, seconds=seconds), 99)
                led = len(cluster.led_by(victim))
    with console.status("one disk hangs"), running(directory / "hung") as (cluster, disks), ExitStack() as hang:
        victim = cluster.leader_of_most()
        async with caller_of(cluster) as caller:
            await run_load(caller, pace, seconds=WARM_UP_SECONDS)
            async with background_load(caller, pace) as load:
                await asyncio.sleep(1.0)
                hang.enter_context(disks[victim].hung())  # It lasts until the last call has been served.
                await asyncio.sleep(seconds)
    return Row(healthy, slow, round(slow / healthy, 2), led, percentile_ms(load.result, 100))


def show(row: Row, options: argparse.Namespace, console: Console) -> None:
    console.print(
        f"one disk takes {options.sync_ms:g} ms for a sync: after {options.after:g} s the p99 is "
        f"{row.slow_p99_ms:,.0f} ms, {row.times_healthy:.1f} times the healthy {row.healthy_p99_ms:,.0f} ms "
        f"(target <= 2), and its node leads {row.led_by_slow_node} partitions\n"
        f"one disk hangs: every call is served within {row.longest_wait_in_hang_ms:,.0f} ms (target <= 5,000)"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object on standard output")
    parser.add_argument("--rate", type=float, default=50.0, help="calls per second (50)")
    parser.add_argument("--seconds", type=float, default=20.0, help="duration of each measurement (20)")
    parser.add_argument("--sync-ms", type=float, default=80.0, help="delay of each sync of the slow disk (80)")
    parser.add_argument("--after", type=float, default=15.0, help="seconds until the slow disk is measured (15)")
    options = parser.parse_args()
    console = Console(stderr=options.json, highlight=False)
    with work_directory("bad-disks") as directory, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        row = runner.run(run(directory, options, console))
    if options.json:
        print(json.dumps(asdict(row)))
    else:
        show(row, options, console)


if __name__ == "__main__":
    main()
