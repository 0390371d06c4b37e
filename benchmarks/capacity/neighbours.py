"""Measures how much one service disturbs another.

timers: one node has 50,000 delayed sends of one service that are due at the same time. Another service sleeps for 0.2 s
over and over, from just before that time until all of them have run.

large: on three nodes, four workflows at once take a value of 30 MB and pass it to a handler that returns it. Another
service, in the same app, gets a small call every 20 ms, through each node in turn.

    python benchmarks/capacity/neighbours.py
    python benchmarks/capacity/neighbours.py --parts large --megabytes 10 --rounds 5 --json
"""

from __future__ import annotations

import argparse
import asyncio
import json
import re
import statistics
import sys
import time
import urllib.request
from itertools import cycle
from pathlib import Path

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.harness.cluster import Cluster, Machine, serving
from benchmarks.harness.loads import REFUSED, background_load, local_caller, post, run_load
from benchmarks.harness.process_usage import cpu_seconds
from benchmarks.harness.work_directory import work_directory
from holdfast_cluster.programs.bench.histogram import Histogram
from holdfast_cluster.programs.bench.load import InFlight, Rate
from holdfast_cluster.programs.bench.result import Result

APP = "benchmarks.apps.neighbours"
SLEEP_SECONDS = 0.2
PLANNED_AT_ONCE = 1_000
PLANNING_MARGIN = 2.0
"""The timers are due after this many times the time that planning them is expected to take."""
SMALL_CALL_INTERVAL_SECONDS = 0.02
WORKFLOWS = 4
SETTLE_SECONDS = 3.0
"""Longer than the time until a write-back, which may disturb the cluster after the workflows have ended."""
REQUEST_SECONDS_MAX = 120.0
Figures = dict[str, float]
REFUSALS = (REFUSED, "status 503")


def timed_post(address: str, path: str, body: bytes) -> tuple[bytes, float]:
    """Return the response and the seconds that it took. Raises OSError, also for a refusal."""
    started = time.perf_counter()
    request = urllib.request.Request(f"http://{address}/{path}", body, {"content-type": "application/json"})
    with urllib.request.urlopen(request, timeout=REQUEST_SECONDS_MAX) as response:
        return response.read(), time.perf_counter() - started


def due_timers(cluster: Cluster, count: int) -> Figures:
    def plan(number: int, at: float) -> float:
        return timed_post(cluster.http[0], "mail/plan", json.dumps({"count": number, "at": at}).encode())[1]

    def poll() -> tuple[bytes, float]:
        return timed_post(cluster.http[0], "shop/poll", str(SLEEP_SECONDS).encode())

    seconds_each = statistics.mean(plan(PLANNED_AT_ONCE, time.time() + 86_400) for _ in range(2)) / PLANNED_AT_ONCE
    due = time.time() + PLANNING_MARGIN * (1 + seconds_each * count)
    for planned in range(0, count, PLANNED_AT_ONCE):
        plan(min(PLANNED_AT_ONCE, count - planned), due)
    time.sleep(max(0.0, due - SLEEP_SECONDS / 2 - time.time()))
    sleeps, sent = [], 0
    while sent < count:
        response, seconds = poll()
        sent = int(response)
        sleeps.append(seconds)
    return {
        "timers": count,
        "timers_seconds": time.time() - due,
        "sleep_median_seconds": statistics.median(sleeps),
        "sleep_longest_seconds": max(sleeps),
    }


def terms(cluster: Cluster) -> int:
    """Return the sum of the highest term of each partition, which grows with every election."""
    highest: dict[str, int] = {}
    for address in cluster.admin:
        with urllib.request.urlopen(f"http://{address}/metrics", timeout=REQUEST_SECONDS_MAX) as response:
            text = response.read().decode()
        for partition, term in re.findall(r'^holdfast_raft_term\{partition="(\d+)"\} (\S+)', text, re.MULTILINE):
            highest[partition] = max(highest.get(partition, 0), int(float(term)))
    return sum(highest.values())


def large_values(cluster: Cluster, megabytes: float, rounds: int) -> Figures:
    document = json.dumps("x" * int(megabytes * 1e6)).encode()
    timed_post(cluster.http[0], "convert/warm/run", b'"x"')
    terms_before, cpu_before = terms(cluster), sum(cpu_seconds(node.pid) for node in cluster.nodes)
    large, small = uvloop.run(beside_large_workflows(cluster, document, rounds))
    waits = Histogram()
    for result in small:
        waits.merge(result.latencies)
    cpu_used = sum(cpu_seconds(node.pid) for node in cluster.nodes) - cpu_before
    return {
        "megabytes": megabytes,
        "elections": terms(cluster) - terms_before,
        "workflow_longest_seconds": max(result.latencies.max for result in large),
        "workflows_refused": sum(result.failed for result in large),
        "nodes_cpu_seconds_per_workflow": cpu_used / (rounds * WORKFLOWS),
        "small_calls": sum(result.succeeded + result.failed for result in small),
        "small_calls_refused": sum(result.failed for result in small),
        "small_call_median_seconds": waits.percentile(50),
        "small_call_p99_seconds": waits.percentile(99),
    }


async def beside_large_workflows(cluster: Cluster, document: bytes, rounds: int) -> tuple[list[Result], list[Result]]:
    """Return each round's results of the workflows and of the small calls. No small call waits for an earlier one."""
    large, small = [], []
    for number in range(rounds):
        requests = [post(f"/convert/{number}-{each}/run", document) for each in range(WORKFLOWS)]
        async with (
            local_caller(cluster.ports[:1], iter(requests)) as workflows,
            local_caller(cluster.ports, cycle([post("/shop/greet")]), keep_alive=False) as greeter,
            background_load(greeter, Rate(1 / SMALL_CALL_INTERVAL_SECONDS), expected=REFUSALS) as beside,
        ):
            large.append(await run_load(workflows, InFlight(WORKFLOWS), calls=WORKFLOWS, expected=REFUSALS))
        small.append(beside.result)
        await asyncio.sleep(SETTLE_SECONDS)
    return large, small


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object on standard output")
    parser.add_argument("--parts", nargs="+", choices=("timers", "large"), default=("timers", "large"))
    parser.add_argument("--timers", type=int, default=50_000, help="timers that are due at once (50000)")
    parser.add_argument("--megabytes", type=float, default=30.0, help="size of each workflow's value (30)")
    parser.add_argument("--rounds", type=int, default=3, help="how often the four workflows run (3)")
    options = parser.parse_args()
    with work_directory("neighbours") as directory:
        figures: Figures = {}
        for part in options.parts:
            (directory / part).mkdir(parents=True)
            with serving(APP, directory / part, [Machine()] * (1 if part == "timers" else 3)) as (cluster, _):
                if part == "timers":
                    figures |= due_timers(cluster, options.timers)
                else:
                    figures |= large_values(cluster, options.megabytes, options.rounds)
    figures = {name: round(value, 3) for name, value in figures.items()}
    lines = (f"{name.replace('_', ' '):32}{value:10,g}" for name, value in figures.items())
    print(json.dumps(figures) if options.json else "\n".join(lines))


if __name__ == "__main__":
    main()
