"""Measures what the adapters add to the cost of each agent framework, on a scripted model that answers at once.

Starts a node and an app as separate processes, with fdatasync on. The model runs in this process:

latency   what a durable model step adds, as the difference of the medians
cpu       what it adds to the app's CPU time, and the CPU time of the node
wait      the longest latency of other calls of the app, while a long run that was suspended is replayed

The baseline is the same agent without its adapter, in one step. The steps are timed at the model, from one request to
the next, in runs that alternate a model call and a tool call. That interval holds two steps, so each counts half.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import sys
import time
from collections.abc import Iterator
from functools import partial
from itertools import pairwise
from pathlib import Path

import grpc

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.harness.cluster import Cluster
from benchmarks.harness.loads import background_load, percentile_ms
from benchmarks.harness.process_usage import cpu_seconds
from benchmarks.harness.processes import Process
from benchmarks.harness.report import Row, show_rows
from holdfast import Client
from holdfast.agents.scripted import Reply, Request, ScriptedModel
from holdfast_cluster.programs.bench.caller import FunctionCaller
from holdfast_cluster.programs.bench.load import Rate
from holdfast_proto import admin_pb2, admin_pb2_grpc
from tests.agents.offline import OFFLINE
from tests.agents.travel.app import FRAMEWORKS
from tests.waiting import eventually

ROUNDS_PER_RUN = 5
"""The tool calls of a short run. A framework's own cost grows with the history, and would hide the difference."""
SECONDS_MAX = 600
PING_INTERVAL_SECONDS = 0.01


class Reader:
    """The model's script: it reads as many pages as the prompt says, and then answers."""

    def __init__(self) -> None:
        self.times: list[float] = []

    def __call__(self, request: Request) -> Reply:
        self.times.append(time.perf_counter())
        if request.step < int(request.prompt):
            return Reply("I will read on.", calls=[("read", {"page": request.step})])
        return Reply("I have read it all.")


async def overhead(framework: str, runs: int, script: Reader, cluster: Cluster, app: Process) -> list[Row]:
    intervals: dict[str, list[float]] = {"ask": [], "ask_in_one_step": []}
    used = {handler: [0.0, 0.0] for handler in intervals}
    async with Client(cluster.grpc[0], timeout=SECONDS_MAX) as client:
        for run in range(-1, runs):  # The two kinds alternate, so that a busy machine affects both.
            for handler in intervals:
                script.times.clear()
                before = [cpu_seconds(process.pid) for process in (app, cluster.nodes[0])]
                await client.call_by_name("travel", handler, str(ROUNDS_PER_RUN))
                assert len(script.times) == ROUNDS_PER_RUN + 1, "no request is repeated"
                if run >= 0:  # The first run imports modules and opens connections.
                    intervals[handler] += (later - earlier for earlier, later in pairwise(script.times))
                    for index, process in enumerate((app, cluster.nodes[0])):
                        used[handler][index] += cpu_seconds(process.pid) - before[index]
    steps = runs * (2 * ROUNDS_PER_RUN + 1)
    durable, plain = (1000 * statistics.median(each) / 2 for each in intervals.values())
    app_ms, node_ms = (1000 * (mine - base) / steps for mine, base in zip(*used.values(), strict=True))
    return [
        Row(f"{framework}: own latency", steps, plain, "ms/step, p50"),
        Row(f"{framework}: added latency", steps, durable - plain, "ms/step, p50", "< 5 ms"),
        Row(f"{framework}: added cpu", steps, app_ms, "ms/step", "< 1 ms", node_cpu_us=1000 * node_ms),
    ]


async def replay(framework: str, turns: int, script: Reader, cluster: Cluster) -> list[Row]:
    async with Client(cluster.grpc[0], timeout=SECONDS_MAX) as client:
        handle = await client.send_by_name("travel", "ask_and_wait", str(turns))
        async for item in handle.stream():
            if item == "answered":
                break
        script.times.clear()
        await asyncio.to_thread(wait_until_suspended, cluster, handle.id)
        started = time.perf_counter()
        await client.signal(handle.id, "continue", True)
        async with (
            FunctionCaller(lambda _: client.call_by_name("travel", "ping")) as caller,
            background_load(caller, Rate(1 / PING_INTERVAL_SECONDS)) as pings,
        ):
            await handle.result()
        assert not script.times, "a replay makes no request"
    return [
        Row(f"{framework}: replay", turns, time.perf_counter() - started, "s"),
        Row(f"{framework}: longest wait", pings.succeeded, percentile_ms(pings.result, 100), "ms", "< 250 ms"),
    ]


def wait_until_suspended(cluster: Cluster, invocation_id: str) -> None:
    request = admin_pb2.GetInvocationRequest(id=invocation_id, page_size=1)
    with grpc.insecure_channel(cluster.grpc[0]) as channel:
        get = partial(admin_pb2_grpc.AdminStub(channel).GetInvocation, request, timeout=SECONDS_MAX)
        eventually(lambda: get().invocation.status == admin_pb2.SUSPENDED, "the long run is suspended")


def rows(options: argparse.Namespace, framework: str, script: Reader, cluster: Cluster, app: Process) -> Iterator[Row]:
    yield from asyncio.run(overhead(framework, options.runs, script, cluster, app))
    yield from asyncio.run(replay(framework, options.turns, script, cluster))


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--framework", choices=FRAMEWORKS, action="append", help="may be repeated (all)")
    parser.add_argument("--runs", type=int, default=60, metavar="N", help="short runs of each kind (60)")
    parser.add_argument("--turns", type=int, default=200, metavar="N", help="tool calls of the long run (200)")
    return parser.parse_args()


def main() -> None:
    options = arguments()
    for framework in options.framework or FRAMEWORKS:
        script = Reader()
        with ScriptedModel(script) as model:
            environment = {**OFFLINE, "TRAVEL_FRAMEWORK": framework, "MODEL_URL": model.url}
            measure = partial(rows, options, framework, script)
            show_rows("agents", "tests.agents.travel.app", measure, as_json=options.json, **environment)


if __name__ == "__main__":
    main()
