"""Compares the CPU of a task with that of the handler for which it stands, on one node and one worker. Linux only.

The two take turns in the same processes. Each round sends jobs from several threads, and waits for their results: the
task with its own `send`, and the handler with a `SyncClient`. Figures are medians of the rounds' ratios.

    python benchmarks/features/tasks.py
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.apps.tasks import as_handler, as_task, render
from benchmarks.harness.process_usage import cpu_seconds
from benchmarks.harness.report import Row
from benchmarks.harness.work_directory import work_directory
from benchmarks.systems.shapes import Shape, holdfast
from holdfast import SyncClient, SyncInvocationHandle

THREADS = 16
REST_SECONDS = 1.2
"""Time after each round for what the node writes behind."""

Send = Callable[[int, str], SyncInvocationHandle[str]]


def measure(send: Send, jobs: int, pids: dict[str, int]) -> dict[str, float]:
    """Return the CPU seconds of each process, and their sum."""
    before = {name: cpu_seconds(pid) for name, pid in pids.items()}
    with ThreadPoolExecutor(THREADS) as pool:
        results = list(pool.map(lambda user: send(user, "Welcome").result(), range(jobs)))
    assert results == [render(user, "Welcome") for user in range(jobs)]
    time.sleep(REST_SECONDS)
    used = {name: cpu_seconds(pid) - before[name] for name, pid in pids.items()}
    return used | {"all": sum(used.values())}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--jobs", type=int, default=1_000, metavar="N", help="of each round (1,000)")
    parser.add_argument("--rounds", type=int, default=21, metavar="N", help="of each kind, after one to warm up (21)")
    options = parser.parse_args()
    with work_directory("tasks") as directory, holdfast(directory, Shape(has_worker=True, app="tasks")) as running:
        os.environ["HOLDFAST_ADDRESS"] = f"127.0.0.1:{running.ports[0] + 1}"
        pids = {"sender": os.getpid(), "node": running.node_pids[0], "worker": running.app_pid}
        with SyncClient() as client:
            sends: dict[str, Send] = {"task": as_task.send, "handler": partial(client.send, as_handler)}
            rounds = [
                {kind: measure(sends[kind], options.jobs, pids) for kind in sorted(sends, reverse=number % 2 == 1)}
                for number in range(options.rounds + 1)
            ][1:]
    for part in (*pids, "all"):
        ratio = median(each["task"][part] / each["handler"][part] for each in rounds)
        Row(part, THREADS, ratio, "times the handler's CPU").show(options.json)


if __name__ == "__main__":
    main()
