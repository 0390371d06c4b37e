"""Compares three steps in a saga with the same steps outside one. A saga's step waits until its command is durable.

commits   how many a caller waits for in a row: its latency on virtual time, in syncs of a fixed length
CPU       that of the client, the app and an embedded node for one call, with fdatasync on. The handlers take turns
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.harness.loads import run_load
from benchmarks.harness.process_usage import children, cpu_seconds
from benchmarks.harness.report import Row
from benchmarks.harness.work_directory import work_directory
from holdfast import Context, Embedded, Handler, Service, saga
from holdfast_cluster.programs.bench.caller import FunctionCaller
from holdfast_cluster.programs.bench.load import InFlight
from tests.programs.crashes.rig import commits_in_a_row

STEPS = 3
shop = Service("shop")


async def work() -> None:
    pass


@shop.handler
async def plain(ctx: Context) -> None:
    for _ in range(STEPS):
        await ctx.run(work)


@shop.handler
async def in_a_saga(ctx: Context) -> None:
    async with saga(ctx) as steps:
        for _ in range(STEPS):
            steps.undo(work)
            await ctx.run(work)


HANDLERS = {"plain": plain, "saga": in_a_saga}


def _used_seconds() -> float:
    return time.process_time() + sum(map(cpu_seconds, children(os.getpid())))


async def measure_cpu(folder: Path, rounds: int, calls: int, in_flight: int) -> list[Row]:
    async with Embedded([shop], folder) as client:

        async def cost_ms(handler: Handler[[], None]) -> float:
            before = _used_seconds()
            async with FunctionCaller(lambda _: client.call(handler)) as caller:
                await run_load(caller, InFlight(in_flight), calls=calls)
            return (_used_seconds() - before) * 1e3 / calls

        costs = [{name: await cost_ms(each) for name, each in HANDLERS.items()} for _ in range(1 + rounds)]
    medians = {name: statistics.median(each[name] for each in costs[1:]) for name in HANDLERS}  # One round warms up.
    return [Row(f"{name}: CPU", rounds * calls, median, "ms per call") for name, median in medians.items()]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--rounds", type=int, default=7, metavar="N", help="turns of each handler (7)")
    parser.add_argument("--calls", type=int, default=1_000, metavar="N", help="calls in a turn (1,000)")
    parser.add_argument("--in-flight", type=int, default=64, metavar="N", help="concurrent calls (64)")
    options = parser.parse_args()
    for name, handler in HANDLERS.items():
        Row(f"{name}: commits", 1, commits_in_a_row(shop, handler), "in a row").show(options.json)
    with work_directory("sagas") as directory:
        for row in asyncio.run(measure_cpu(directory / "node", options.rounds, options.calls, options.in_flight)):
            row.show(options.json)


if __name__ == "__main__":
    main()
