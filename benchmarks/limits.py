"""Limits: what they cost a call, and what very many calls that wait for room cost a node.

    python benchmarks/limits.py [--json] [--waiting N] [--keys N] [--served]

The state machine over the tables of a node, which writes them behind to a temporary directory; no log or network.

free      CPU of a call's commands (encoded, decoded, applied) without a limit, and under one that has room; in pairs
waiting   memory for each of many calls that wait under one limit, by many fairness keys, when they are on the disk
turn      CPU that one entry of the log takes to apply while they are served by 64 places, as these become free

With --served, whole calls too: CPU of a node for each without a limit, under one that has room, and under one for each
of 1,000 tenants, in turn, 64 in flight; and the same of Restate, whose limits are for scopes, if that is installed (see
`peers.py`).
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import uvloop

from benchmarks.harness.process_usage import private_mib
from benchmarks.harness.workloads import Running, holdfast, measure
from benchmarks.systems.restate import DIRECTORY, VQUEUES, Restate
from holdfast_cluster.node.server import GC_THRESHOLDS
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.action import SetTimer, StartAttempt
from holdfast_partition_processor.model.flow import Flow, Limit, Use
from holdfast_partition_processor.tables.store import LmdbStore
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import MessageType as M

IN_FLIGHT = 64
ROUNDS = 9
CALLS = 6_400
TARGET = c.Target("greeter", "greet", None, c.HandlerType.SERVICE)
INPUT = pb.InputCommandMessage(value=pb.Value(content=b'"Ada"')).SerializeToString()
ENDED = (
    c.StoredFrame(M.OUTPUT, pb.OutputCommandMessage(value=pb.Value(content=b'"Hello Ada"')).SerializeToString()),
    c.StoredFrame(M.END, b""),
)


@dataclass(frozen=True)
class Row:
    what: str
    value: float
    unit: str
    target: str = ""


class Partition:
    def __init__(self, store: LmdbStore) -> None:
        self.store = store
        self.machine = StateMachine(store, 0, 1)
        self.index = self.number = 0
        self.due: list[c.Command] = []
        """Timers of limits that have more room than they gave out at once."""

    def apply(self, commands: list[c.Command]) -> list[bytes]:
        """Those that begin with it."""
        self.index += 1
        now_ms = 1_700_000_000_000 + self.index
        twins = tuple(c.encode_command(command)[1] for command in (*self.due, *commands))
        actions = self.machine.apply(self.index, c.Batch(c.FORMAT_VERSION, now_ms, twins))
        timers = [action for action in actions if type(action) is SetTimer and action.due_ms <= now_ms]
        self.due = [c.TimerFired(timer.due_ms, timer.timer) for timer in timers]
        return [action.invocation.id for action in actions if type(action) is StartAttempt]

    def calls(self, count: int, flow: Flow | None) -> list[c.Command]:
        ids = range(self.number + 1, self.number + count + 1)
        self.number += count
        return [c.Invoke(bytes(8) + number.to_bytes(16, "big"), TARGET, INPUT, flow=flow) for number in ids]

    async def save(self) -> None:
        await self.store.flush(self.index)


def ends(ids: list[bytes]) -> list[c.Command]:
    return [c.Effects(who, 1, ENDED) for who in ids]


def cpu_us(partition: Partition, flow: Flow | None) -> float:
    """Of each of so many calls."""
    begun = time.process_time()
    for _ in range(CALLS // IN_FLIGHT):
        partition.apply(ends(partition.apply(partition.calls(IN_FLIGHT, flow))))
    return (time.process_time() - begun) / CALLS * 1e6


async def cost(partition: Partition) -> list[Row]:
    flow = Flow((Use("greeter/greet", Limit(IN_FLIGHT)),))
    pairs = []
    for _ in range(ROUNDS):
        pairs.append((cpu_us(partition, None), cpu_us(partition, flow)))
        await partition.save()
    free, limited = (median(column) for column in zip(*pairs[1:], strict=True))
    return [
        Row("call without a limit", free, "us"),
        Row("call under a limit with room", limited, "us"),
        Row("more", limited - free, "us", "15 % of what a call costs a node"),
    ]


async def crowd(partition: Partition, waiting: int, keys: int) -> list[Row]:
    gc.collect()
    before = private_mib(os.getpid())
    running: list[bytes] = []
    flows = [Flow((Use("greeter/greet", Limit(IN_FLIGHT)),), key=f"tenant {key}") for key in range(keys)]
    for number in range(0, waiting, 1_000):
        for flow in flows[number % keys : number % keys + 10]:
            running += partition.apply(partition.calls(100, flow))
        if number % 20_000 == 0:
            await partition.save()
    await partition.save()
    gc.collect()
    taken = private_mib(os.getpid()) - before
    gc.freeze()
    turns = []
    for number in range(300):
        ending = ends(running)
        begun = time.thread_time()
        running = partition.apply(ending)
        turns.append(time.thread_time() - begun)
        if number % 100 == 99:
            await partition.save()
    return [
        Row(f"memory for each of {waiting:,} that wait", taken * 1024 * 1024 / waiting, "bytes", "in proportion"),
        Row("a turn while they are served", median(turns) * 1_000, "ms"),
        Row("the longest of 300", max(turns) * 1_000, "ms", "5"),
    ]


@contextmanager
def restate(installed: Path, directory: Path) -> Iterator[Running | None]:
    """None: it is not there."""
    system = Restate(installed, "javascript", 1, directory, VQUEUES)
    if not system.is_installed:
        yield None
        return
    try:
        running = system.start()
        system.limit(10_000)
        yield running
    finally:
        system.stop()


def served(directory: Path, installed: Path) -> Iterator[Row]:
    systems = {
        "Holdfast": (holdfast(directory, 1), ("limited", "named")),
        "Restate": (restate(installed, directory), ("scoped",)),
    }
    for system, (start, limited) in systems.items():
        with start as running, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            if running is None:
                continue
            pairs = []
            for _ in range(ROUNDS):
                rows = [
                    runner.run(measure(running, name, "http", IN_FLIGHT, warm_up=0.3, seconds=1))
                    for name in ("greet", *limited)
                ]
                pairs.append([row.node_cpu_us for row in rows])
            free, *under = (median(column) for column in zip(*pairs[1:], strict=True))
            yield Row(f"{system}: a whole call without a limit", free, "us")
            for name, each in zip(limited, under, strict=True):
                yield Row(f"{system}: under a limit with room ({name})", each, "us", "15 % more")


async def tables(options: argparse.Namespace, directory: Path) -> list[Row]:
    store = LmdbStore.open(directory, partition=0)
    partition = Partition(store)
    rows = [*await cost(partition), *await crowd(partition, options.waiting, options.keys)]
    await store.close()
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON document for each row")
    parser.add_argument("--waiting", type=int, default=100_000)
    parser.add_argument("--keys", type=int, default=1_000)
    parser.add_argument("--served", action="store_true", help="whole calls too")
    parser.add_argument("--peers", type=Path, default=DIRECTORY, help=f"where Restate is installed ({DIRECTORY})")
    options = parser.parse_args()
    gc.set_threshold(*GC_THRESHOLDS)  # as in a node's own process
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as name:
        rows = [] if not options.served else list(served(Path(name), options.peers))
        (Path(name) / "tables").mkdir()
        rows += asyncio.run(tables(options, Path(name) / "tables"))
    for row in rows:
        if options.json:
            print(json.dumps(asdict(row)))
        else:
            target = f"   (target: {row.target})" if row.target else ""
            print(f"{row.what:<48}{row.value:>10,.1f} {row.unit}{target}")


if __name__ == "__main__":
    main()
