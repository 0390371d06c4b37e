"""Virtual time, and the production node running on it reproducibly, without an event loop or threads."""

from __future__ import annotations

import functools
import random

import pytest

from holdfast_log import LogNode
from holdfast_log.runtime.virtual_time import VirtualTime
from holdfast_log.simulated_disk import SimulatedDisk
from tests.log.support import DIRECTORY, IDENTITY, RecordingConsumer, small_options


def test_events_run_in_order_of_time_then_of_scheduling() -> None:
    time = VirtualTime()
    happened: list[tuple[str, float]] = []
    for name, seconds in (("c", 2.0), ("a", 1.0), ("d", 2.0), ("b", 1.0)):
        time.call_later(seconds, lambda name=name: happened.append((name, time.now())))  # type: ignore[misc]
    time.call_later(1.5, lambda: happened.append(("never", 0.0))).cancel()
    time.call_soon(lambda: happened.append(("now", time.now())))
    time.run(1.75)
    assert happened == [("now", 0.0), ("a", 1.0), ("b", 1.0)]
    assert time.now() == 1.75
    while time.step():
        pass
    assert happened[3:] == [("c", 2.0), ("d", 2.0)]


def test_a_worker_runs_jobs_in_sequence_and_reports_results_and_errors() -> None:
    time = VirtualTime(job_seconds=lambda worker: {"slow": 3.0}[worker])
    worker = time.worker("slow")
    reports: list[tuple[object, str, float]] = []
    for job in (lambda: 7, lambda: 1 // 0):
        worker.submit(job, lambda result, error: reports.append((result, type(error).__name__, time.now())))
    assert time.run_until(lambda: len(reports) == 2)
    assert reports == [(7, "NoneType", 3.0), (None, "ZeroDivisionError", 6.0)]


def test_stop_finishes_pending_jobs_and_crash_discards_them() -> None:
    done: list[str] = []
    for end in ("stop", "crash"):
        worker = VirtualTime().worker("any")
        worker.submit(lambda end=end: done.append(end), lambda result, error: None)  # type: ignore[misc]
        getattr(worker, end)()
    assert done == ["stop"]


def serves(node: LogNode) -> bool:
    return all(node.group(group).raft.serves for group in node.hosted)


def run_node(seed: int) -> list[str]:
    """Return the consumers' callbacks, with their times, over two runs with a power cut in between."""
    rng = random.Random(seed)
    disk, seen = SimulatedDisk(), list[str]()
    for _ in range(2):
        time = VirtualTime(job_seconds=lambda worker: rng.random() / 100)
        node = LogNode.recover(
            str(DIRECTORY), identity=IDENTITY, partitions=2, options=small_options(), disk=disk, scheduler=time
        )
        consumers = [RecordingConsumer() for _ in range(2)]
        for partition, consumer in enumerate(consumers):
            node.group(partition).start(consumer, 0)
        node.activate()
        assert time.run_until(functools.partial(serves, node))
        for _ in range(40):
            time.run(rng.random() / 50)
            node.group(rng.randrange(2)).propose(rng.randbytes(rng.randrange(2000)))
        time.run(rng.random() / 100)
        seen += [f"{time.events} events until {time.now()}", *consumers[0].calls, *consumers[1].calls]
        seen += [payload.hex() for consumer in consumers for payload in consumer.payloads]
        disk.crash()
    return seen


@pytest.mark.parametrize("seed", range(3))
def test_a_node_on_virtual_time_is_reproducible(seed: int) -> None:
    seen = run_node(seed)
    assert len(seen) > 100
    assert seen == run_node(seed)
