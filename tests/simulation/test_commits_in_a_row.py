"""How many commits a caller waits for, one after another: its latency on virtual time, in syncs of a fixed length.

A higher count makes every such call slower. A lower one means that something no longer waits until it is durable.
"""

from __future__ import annotations

from itertools import count

import pytest

from holdfast_partition_processor.leader.messages import outbox
from holdfast_partition_processor.model.ids import invocation_id_of, partition_of_id
from holdfast_partition_processor.simulation import plan as p
from holdfast_partition_processor.simulation.cluster import SimulatedCluster
from holdfast_partition_processor.simulation.handler_run import HandlerRun
from holdfast_partition_processor.simulation.lost_disks import LostDisks
from holdfast_partition_processor.simulation.program import QUIET, CallHandler, Program, Read, Run, Write, target_of
from holdfast_partition_processor.simulation.workload import Workload

SYNC_SECONDS = 0.1
"""Longer than all steps of a program together, which take up to 20 ms each. Nothing else takes time."""
START_SECONDS, END_SECONDS = 1.0, 3.0
PARTITIONS = 2


def key_in(partition: int, prefix: str) -> str:
    keys = (f"{prefix}-{number}" for number in count())
    ids = ((key, invocation_id_of(target_of(key), None, bytes(24))) for key in keys)
    return next(key for key, made in ids if partition_of_id(made, PARTITIONS) == partition)


def checkout(inventory_partition: int) -> Program:
    """Return the commands of `check_out` in benchmarks/apps/standard.py."""
    status, stage = Write(1), Run(f"{QUIET}stage")
    reserve = CallHandler(Program((Read(), Write(1))), key_in(inventory_partition, "sku"))
    return Program((Read(), status, stage, reserve, *(status, stage) * 3, status))


@pytest.fixture(autouse=True)
def steps_without_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the completion ids for which a simulated step asks for a permit."""
    numbers = (number for number in count() if number % 3)
    monkeypatch.setattr(HandlerRun, "_new_id", lambda run: next(numbers))


@pytest.fixture(autouse=True)
def late_receipts(monkeypatch: pytest.MonkeyPatch) -> None:
    """No call waits for an outbox's receipts, but each would occupy the disk for a whole sync."""
    monkeypatch.setattr(outbox, "REPORT_SECONDS", END_SECONDS)


@pytest.mark.parametrize(
    ("program", "commits"),
    [
        pytest.param(Program(()), 2, id="no step"),
        pytest.param(Program((Run(f"{QUIET}work"),)), 3, id="one step"),
        pytest.param(Program((Run(f"{QUIET}work"),), is_task=True), 2, id="task"),
        pytest.param(checkout(inventory_partition=0), 8, id="checkout within a partition"),
        pytest.param(checkout(inventory_partition=1), 10, id="checkout across partitions"),
    ],
)
def test_a_caller_waits_for_this_many_commits(program: Program, commits: int) -> None:
    settings = p.Settings(
        partitions=PARTITIONS, segment_bytes=1 << 18, disk_ms=0, tables_ms=0, endpoint_ms=0, network_ms=0, suspends=0
    )
    cluster = SimulatedCluster(p.Plan(1, 0, settings, work=(), faults=()))
    time, [node], workload = cluster.time, cluster.nodes, Workload(cluster, LostDisks(cluster))
    node.start()
    while time.now() < START_SECONDS:
        time.step()
    node.slow_seconds, started_at = SYNC_SECONDS, time.now()

    workload.start(p.ClientCall(started_at, 1, program, None if program.is_task else key_in(0, "order")))
    while not workload.finished and time.now() < END_SECONDS:
        time.step()

    assert cluster.env.violation is None
    assert int((time.now() - started_at) / SYNC_SECONDS + 1e-6) == commits
