"""The duration and the peak memory of repartitioning from 4 to 16 partitions, after checkouts as in `peers.py`.

directory   `holdfast cluster recover --partitions 16` on the data directory of the stopped node
backup      `holdfast restore --partitions 16` from a folder; it includes the replay of the log since the last snapshots
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.faults.backup import HOLDFAST, System, measure_command
from benchmarks.harness.report import Row
from benchmarks.harness.work_directory import work_directory

PARTITIONS = 16
ROUND_SECONDS_MAX = 10.0
CHECKOUTS_PER_SECOND_MAX = 2_000
"""It shortens the last rounds of load, so that they don't go far beyond --workflows."""


def rows(directory: Path, options: argparse.Namespace) -> Iterator[Row]:
    url = f"file://{directory}/store"
    with ExitStack() as stack:
        runner = stack.enter_context(asyncio.Runner(loop_factory=uvloop.new_event_loop))
        system = System(stack, directory / "old", f"backup.url={url}", "backup.snapshot_interval=1m")
        while (count := system.workflows) < options.workflows:
            runner.run(system.load(min(ROUND_SECONDS_MAX, 1 + (options.workflows - count) / CHECKOUTS_PER_SECOND_MAX)))
        subprocess.run([HOLDFAST, "backup", "now", "--address", system.address], check=True, capture_output=True)
    sources = {"directory": ["cluster", "recover", str(system.data_dir), "--yes"], "backup": ["restore", url]}
    for name, command in sources.items():
        target = directory / f"from-{name}"
        seconds, peak_mib = measure_command(*command, "--data-dir", str(target), "--partitions", str(PARTITIONS))
        yield Row(name, count, seconds, "s", "300,000 in < 120 s")
        yield Row(f"{name} memory", count, peak_mib, "MiB", "300,000 in < 500 MiB")
        shutil.rmtree(target)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--workflows", type=int, default=5_000, metavar="N", help="run at least N checkouts (5,000)")
    parser.add_argument("--keep", action="store_true", help="keep the old directory and the backup in .bench/")
    options = parser.parse_args()
    with work_directory("repartition", keep=options.keep) as directory:
        for row in rows(directory, options):
            row.show(options.json)


if __name__ == "__main__":
    main()
