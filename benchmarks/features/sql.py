"""Measures the latency of SQL queries on a busy node, and their effect on the latency of calls.

Fills a node with finished invocations, holds some calls in flight, and runs the web UI's queries: one invocation by id,
counts by status and by result, the newest page, and a page in the middle of the list, both by offset and by the
preceding row. The first run of a query reads all rows and later runs only new ones, so the first is reported
separately. The p99 of the calls is compared with that of an equal period without queries.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.harness.loads import run_load
from benchmarks.harness.measuring import caller_of, measure
from benchmarks.harness.running import Running
from benchmarks.harness.workloads import WORKLOADS
from benchmarks.systems.shapes import Shape, holdfast
from holdfast_cluster.programs.bench.load import InFlight

BY_STATUS = "SELECT status, count(*) AS n FROM sys_invocation GROUP BY status"
BY_RESULT = "SELECT status, completion_result, count(*) AS n FROM sys_invocation GROUP BY 1, 2"
LIST = "SELECT id, target, status, created_at FROM sys_invocation"
NEWEST = f"{LIST} ORDER BY created_at DESC, id LIMIT 100"


async def fill(running: Running, count: int) -> None:
    async with caller_of(running, "grpc", WORKLOADS["greet"]) as caller:
        await run_load(caller, InFlight(256), calls=count)


def ask(port: int, statement: str) -> tuple[float, list[dict[str, object]]]:
    """Run a query, and return its duration in milliseconds and its rows."""
    headers = {"accept": "application/json", "content-type": "application/json"}
    request = urllib.request.Request(
        f"http://127.0.0.1:{port}/query", json.dumps({"query": statement}).encode(), headers
    )
    started = time.perf_counter()
    with urllib.request.urlopen(request, timeout=60) as answer:
        body = answer.read()
    return (time.perf_counter() - started) * 1e3, json.loads(body)["rows"]


async def beside(running: Running, statement: str | None, arguments: argparse.Namespace) -> tuple[float, list[float]]:
    """Run a query repeatedly under load. Return the p99 of the calls, and the duration of each query."""
    calls = asyncio.create_task(
        measure(running, "greet", "http", arguments.in_flight, warm_up=0.5, seconds=arguments.seconds)
    )
    took = []
    while statement is not None and not calls.done():
        took.append((await asyncio.to_thread(ask, running.ports[0] + 2, statement))[0])
        await asyncio.sleep(arguments.pause)
    return (await calls).p99_ms, took


async def main(arguments: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory() as directory, holdfast(Path(directory), Shape(arguments.nodes)) as running:
        await fill(running, arguments.invocations)
        port = running.ports[0] + 2
        print(
            f"{arguments.invocations:,} invocations, {arguments.nodes} node(s), {arguments.in_flight} calls in flight"
        )
        by_id = f"SELECT * FROM sys_invocation WHERE id = '{ask(port, NEWEST)[1][0]['id']}'"
        by_place = f"{NEWEST} OFFSET {arguments.invocations // 2}"
        before = ask(port, by_place)[1][0]
        started, last = before["created_at"], before["id"]
        behind = f"created_at <= '{started}' AND (created_at < '{started}' OR id > '{last}')"
        for name, statement in (
            ("by id", by_id),
            ("by status", BY_STATUS),
            ("by result", BY_RESULT),
            ("newest 100", NEWEST),
            ("middle 100", by_place),
            ("next 100", NEWEST.replace(LIST, f"{LIST} WHERE {behind}")),
        ):
            without, _ = await beside(running, statement=None, arguments=arguments)
            during, (first, *took) = await beside(running, statement, arguments)
            alone = statistics.median(ask(port, statement)[0] for _ in range(5))
            print(
                f"{name:<11} under load: first {first:7.1f} ms, then median {statistics.median(took):7.1f} ms, "
                f"slowest {max(took):7.1f} ms, {len(took)} times   p99 of calls {without:.1f} → {during:.1f} ms   "
                f"idle {alone:7.1f} ms"
            )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--invocations", type=int, default=200_000)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--in-flight", type=int, default=16)
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--pause", type=float, default=0.2, help="seconds between two queries")
    uvloop.run(main(parser.parse_args()))
