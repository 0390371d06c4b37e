"""Measures a workflow's cost in written bytes, memory and CPU as a partition retains more and more finished ones.

    python benchmarks/capacity/growth.py [--retained 30000 300000] [--partitions 4]

There is no network. One partition applies its share of the checkout workflows of `apply.py` and writes back after every
128, which corresponds to a node at about 1,000 workflows per second. Each row averages the last 20 write-backs before
the given number is retained. "log" is the size of the log entries, "tables" the bytes written back, and "memory" the
peak resident size of the process, including mapped pages. Linux only.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.apply import IN_FLIGHT, batches, checkout
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model.log_encoding import encode_batch
from holdfast_partition_processor.tables.store import LmdbStore

RUNS_PER_WRITE_BACK = 2 * IN_FLIGHT
MEASURED_WRITE_BACKS = 20


def process_figure(file: str, name: str) -> int:
    lines = Path("/proc/self", file).read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(f"{name}:"))


class Partition:
    def __init__(self, directory: Path) -> None:
        self.store = LmdbStore.open(directory, partition=0)
        self.runs = 0
        self._machine = StateMachine(self.store, 0, 1)
        self._index = 0

    async def run_until_write_back(self) -> tuple[int, int, float, int]:
        """Return the bytes of the log entries, the bytes written to the tables, CPU seconds, and resident KiB."""
        log = batches(checkout, self.runs + RUNS_PER_WRITE_BACK, self.runs)
        self.runs += RUNS_PER_WRITE_BACK
        logged = sum(len(encode_batch(batch.now_ms, list(batch.commands))) for batch in log)
        written, started = process_figure("io", "wchar"), time.process_time()
        for batch in log:
            self._index += 1
            self._machine.apply(self._index, batch)
        resident = process_figure("status", "VmRSS")
        await self.store.flush(self._index)
        seconds = time.process_time() - started
        resident = max(resident, process_figure("status", "VmRSS"))
        return logged, process_figure("io", "wchar") - written, seconds, resident


async def measure(directory: Path, retained: list[int], partitions: int) -> None:
    partition, runs = Partition(directory), MEASURED_WRITE_BACKS * RUNS_PER_WRITE_BACK
    print(f"{'retained':>9} {'log B/run':>10} {'tables B/run':>13} {'µs/run':>7} {'memory MiB':>11} {'file MiB':>9}")
    for count in sorted(retained):
        while partition.runs + runs < count // partitions:
            await partition.run_until_write_back()
        figures = [await partition.run_until_write_back() for _ in range(MEASURED_WRITE_BACKS)]
        logged, written, seconds, resident = zip(*figures, strict=True)
        per_run = f"{sum(logged) // runs:>10} {sum(written) // runs:>13} {sum(seconds) * 1e6 / runs:>7.0f}"
        print(f"{count:>9} {per_run} {max(resident) / 1024:>11.0f} {partition.store.file_bytes >> 20:>9}", flush=True)
    await partition.store.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--retained", type=int, nargs="+", default=[30_000, 300_000], help="workflows on the node")
    parser.add_argument("--partitions", type=int, default=4, help="partitions of the node; one is measured")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(measure(Path(directory), arguments.retained, arguments.partitions))


if __name__ == "__main__":
    main()
