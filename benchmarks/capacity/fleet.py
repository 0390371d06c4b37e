"""Compares a node's CPU time per job with many workers and with one.

Both systems run the same app and are started side by side. They are measured alternately, and each figure is the median
of the rounds, so that a change in the machine's speed affects both.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

import uvloop
from rich.console import Console
from rich.table import Table

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))


from benchmarks.harness.measuring import measure
from benchmarks.harness.processes import READY_SECONDS_MAX, Process
from benchmarks.harness.running import Running
from benchmarks.harness.work_directory import work_directory
from benchmarks.harness.workloads import ALL
from benchmarks.systems.shapes import Shape, holdfast

WARM_UP_CALLS = 100
"""For each worker, whose first calls are slow."""


@contextmanager
def further_workers(directory: Path, running: Running, count: int, python: Path) -> Iterator[None]:
    """Add workers to a single node that has one, and whose log is in ``directory``."""
    command = [str(python), "-m", "benchmarks.apps.fleet", str(count)]
    environment = {"HOLDFAST_CONNECT": f"127.0.0.1:{running.ports[0] + 1}"}
    workers = Process("workers", command, directory / "workers.log", environment)
    workers.start()
    try:
        wait_for_sessions(directory / "node-1.log", count + 1)
        yield
    finally:
        workers.stop()


def wait_for_sessions(log: Path, count: int) -> None:
    deadline = time.monotonic() + READY_SECONDS_MAX
    while log.read_text().count("session with worker") < count:
        if time.monotonic() > deadline:
            raise TimeoutError(f"fewer than {count} workers have connected, see {log}")
        time.sleep(0.1)


async def compare(one: Running, many: Running, options: argparse.Namespace) -> Table:
    table = Table(title="The node's CPU time per job in microseconds")
    for column in ("workload", "in flight", "1 worker", f"{options.workers} workers", "ratio"):
        table.add_column(column, justify="left" if column == "workload" else "right")
    seconds = options.seconds
    for name, in_flight in itertools.product(options.workloads, options.in_flight):
        calls = 0
        while calls < WARM_UP_CALLS * options.workers:
            calls += (await measure(many, name, "grpc", in_flight, warm_up=0, seconds=seconds)).calls
        costs: list[list[float]] = [[], []]
        for _ in range(options.rounds):
            for running, measured in zip((one, many), costs, strict=True):
                row = await measure(running, name, "grpc", in_flight, warm_up=seconds / 2, seconds=seconds)
                measured.append(row.node_cpu_us)
        with_one, with_many = map(median, costs)
        table.add_row(name, str(in_flight), f"{with_one:.0f}", f"{with_many:.0f}", f"{with_many / with_one:.2f}")
    return table


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, default=64, help="the size of the fleet (64)")
    parser.add_argument("--seconds", type=float, default=2.0, help="measured time per round (2)")
    parser.add_argument("--rounds", type=int, default=3, help="rounds per row (3)")
    parser.add_argument("--in-flight", type=int, nargs="+", default=[256], metavar="N")
    parser.add_argument("--workloads", nargs="+", choices=list(ALL), default=["greet", "steps3"])
    parser.add_argument("--python", type=Path, default=Path(sys.executable), help="that of another installation")
    options = parser.parse_args()
    with work_directory("fleet") as directory:
        for name in ("one", "many"):
            (directory / name).mkdir(parents=True)
        with (
            holdfast(directory / "one", Shape(has_worker=True), python=options.python) as one,
            holdfast(directory / "many", Shape(has_worker=True), python=options.python) as many,
            further_workers(directory / "many", many, options.workers - 1, options.python),
            asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
        ):
            Console(highlight=False).print(runner.run(compare(one, many, options)))


if __name__ == "__main__":
    main()
