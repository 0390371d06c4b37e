"""Starts sleeping invocations of `benchmarks.apps.bulk`, and times other calls while the cluster works on those."""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from benchmarks.apps.bulk import call
from examples.demo.client import Client
from holdfast_proto import admin_pb2 as pb
from holdfast_proto import admin_pb2_grpc

SLEEPERS_PER_HANDLER = 2_000
DAY_SECONDS = 86_400
WRITE_BACK_SECONDS = 2.0
"""The time within which applied changes are written back to the tables' file."""
PROBE_SECONDS = 0.01
PROBE_CONNECTIONS = 32
POLL_SECONDS = 0.1


def start_sleepers(client: Client, admin: admin_pb2_grpc.AdminStub, count: int) -> None:
    for first in range(0, count, SLEEPERS_PER_HANDLER):
        part = min(SLEEPERS_PER_HANDLER, count - first)
        call(client, "wake_many", {"first_at": time.time() + DAY_SECONDS, "count": part, "every": 0})
    call(client, "wait_asleep", count)
    request = pb.GetClusterStatusRequest()
    while any(each.running_invocations for each in admin.GetClusterStatus(request, timeout=30).partitions):
        time.sleep(POLL_SECONDS)
    time.sleep(WRITE_BACK_SECONDS)


def probe(client: Client, is_over: Callable[[], bool]) -> list[tuple[float, float]]:
    """Send calls at a fixed rate, and return for each when it was due and when it was answered."""

    def timed(due: float) -> tuple[float, float]:
        call(client, "echo", 1)
        return due, time.monotonic()

    due, sent = time.monotonic(), []
    with ThreadPoolExecutor(PROBE_CONNECTIONS) as pool:
        while not is_over():
            time.sleep(max(0.0, due - time.monotonic()))
            sent.append(pool.submit(timed, due))
            due += PROBE_SECONDS
    return [each.result() for each in sent]


def p99(calls: list[tuple[float, float]]) -> float:
    return round(1e3 * sorted(done - due for due, done in calls)[len(calls) * 99 // 100], 2)
