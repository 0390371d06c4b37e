"""Compares three nodes whose leaders are spread, as by default, with three of which one leads all partitions.

Both clusters have the production shape. They are up at once, and take turns: at a light and a moderate rate, and then
with 256 runs in flight. The calls enter at all three nodes, or with `--one-entry` at the first. Linux only.

CPU is in milliseconds for each run: that of the three nodes together, and that of the busiest one. A node uses about
one core, so the second figure bounds the throughput of nodes that have a machine each. The runs a second don't show
that bound if the nodes share their cores. Figures are medians of the rounds. A ratio is the figure with one leading
node divided by that with spread leaders, as the median of the ratios within each round.

    python benchmarks/capacity/leaders.py
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from statistics import median

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.harness.measuring import measure
from benchmarks.harness.process_usage import cpu_seconds
from benchmarks.harness.running import Running
from benchmarks.harness.work_directory import work_directory
from benchmarks.systems.shapes import Shape, holdfast

SPREAD, TOGETHER = "spread", "one node"
RATES = {"checkout": (5, 100), "job": (20, 600)}
"""Runs a second under a light and a moderate load."""
IN_FLIGHT = 256
REST_SECONDS = 0.5
"""Time after each round, in which the followers apply its last entries."""
LABELS = "{workload:10}{load:15}{leaders:9}"
COLUMNS = ("runs_per_s", "p50_ms", "p99_ms", "nodes_cpu_ms", "busiest_cpu_ms")

Figures = dict[str, float]


async def run_round(running: Running, workload: str, rate: float | None, seconds: float) -> Figures:
    before = [cpu_seconds(pid) for pid in running.node_pids]
    row = await measure(
        running, workload, "client", IN_FLIGHT, warm_up=0, seconds=seconds, rest=REST_SECONDS, rate=rate
    )
    used = [1e3 * (cpu_seconds(pid) - was) / row.calls for pid, was in zip(running.node_pids, before, strict=True)]
    return dict(zip(COLUMNS, (row.calls_per_s, row.p50_ms, row.p99_ms, sum(used), max(used)), strict=True))


def show(labels: Mapping[str, str], rounds: Sequence[Figures], as_json: bool) -> None:
    figures = {name: round(median(each[name] for each in rounds), 2) for name in COLUMNS}
    line = LABELS.format_map(labels) + "".join(f"{value:15,.2f}" for value in figures.values())
    print(json.dumps({**labels, **figures}) if as_json else line, flush=True)


async def compare(up: Mapping[str, Running], workload: str, options: argparse.Namespace) -> None:
    for running in up.values():
        await run_round(running, workload, None, options.warm_up)
    for rate in (*(options.rates or RATES[workload]), None):
        rounds: dict[str, list[Figures]] = {leaders: [] for leaders in up}
        for number in range(options.rounds):
            for leaders in list(up)[:: -1 if number % 2 else 1]:
                rounds[leaders].append(await run_round(up[leaders], workload, rate, options.seconds))
        pairs = zip(rounds[TOGETHER], rounds[SPREAD], strict=True)
        rounds["ratio"] = [{name: together[name] / spread[name] for name in COLUMNS} for together, spread in pairs]
        load = f"{rate:g} a second" if rate else f"{IN_FLIGHT} in flight"
        for leaders, figures in rounds.items():
            show({"workload": workload, "load": load, "leaders": leaders}, figures, options.json)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--workloads", nargs="+", choices=RATES, default=list(RATES), help="(all)")
    parser.add_argument("--rates", type=float, nargs="+", default=[], help="runs a second, instead of the usual two")
    parser.add_argument("--partitions", type=int, default=4, help="of each cluster (4)")
    parser.add_argument("--one-entry", action="store_true", help="send all calls to the first node")
    parser.add_argument("--rounds", type=int, default=4, help="for each load (4)")
    parser.add_argument("--seconds", type=float, default=3.0, help="of a round (3)")
    parser.add_argument("--warm-up", type=float, default=1.0, help="seconds of full load that are ignored (1)")
    options = parser.parse_args()
    if min(*options.rates, options.partitions, options.rounds, options.seconds, options.warm_up) <= 0:
        parser.error("all numbers must be above 0")
    spread = Shape(nodes=3, partitions=options.partitions, is_production=True, is_balanced=True)
    with work_directory("leaders") as directory, ExitStack() as stack:
        up = {}
        for leaders, shape in {SPREAD: spread, TOGETHER: replace(spread, has_one_leader=True)}.items():
            own = directory / str(len(up))
            own.mkdir()
            running = stack.enter_context(holdfast(own, shape))
            up[leaders] = replace(running, ports=running.ports[:1]) if options.one_entry else running
        if not options.json:
            titles = LABELS.format(workload="workload", load="load", leaders="leaders")
            print(titles + "".join(f"{name.replace('_', ' '):>15}" for name in COLUMNS))
        for workload in options.workloads:
            uvloop.run(compare(up, workload, options))


if __name__ == "__main__":
    main()
