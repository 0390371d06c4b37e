"""What the apps of `job_queues.py` share: the job, its ledger, and the sender. It needs only the standard library."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from statistics import median

ENTRY_BYTES = 32
"""Of a line of the ledger. They are all alike, so that the file's size counts the jobs."""
RESULT_SECONDS_MAX = 120
FILLING_THREADS = 8
"""They send a backlog. That is not measured, and a loop would take long on a slow disk."""


@cache
def _ledger() -> int:
    return os.open(os.environ["LEDGER"], os.O_WRONLY | os.O_APPEND)


def record(number: int) -> int:
    """Append the job's number and the time to the ledger, and return the number."""
    os.write(_ledger(), f"{number} {time.monotonic():.6f}".ljust(ENTRY_BYTES - 1).encode() + b"\n")
    return number


def _repeat(action: Callable[[int], object], first: int, seconds: float) -> list[float]:
    """Call the action with one number after another, and return the duration of each call."""
    began = latest = time.perf_counter()
    durations: list[float] = []
    while not durations or latest < began + seconds:
        action(first + len(durations))
        before, latest = latest, time.perf_counter()
        durations.append(latest - before)
    return durations


def run_sender(
    send: Callable[[int], object],
    send_and_wait: Callable[[int], object],
    send_each: Callable[[Iterable[int]], object] | None = None,
) -> None:
    """Answer each line of the input with a line that has the number of jobs sent, and the figure if there is one."""

    def check_result(number: int) -> None:
        if (result := send_and_wait(number)) != number:
            raise RuntimeError(f"job {number} returned {result!r}")

    def follow(action: str, first: int, jobs: int, seconds: float) -> tuple[int, float | None]:
        if action == "send":
            durations = _repeat(send, first, seconds)
            return len(durations), len(durations) / sum(durations)
        if action == "job":
            durations = _repeat(check_result, first, seconds)
            return len(durations), median(durations) * 1e3
        if action == "fill":
            with ThreadPoolExecutor(FILLING_THREADS) as pool:
                return len(list(pool.map(send, range(first, first + jobs)))), None
        assert action == "send-each", action
        if send_each is None:
            return 0, None
        began = time.perf_counter()
        send_each(range(first, first + jobs))
        return jobs, jobs / (time.perf_counter() - began)

    for line in sys.stdin:
        print(json.dumps(follow(**json.loads(line))), flush=True)
