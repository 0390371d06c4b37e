"""Scripted histories of the whole system, each of which leads into one dangerous situation.

A script fixes the work and the faults. Its seed only varies latencies and timeouts, and the script must reach its
situation with any seed. So it keeps detecting its mutants when a change to the product shifts the random numbers.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from holdfast_partition_processor.model.command import Missed, Overlap
from holdfast_partition_processor.simulation import plan as p
from holdfast_partition_processor.simulation import program as g

SEEDS = 5
ONE_NODE = p.Settings(partitions=1, suspends=0)
THREE_NODES = replace(ONE_NODE, nodes=3, voters=3)
SLOW_SYNCS = replace(ONE_NODE, disk_ms=20)
"""The calls of an object queue up, and run ahead of their predecessors' commits."""
ADD = (g.Read(), g.Write(1))


def calls(count: int, *steps: g.Step, at: float = 1.0, every: float = 0.0, key: str | None = None) -> list[p.Work]:
    return [p.ClientCall(at + number * every, number, g.Program(steps), key) for number in range(count)]


def script(work: Sequence[p.Work], *faults: p.Fault, settings: p.Settings = ONE_NODE, seconds: float = 3) -> p.Plan:
    """Like every plan, it ends with the loss of all power."""
    return p.Plan(0, round(seconds / p.STEP_SECONDS), settings, tuple(work), faults)


def kills_at_every_moment() -> Iterator[p.Work]:
    """Queue five calls at each of many objects, and kill one of them a little later each time."""
    for turn in range(20):
        at, numbers = 1 + turn / 3, range(20 * turn, 20 * turn + 20, 4)  # No limit applies to these numbers.
        yield from (p.ClientCall(at, number, g.Program(ADD), str(turn)) for number in numbers)
        yield p.Operate(at + (turn + 1) / 200, "kill", numbers[1])


def cancelled_tasks() -> Iterator[p.Work]:
    """Start tasks one at a time, and cancel each a little later than the one before."""
    for turn in range(20):
        at, number = 1 + turn / 3, 4 * turn
        yield p.ClientCall(at, number, g.Program((g.Run(f"{g.QUIET}job"),), is_task=True), None)
        yield p.Operate(at + (turn + 1) / 400, "cancel", number)


SCRIPTS = {
    "one call": script(calls(1)),
    "election and restart": script(calls(1), *(p.Crash(2, node) for node in range(3)), settings=THREE_NODES),
    "failed sync": script(calls(1), p.DiskError(0.99, 0, "fdatasync", errno.EIO)),
    "damaged log": script(
        calls(5, every=0.1), p.Rot(2, 0, place=0.5, bit=100), settings=replace(ONE_NODE, segment_bytes=1 << 20)
    ),
    "many segments": script(calls(30, g.Run("a"), every=0.05), settings=replace(ONE_NODE, segment_bytes=4_096)),
    "crashes during slow write-backs": script(
        calls(60, every=0.05),
        *(p.Crash(at, 0, "tables: before commit", nth=2) for at in (1.2, 2.2, 3.2)),
        settings=replace(ONE_NODE, tables_ms=150, checkpoint_seconds=0.1, log_tail_entries=0),
        seconds=4,
    ),
    "queue at an object": script(calls(3, *ADD, g.Sleep(700), key="a")),
    "object used again after a write-back": script(calls(6, *ADD, g.Sleep(700), every=0.75, key="a"), seconds=6),
    "steps of queued calls": script(calls(10, *ADD, g.Run("a"), key="a"), settings=SLOW_SYNCS),
    "edits among queued calls": script(
        [*calls(60, *ADD, every=0.005, key="a"), *(p.Edit(1.05 + each / 20, "a", each + 1) for each in range(8))],
        settings=SLOW_SYNCS,
    ),
    "kills among queued calls": script(
        list(kills_at_every_moment()), settings=replace(SLOW_SYNCS, endpoint_ms=5), seconds=8
    ),
    "cancellations of tasks": script(list(cancelled_tasks()), settings=SLOW_SYNCS, seconds=8),
    "learner meets new leaders": script(
        [
            p.Members(1.5, 0, voters=(0, 1), learners=(2,)),
            *(p.MoveLeader(3 + each / 2, 0, each % 2) for each in range(4)),
        ],
        settings=THREE_NODES,
        seconds=5,
    ),
    "crash while a call runs": script(calls(1, g.Sleep(1_000)), p.Crash(1.5, 0)),
    "crash while a call is suspended": script(
        calls(1, g.Sleep(1_000)), p.Crash(1.5, 0), settings=replace(ONE_NODE, suspends=1)
    ),
    "sleeps that end close together": script(calls(5, g.Sleep(500), every=0.04)),
    "crash during a schedule": script(
        [p.Tick(1, 0, g.Program(()), every_ms=200, lasts_ms=3_000, overlap=Overlap.PARALLEL, missed=Missed.ALL)],
        p.Crash(2, 0, down_seconds=1),
        seconds=5,
    ),
    "retry after steps": script(calls(1, g.Run("a"), g.Run("b"), g.Fail(2))),
    "crashes during steps": script(
        calls(10, *(g.Run(f"step {number}") for number in range(8)), every=0.02),
        *(p.Crash(1.2 + number / 2, 0) for number in range(4)),
        settings=replace(ONE_NODE, endpoint_ms=30),
    ),
}


def plans_of(name: str) -> Iterator[p.Plan]:
    return (replace(SCRIPTS[name], seed=seed) for seed in range(SEEDS))
