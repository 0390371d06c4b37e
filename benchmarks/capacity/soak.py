"""Runs checkouts in the production shape at half its peak for an hour, and judges whether anything grows.

The peak is the rate with 256 checkouts in flight. Finished runs and old backups are deleted after two minutes, so after
a warm-up the cluster holds the same amount at all times. A line is printed for each minute: the anonymous memory of
each node and of the worker, the disk of the nodes' WALs, of their tables and of the backup, the p99, and the errors.
The WALs grow until they hold 64 MiB of each partition, about 35,000 checkouts, which the warm-up must cover. Only the
record of used keys grows for longer, by 24 to 44 bytes for each checkout. That can exceed the small backup's tolerance.

The verdict compares the second half of the time after the warm-up with the first. The exit status is 1 if a figure has
grown by more than its tolerance, or if a call has failed. Linux only.

    python benchmarks/capacity/soak.py --minutes 60
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import os
import statistics
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.harness.loads import run_load
from benchmarks.harness.measuring import caller_of
from benchmarks.harness.process_usage import private_mib
from benchmarks.harness.running import Running
from benchmarks.harness.work_directory import work_directory
from benchmarks.harness.workloads import PROGRAMS
from benchmarks.systems.shapes import Shape, holdfast
from holdfast_cluster.programs.bench.caller import Caller
from holdfast_cluster.programs.bench.load import InFlight, Load, Rate
from holdfast_cluster.programs.bench.result import Result

CHECKOUT = PROGRAMS["checkout"]
SETTINGS = (
    "services.journal_retention=2m",
    "services.idempotency_retention=2m",
    "services.workflow_completion_retention=2m",
    "backup.retention=2m",
    "backup.snapshot_interval=1m",
)
"""A cluster keeps the result of a client's call for at least two minutes anyway."""
PEAK_ROUNDS = 3
WARM_UP_SHARE = 0.25
LINES_MIN = 3
"""One for the warm-up, and one for each half."""
MIB = 1024 * 1024


@dataclass(frozen=True)
class Line:
    """The calls that were due in one interval, and the sizes at its end."""

    minute: float
    per_second: float
    errors: int
    figures: dict[str, float]
    """By names that end in their unit."""


@dataclass(frozen=True)
class Rule:
    """How the figures of one unit are judged."""

    summary: Callable[[Sequence[float]], float]
    tolerance: float


RULES = {"MiB": Rule(statistics.fmean, 0.10), "ms": Rule(statistics.median, 0.25)}
"""Sizes rise and fall with each snapshot, which their mean evens out. One stall spoils a minute's p99."""


@dataclass(frozen=True)
class Verdict:
    figure: str
    first_half: float
    second_half: float
    is_level: bool


def verdicts(lines: Sequence[Line]) -> list[Verdict]:
    """Judge each figure by the lines after the warm-up."""
    half = (len(lines) - max(1, round(WARM_UP_SHARE * len(lines)))) // 2
    judged = []
    for name in lines[0].figures:
        rule, values = RULES[name.split()[-1]], [line.figures[name] for line in lines]
        first, second = rule.summary(values[-2 * half : -half]), rule.summary(values[-half:])
        judged.append(Verdict(name, round(first, 1), round(second, 1), second <= first * (1 + rule.tolerance)))
    return judged


def disk_mib(directories: Sequence[Path]) -> float:
    used = 0
    for folder, _, names in itertools.chain.from_iterable(map(os.walk, directories)):
        for name in names:
            with suppress(FileNotFoundError):  # A node has just deleted it.
                used += Path(folder, name).stat().st_blocks * 512
    return used / MIB


def sizes(running: Running, directory: Path) -> dict[str, float]:
    figures = {f"node-{number} MiB": private_mib(pid) for number, pid in enumerate(running.node_pids, 1)}
    folders = [path for path in directory.glob("node-*/*") if path.is_dir()]
    return figures | {
        "worker MiB": private_mib(running.app_pid),
        "WAL MiB": disk_mib([folder for folder in folders if folder.name == "journal"]),
        "tables MiB": disk_mib([folder for folder in folders if folder.name != "journal"]),
        "backup MiB": disk_mib([directory / "backup"]),
    }


async def find_peak(caller: Caller, seconds: float) -> float:
    pace = InFlight(CHECKOUT.in_flight)
    rates = [(await run_load(caller, pace, seconds=seconds)).per_second for _ in range(1 + PEAK_ROUNDS)]
    return statistics.median(rates[1:])  # The first round warms up.


async def intervals(caller: Caller, pace: Rate, count: int, seconds: float) -> AsyncIterator[Result]:
    """Yield the result of each interval. The next one begins on time, while the last calls of this one still run."""
    loop = asyncio.get_running_loop()
    started = loop.time()

    async def interval(number: int) -> Result:
        await asyncio.sleep(started + number * seconds - loop.time())
        return await Load(caller, pace, seconds=seconds).run()

    tasks = [asyncio.create_task(interval(number)) for number in range(count)]
    try:
        for task in tasks:
            yield await task
    finally:
        for task in tasks:
            task.cancel()


def show(line: Line, *, is_first: bool) -> None:
    cells = {"minute": line.minute, "runs/s": line.per_second, **line.figures}
    if is_first:
        print(*(f"{name:>10}" for name in (*cells, "errors")))
    print(*(f"{value:10,.1f}" for value in cells.values()), f"{line.errors:10,}", flush=True)


async def soak(running: Running, directory: Path, count: int, options: argparse.Namespace) -> list[Line]:
    lines: list[Line] = []
    async with caller_of(running, "client", CHECKOUT) as caller:
        peak = await find_peak(caller, options.peak_seconds)
        print(f"the peak is {peak:,.1f} checkouts a second; now {peak / 2:,.1f}", file=sys.stderr)
        async for result in intervals(caller, Rate(peak / 2), count, options.interval):
            figures = await asyncio.to_thread(sizes, running, directory)
            figures["p99 ms"] = 1e3 * result.latencies.percentile(99)
            minute = (len(lines) + 1) * options.interval / 60
            lines.append(Line(minute, result.succeeded / options.interval, result.failed + result.unsent, figures))
            if options.json:
                print(json.dumps(asdict(lines[-1])), flush=True)
            else:
                show(lines[-1], is_first=len(lines) == 1)
            for kind, errors in result.errors.items():
                print(f"{errors.count:,} calls have failed ({kind}): {errors.example}", file=sys.stderr)
    return lines


def conclude(lines: Sequence[Line], *, as_json: bool) -> list[str]:
    """Print the verdicts, and return what is wrong."""
    judged, errors = verdicts(lines), sum(line.errors for line in lines)
    for each in judged:
        text = f"{each.figure:12}{each.first_half:10,.1f}, then{each.second_half:10,.1f}: "
        print(json.dumps(asdict(each)) if as_json else text + ("level" if each.is_level else "GROWS"))
    wrong = [f"{each.figure.split()[0]} grows" for each in judged if not each.is_level]
    return wrong + [f"{errors:,} calls have failed or were never sent"] * bool(errors)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per line and verdict on standard output")
    parser.add_argument("--minutes", type=float, default=60.0, help="of which the first quarter is the warm-up (60)")
    parser.add_argument("--interval", type=float, default=60.0, metavar="SECONDS", help="for each line (60)")
    parser.add_argument("--peak-seconds", type=float, default=5.0, help="for each round that finds the peak (5)")
    options = parser.parse_args()
    if options.interval <= 0 or (count := round(60 * options.minutes / options.interval)) < LINES_MIN:
        parser.error(f"a verdict needs at least {LINES_MIN} lines; raise --minutes, or lower --interval")
    with work_directory("soak") as directory:
        with holdfast(directory, Shape(nodes=3, is_production=True, settings=SETTINGS)) as running:
            lines = uvloop.run(soak(running, directory, count, options))
        if wrong := conclude(lines, as_json=options.json):
            sys.exit(f"not level: {'; '.join(wrong)}\nlogs: {directory}")
    print("memory, disk and p99 are level, and no call has failed", file=sys.stderr)


if __name__ == "__main__":
    main()
