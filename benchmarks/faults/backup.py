"""The cost of the continuous backup, to a folder, under checkouts as in `peers.py`.

Two nodes run side by side, one with a backup and one without, and are loaded in turn.

cost      the CPU time that the backup adds to one checkout, as a share of that of node and app; median of the rounds
lag       the greatest age of the archive's record, sampled ten times a second
restore   the duration and the peak memory of `holdfast restore`, after at least --workflows checkouts
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import grpc
import grpc.aio
import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.harness.cluster import Machine, serving
from benchmarks.harness.measuring import measure
from benchmarks.harness.report import Row
from benchmarks.harness.running import Running
from benchmarks.harness.work_directory import work_directory
from holdfast_proto import admin_pb2, admin_pb2_grpc

IN_FLIGHT = 256
REST_SECONDS = 2.5
"""Time after the load in which the node's CPU still counts, because it writes back and uploads."""
SAMPLE_SECONDS = 0.1
SECONDS_MAX = 600
HOLDFAST = str(Path(sys.executable).with_name("holdfast"))


class System:
    def __init__(self, stack: ExitStack, directory: Path, *settings: str) -> None:
        directory.mkdir()
        cluster, app = stack.enter_context(
            serving("benchmarks.apps.standard", directory, [Machine()], settings=settings)
        )
        self.address = cluster.grpc[0]
        self.data_dir = cluster.data(0)
        self.lag_ms = 0
        self.workflows = 0
        self._running = Running(cluster.ports, [cluster.nodes[0].pid], app.pid)

    async def load(self, seconds: float) -> float:
        """Run checkouts, and return the CPU time of one in microseconds."""
        sampling = asyncio.create_task(self._sample_lag())
        try:
            row = await measure(
                self._running, "checkout", "http", IN_FLIGHT, warm_up=0, seconds=seconds, rest=REST_SECONDS
            )
        finally:
            sampling.cancel()
            await asyncio.wait([sampling])
        self.workflows += row.calls
        return row.node_cpu_us + row.app_cpu_us

    async def _sample_lag(self) -> None:
        async with grpc.aio.insecure_channel(self.address) as channel:
            admin = admin_pb2_grpc.AdminStub(channel)
            while True:
                status = await admin.GetBackupStatus(admin_pb2.GetBackupStatusRequest(), timeout=SECONDS_MAX)
                self.lag_ms = max(self.lag_ms, status.lag_ms)
                await asyncio.sleep(SAMPLE_SECONDS)


def rows(directory: Path, options: argparse.Namespace) -> Iterator[Row]:
    url = f"file://{directory}/store"
    with ExitStack() as stack:
        runner = stack.enter_context(asyncio.Runner(loop_factory=uvloop.new_event_loop))
        plain, backed_up = System(stack, directory / "off"), System(stack, directory / "on", f"backup.url={url}")
        pairs = [[runner.run(each.load(options.seconds)) for each in (plain, backed_up)] for _ in range(options.rounds)]
        share = statistics.median(100 * (on - off) / off for off, on in pairs)
        yield Row("cost", backed_up.workflows, round(share, 1), "% of CPU", "<= 10 %")
        while (count := backed_up.workflows) < options.workflows:
            runner.run(backed_up.load(10 * options.seconds))
        yield Row("lag", count, backed_up.lag_ms / 1_000, "s", "<= 5 s")
        subprocess.run([HOLDFAST, "backup", "now", "--address", backed_up.address], check=True, capture_output=True)
    seconds, peak_mib = measure_command("restore", url, "--data-dir", str(directory / "restored"))
    yield Row("restore", count, seconds, "s", "300,000 in < 120 s")
    yield Row("restore memory", count, peak_mib, "MiB", "300,000 in < 500 MiB")


def measure_command(*arguments: str) -> tuple[float, float]:
    """Run `holdfast`, and return its duration in seconds and its peak memory in MiB."""
    started = time.perf_counter()
    _, status, usage = os.wait4(subprocess.Popen([HOLDFAST, *arguments], stdout=subprocess.DEVNULL).pid, 0)
    if status:
        raise RuntimeError(f"holdfast {arguments[0]} ended with the wait status {status}")
    peak_mib = usage.ru_maxrss / (2**20 if sys.platform == "darwin" else 2**10)
    return round(time.perf_counter() - started, 2), round(peak_mib, 1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--seconds", type=float, default=4.0, help="load on each node in one round (4)")
    parser.add_argument("--rounds", type=int, default=3, metavar="N", help="rounds for the cost (3)")
    parser.add_argument("--workflows", type=int, default=0, metavar="N", help="continue until N checkouts have run")
    options = parser.parse_args()
    with work_directory("backup") as directory:
        for row in rows(directory, options):
            row.show(options.json)


if __name__ == "__main__":
    main()
