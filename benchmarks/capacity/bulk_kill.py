"""Measures a bulk kill of invocations whose steps are running, from the command until the last step has stopped.

Starts a node and several workers as separate processes. The CPU time of the app is that of all workers.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.apps import endless
from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.process_usage import cpu_seconds
from benchmarks.harness.processes import Process
from benchmarks.harness.report import Row
from benchmarks.harness.work_directory import work_directory
from holdfast import SyncClient

SECONDS_MAX = 120.0
POLL_SECONDS = 0.01


def wait_until(check: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + SECONDS_MAX
    while not check():
        if time.monotonic() > deadline:
            raise TimeoutError(f"not within {SECONDS_MAX:g} s: {what}")
        time.sleep(POLL_SECONDS)


def measure(cluster: Cluster, workers: list[Process], steps: Path, calls: int) -> Row:
    [node], [address], [machine] = cluster.nodes, cluster.grpc, cluster.machines

    def cpu() -> tuple[float, float]:
        return cpu_seconds(node.pid), sum(cpu_seconds(worker.pid) for worker in workers)

    wait_until(lambda: node.log.read_text().count("session with worker") >= len(workers), "the workers are connected")
    with SyncClient(address) as client:
        for _ in range(calls):
            client.send(endless.run)
    wait_until(lambda: steps.read_text().count("+") >= calls, "all steps have begun")
    before, started = cpu(), time.perf_counter()
    kill = ["invocations", "kill", "--service", endless.endless.name, "--yes", "--address", address]
    subprocess.run([*machine.program, *kill], capture_output=True, check=True)
    wait_until(lambda: steps.read_text().count("-") >= calls, "all steps have stopped")
    seconds = time.perf_counter() - started
    node_us, app_us = (round((now - then) * 1e6 / calls, 1) for now, then in zip(cpu(), before, strict=True))
    return Row("kill", calls, round(seconds, 3), "s", node_cpu_us=node_us, app_cpu_us=app_us)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--calls", type=int, default=2_000, metavar="N")
    parser.add_argument("--workers", type=int, default=4, metavar="N")
    options = parser.parse_args()
    with work_directory("bulk-kill") as directory, ExitStack() as stack:
        cluster = Cluster(directory, [Machine()])
        stack.callback(cluster.close)
        cluster.start()
        (steps := directory / "steps").touch()
        environment = {"STEPS": str(steps), "HOLDFAST_CONNECT": cluster.grpc[0], "HOLDFAST_VERSION": "v1"}
        workers = [
            Process(f"worker-{number}", [sys.executable, endless.__file__], directory / f"{number}.log", environment)
            for number in range(options.workers)
        ]
        for worker in workers:
            stack.callback(worker.kill)
            worker.start()
        measure(cluster, workers, steps, options.calls).show(options.json)


if __name__ == "__main__":
    main()
