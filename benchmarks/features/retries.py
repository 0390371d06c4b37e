"""Measures the CPU of a long loop of steps with retries, on one node and one worker. Linux only.

Each step reads a dict, and every twentieth fails once. The installations take turns, so a machine whose speed changes
treats them alike. Figures are medians of the rounds. A ratio is this checkout's CPU divided by that of the row's
installation in the same round.

    python benchmarks/features/retries.py --also OTHER_VENV
"""

from __future__ import annotations

import argparse
import asyncio
import sys
from contextlib import ExitStack
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.harness.measuring import python_client
from benchmarks.harness.process_usage import cpu_seconds
from benchmarks.harness.report import Row
from benchmarks.harness.running import Running
from benchmarks.harness.work_directory import work_directory
from benchmarks.systems.shapes import Shape, holdfast

WARM_UP_STEPS = 200
REST_SECONDS = 1.2
"""Time after each loop for what the node writes behind."""


async def measure(running: Running, steps: int) -> tuple[float, float]:
    """Run one loop, and return the CPU seconds of the node and of the worker."""
    async with python_client(running, running.ports[0]) as client:
        node, worker = cpu_seconds(running.node_pids[0]), cpu_seconds(running.app_pid)
        pushed = await client.options(timeout="10m").call_by_name("bench", "push_rows", steps)
        assert pushed == steps, pushed
        await asyncio.sleep(REST_SECONDS)
        return cpu_seconds(running.node_pids[0]) - node, cpu_seconds(running.app_pid) - worker


async def compare(up: dict[str, Running], steps: int, count: int) -> list[Row]:
    for running in up.values():
        await measure(running, min(steps, WARM_UP_STEPS))
    rounds = [{system: await measure(running, steps) for system, running in up.items()} for _ in range(count)]
    rows = []
    for system in up:
        node_us, app_us = (median(each[system][part] for each in rounds) * 1e6 / steps for part in (0, 1))
        seconds = median(sum(each[system]) for each in rounds)
        rows.append(Row(f"{system}: CPU", steps, seconds, "s per loop", node_cpu_us=node_us, app_cpu_us=app_us))
        if system != "holdfast":
            ratio = median(sum(each["holdfast"]) / sum(each[system]) for each in rounds)
            rows.append(Row(f"{system}: ratio", steps, ratio, "times its CPU"))
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--also", nargs="+", default=[], metavar="VENV", help="environments with other Holdfasts")
    parser.add_argument("--steps", type=int, default=4_000, metavar="N", help="of the loop (4,000)")
    parser.add_argument("--rounds", type=int, default=5, metavar="N", help="loops of each installation (5)")
    options = parser.parse_args()
    pythons = {"holdfast": Path(sys.executable)} | {venv: Path(venv).absolute() / "bin/python" for venv in options.also}
    with work_directory("retries") as directory, ExitStack() as stack:
        up = {}
        for number, (system, python) in enumerate(pythons.items()):
            own = directory / str(number)
            own.mkdir()
            up[system] = stack.enter_context(holdfast(own, Shape(has_worker=True), python=python))
        for row in asyncio.run(compare(up, options.steps, options.rounds)):
            row.show(options.json)


if __name__ == "__main__":
    main()
