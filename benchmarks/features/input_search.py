"""Measures a search for one job by its argument, on a node that goes on serving calls.

Fills a node with finished jobs, each with an address of its own, and runs the statement of `invocations list --input`
while calls are in flight. The p99 of the calls is compared with that of an equal period without a search.

    python benchmarks/features/input_search.py
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from pathlib import Path
from statistics import median

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.features.sql import ask
from benchmarks.harness.loads import local_caller, post, run_load
from benchmarks.harness.measuring import measure
from benchmarks.harness.running import Running
from benchmarks.harness.work_directory import work_directory
from benchmarks.systems.shapes import Shape, holdfast
from holdfast_cluster.admin.sql.input_search import survey
from holdfast_cluster.programs.bench.load import InFlight
from holdfast_proto.notation.invocation_filter import InvocationFilter

SEARCHES = 3


def address(number: int) -> str:
    return f"customer{number}@example.com"


async def fill(running: Running, options: argparse.Namespace) -> None:
    """Run the jobs. Like most clients, `json.dumps` escapes the umlaut, which the search then has to undo."""
    text = "Grüße ".ljust(options.text_bytes, "x")
    bodies = (json.dumps({"address": address(number), "text": text}).encode() for number in range(options.jobs))
    async with local_caller(running.ports, (post("/bench/job", body) for body in bodies)) as caller:
        await run_load(caller, InFlight(256), calls=options.jobs)


def search(running: Running, number: int) -> float:
    """Find one job, and return the seconds that this took."""
    started = time.perf_counter()
    _, rows = ask(running.ports[0] + 2, survey([address(number).upper()], InvocationFilter(), ids_max=100))
    assert sum(row["match"] is not None for row in rows) == 1, rows
    return time.perf_counter() - started


async def main(options: argparse.Namespace) -> None:
    with work_directory("input-search") as directory, holdfast(directory, Shape(options.nodes)) as running:
        await fill(running, options)
        numbers = [options.jobs * each // SEARCHES for each in range(SEARCHES)]
        idle = median([search(running, number) for number in numbers])

        async def p99_ms() -> float:
            row = await measure(running, "greet", "http", 256, warm_up=0, seconds=options.seconds, rate=options.rate)
            return row.p99_ms

        without = await p99_ms()
        calls, took = asyncio.create_task(p99_ms()), list[float]()
        while not calls.done():
            took.append(await asyncio.to_thread(search, running, numbers[len(took) % SEARCHES]))
        beside = took[:-1] or took  # The last search has outlasted the calls.
        print(
            f"{options.jobs:,} jobs, {options.nodes} node(s): a search takes {idle:.2f} s on the idle node. "
            f"Beside {options.rate:g} calls a second: median {median(beside):.2f} s, slowest {max(took):.2f} s, "
            f"{len(took)} times; p99 of calls {without:.1f} → {await calls:.1f} ms"
        )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=100_000, metavar="N", help="that are stored (100,000)")
    parser.add_argument("--text-bytes", type=int, default=200, metavar="N", help="in each job's input (200)")
    parser.add_argument("--nodes", type=int, default=1, metavar="N")
    parser.add_argument("--rate", type=float, default=200, help="calls a second beside the searches (200)")
    parser.add_argument("--seconds", type=float, default=20.0, help="of calls, without and with searches (20)")
    uvloop.run(main(parser.parse_args()))
