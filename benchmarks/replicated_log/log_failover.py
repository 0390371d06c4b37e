"""Measures how long a replicated log pauses when its leader is killed (kill -9) under load.

Three local node processes serve 32 coroutines that each append one record at a time. When all nodes have caught up, the
leader is killed and later restarted. The gap is the longest time without an acknowledgement.

    python benchmarks/replicated_log/log_failover.py
    python benchmarks/replicated_log/log_failover.py --kills 50 --json
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import statistics
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path

import uvloop
from rich.console import Console

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.harness.append_caller import AppendCaller
from benchmarks.harness.loads import background_load, check
from benchmarks.harness.work_directory import work_directory
from benchmarks.systems.log_cluster import LogCluster
from holdfast.log import LogClient
from holdfast_cluster.programs.bench.load import InFlight, Load

OUTSTANDING = 32
PAYLOAD_BYTES = 128
STEADY_SECONDS = 1.0
STEP_SECONDS_MAX = 60.0
GAP_SECONDS_MAX = 30.0
MEDIAN_TARGET_MS, MAX_TARGET_MS = 700, 1500


@dataclass(frozen=True)
class Row:
    kills: int
    median_gap_ms: float
    max_gap_ms: float
    appends_per_s: float


class Gaps:
    """Appends, and tracks the ``longest`` gap between acknowledgements since `reset`."""

    def __init__(self, log: LogClient) -> None:
        self.longest = 0.0
        self._last = time.perf_counter()
        self._log = log

    def reset(self) -> None:
        self._last, self.longest = time.perf_counter(), 0.0

    async def append(self, payload: bytes) -> None:
        await self._log.append(payload)
        now = time.perf_counter()
        self._last, self.longest = now, max(self.longest, now - self._last)


async def wait_for_all_nodes(cluster: LogCluster) -> None:
    """Wait until every node responds and reports a log that is not empty."""
    deadline = time.perf_counter() + STEP_SECONDS_MAX
    for address in cluster.addresses:
        async with LogClient([address], timeout=STEP_SECONDS_MAX) as log:
            while (await log.find_tail()).tail_offset == 0:
                assert time.perf_counter() < deadline, f"{address} does not catch up"
                await asyncio.sleep(0.05)


async def run(cluster: LogCluster, kills: int, console: Console) -> Row:
    longest: list[float] = []
    async with LogClient(cluster.addresses) as log:
        gaps = Gaps(log)
        async with (
            AppendCaller(gaps.append, os.urandom(PAYLOAD_BYTES)) as caller,
            background_load(caller, InFlight(OUTSTANDING)) as load,
        ):
            with console.status("") as status:
                for number in range(kills):
                    status.update(f"kill {number + 1} of {kills}")
                    await wait_for_all_nodes(cluster)
                    await asyncio.sleep(STEADY_SECONDS)
                    leader = cluster.nodes[await asyncio.to_thread(cluster.wait_for_leader)]
                    gaps.reset()
                    await asyncio.to_thread(leader.kill)
                    await resumed(load)
                    longest.append(gaps.longest)
                    leader.start()
    median_ms, max_ms = round(statistics.median(longest) * 1e3, 1), round(max(longest) * 1e3, 1)
    return Row(kills, median_ms, max_ms, round(load.result.per_second, 1))


async def resumed(load: Load) -> None:
    """Wait until acknowledgements arrive steadily again."""
    deadline = time.perf_counter() + GAP_SECONDS_MAX
    await asyncio.sleep(0.2)  # Lets the old leader's last responses arrive.
    seen = load.succeeded
    while load.succeeded < seen + 4 * OUTSTANDING:
        check(load.result)
        assert time.perf_counter() < deadline, f"no acknowledgements within {GAP_SECONDS_MAX:g} s of the kill"
        await asyncio.sleep(0.02)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object on standard output")
    parser.add_argument("--kills", type=int, default=20, help="how often the leader is killed (20)")
    options = parser.parse_args()
    console = Console(stderr=options.json, highlight=False)
    with work_directory("failover") as directory:
        cluster = LogCluster(directory)
        try:
            cluster.start()
            with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
                row = runner.run(run(cluster, options.kills, console))
        finally:
            cluster.close()
    if options.json:
        print(json.dumps(asdict(row)))
    else:
        console.print(
            f"{row.kills} kills of the leader: median gap {row.median_gap_ms:.0f} ms (target <= {MEDIAN_TARGET_MS}), "
            f"longest {row.max_gap_ms:.0f} ms (target <= {MAX_TARGET_MS}), {row.appends_per_s:,.0f} appends/s meanwhile"
        )


if __name__ == "__main__":
    main()
