"""Compares the CPU time per call of a worker, which connects to the nodes, with that of an endpoint that they dial.

Both systems run the same app and are started side by side. They are measured alternately, and each figure is the median
of the rounds, so that a change in the machine's speed affects both.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import sys
from pathlib import Path
from statistics import median

import uvloop
from rich.console import Console
from rich.table import Table

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))


from benchmarks.harness.measuring import Row, measure
from benchmarks.harness.running import Running
from benchmarks.harness.work_directory import work_directory
from benchmarks.harness.workloads import ALL
from benchmarks.systems.shapes import Shape, holdfast

WARM_UP_SECONDS = 0.3


async def compare(dialled: Running, worker: Running, options: argparse.Namespace) -> Table:
    table = Table(title="CPU time per call in microseconds: nodes + app")
    for column in ("workload", "in flight", "dialled", "worker", "difference"):
        table.add_column(column, justify="left" if column == "workload" else "right")
    for name, in_flight in itertools.product(options.workloads, options.in_flight):
        rows: list[list[Row]] = [[], []]
        for _ in range(options.rounds):
            for running, measured in zip((dialled, worker), rows, strict=True):
                measured.append(
                    await measure(running, name, "http", in_flight, warm_up=WARM_UP_SECONDS, seconds=options.seconds)
                )
        costs = [(median(row.node_cpu_us for row in each), median(row.app_cpu_us for row in each)) for each in rows]
        cells = [f"{nodes:.0f} + {app:.0f}" for nodes, app in costs]
        table.add_row(name, str(in_flight), *cells, f"{sum(costs[1]) / sum(costs[0]) - 1:+.0%}")
    return table


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1)
    parser.add_argument("--seconds", type=float, default=1.0, help="measured time per round (1)")
    parser.add_argument("--rounds", type=int, default=3, help="rounds per row (3)")
    parser.add_argument("--in-flight", type=int, nargs="+", default=[1, 64, 256], metavar="N")
    parser.add_argument("--workloads", nargs="+", choices=list(ALL), default=["greet", "steps3"])
    options = parser.parse_args()
    with work_directory("workers") as directory:
        for name in ("dialled", "worker"):
            (directory / name).mkdir(parents=True)
        with (
            holdfast(directory / "dialled", Shape(options.nodes)) as dialled,
            holdfast(directory / "worker", Shape(options.nodes, has_worker=True)) as worker,
            asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
        ):
            Console(highlight=False).print(runner.run(compare(dialled, worker, options)))


if __name__ == "__main__":
    main()
