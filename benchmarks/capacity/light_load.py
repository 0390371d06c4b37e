"""Measures what the nodes cost under light load, in the production shape: idle, at 2 checkouts and at 20 jobs a second.

All installations get each load at the same time, so a machine whose speed changes treats them alike. CPU is that of the
three nodes together, in milliseconds for each second, and memory is the anonymous memory of the largest. Elections are
the terms that all groups have added. The ratios compare this checkout with the row's installation. Linux only.

    python benchmarks/capacity/light_load.py --also OTHER_VENV
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.harness.loads import percentile_ms, run_load
from benchmarks.harness.measuring import caller_of
from benchmarks.harness.process_usage import cpu_seconds, private_mib
from benchmarks.harness.running import Running
from benchmarks.harness.work_directory import work_directory
from benchmarks.harness.workloads import PROGRAMS
from benchmarks.systems.shapes import Shape, holdfast
from holdfast_cluster.programs.bench.load import Rate

RATES = {"idle": 0, "checkout": 2, "job": 20}
IN_FLIGHT_MAX = 256
COLUMNS = ("node_cpu_ms", "p50_ms", "p99_ms", "node_mib", "elections", "cpu_ratio", "p50_ratio")


async def sum_of_terms(running: Running) -> int:
    status = await asyncio.to_thread(running.admin, "GET", "/cluster-health")
    return sum(int(partition["term"]) for partition in status["partitions"])


async def measure(running: Running, load: str, phase: float, options: argparse.Namespace) -> dict[str, float]:
    """``phase`` shifts the calls by a share of their interval, so that installations don't get theirs at once."""
    rate, terms = RATES[load], await sum_of_terms(running)
    async with caller_of(running, "client", PROGRAMS[load if rate else "job"]) as caller:

        async def latencies(seconds: float) -> dict[str, float]:
            if not rate:
                await asyncio.sleep(seconds)
                return {}
            await asyncio.sleep((phase / rate - time.monotonic()) % (1 / rate))
            result = await run_load(caller, Rate(rate, IN_FLIGHT_MAX), seconds=seconds)
            return {"p50_ms": percentile_ms(result, 50), "p99_ms": percentile_ms(result, 99)}

        await latencies(options.warm_up)
        used, started = sum(map(cpu_seconds, running.node_pids)), time.monotonic()
        row = await latencies(options.seconds)
        row["node_cpu_ms"] = 1e3 * (sum(map(cpu_seconds, running.node_pids)) - used) / (time.monotonic() - started)
    row["node_mib"] = max(map(private_mib, running.node_pids))
    row["elections"] = await sum_of_terms(running) - terms
    return row


async def compare(up: dict[str, Running], options: argparse.Namespace) -> None:
    width = max(map(len, up))
    if not options.json:
        print(f"{'load':9}{'':{width}}", *(f"{name.replace('_', ' '):>11}" for name in COLUMNS))
    for load in options.loads:
        rows = await asyncio.gather(
            *(measure(running, load, number / len(up), options) for number, running in enumerate(up.values()))
        )
        for system, row in zip(up, rows, strict=True):
            row["cpu_ratio"] = rows[0]["node_cpu_ms"] / row["node_cpu_ms"]
            if "p50_ms" in row:
                row["p50_ratio"] = rows[0]["p50_ms"] / row["p50_ms"]
            figures = {name: round(value, 2) for name, value in row.items()}
            line = f"{load:9}{system:{width}} " + " ".join(f"{figures.get(name, ''):>11}" for name in COLUMNS)
            print(json.dumps({"load": load, "system": system, **figures}) if options.json else line, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--also", nargs="+", default=[], metavar="VENV", help="environments with other Holdfasts")
    parser.add_argument("--loads", nargs="+", choices=RATES, default=list(RATES), help="(all)")
    parser.add_argument("--seconds", type=float, default=40.0, help="of each load; write-backs are 20 s apart (40)")
    parser.add_argument("--warm-up", type=float, default=10.0, help="seconds of each load that are ignored (10)")
    options = parser.parse_args()
    pythons = {"holdfast": Path(sys.executable)} | {venv: Path(venv).absolute() / "bin/python" for venv in options.also}
    with work_directory("light") as directory, ExitStack() as stack:
        up = {}
        for number, (system, python) in enumerate(pythons.items()):
            own = directory / str(number)
            own.mkdir()
            up[system] = stack.enter_context(holdfast(own, Shape(nodes=3, is_production=True), python=python))
        uvloop.run(compare(up, options))


if __name__ == "__main__":
    main()
