"""Measures the state machine's CPU time per invocation, for greets, counter calls, steps, calls, sends and sleeps.

    python benchmarks/apply.py [--json] [--invocations N] [--workloads NAME...] [--profile WORKLOAD]

There is no log or network. Each workload is applied in the batches that 64 concurrent callers would produce: first to
tables in memory, then to a node's store, which writes back to a temporary directory. The figures are process CPU time
in microseconds, the best of five rounds; ``target_us`` is the design target for tables in memory.
"""

from __future__ import annotations

import argparse
import asyncio
import cProfile
import hashlib
import json
import pstats
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from holdfast_partition_processor.machine.invocation.references import FIRST_RUN
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.ids import callee_fresh_id, invocation_id_of, partition_key_of
from holdfast_partition_processor.model.log_encoding import decode_batch, encode_batch
from holdfast_partition_processor.model.tables import TimerKind, timer
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from holdfast_partition_processor.tables.store import LmdbStore
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M

IN_FLIGHT = 64
OBJECT_KEYS = 1_000
BUSY_KEYS = 8
ROUNDS = 5
DAY_MS = 86_400_000
START_MS = 1_700_000_000_000
WRITE_BACKS = 10
"""The number of write-backs in one round, evenly spaced."""

Records = Iterator[tuple[c.Command, ...]]
"""The records of one invocation, in order."""

INPUT = pb.InputCommandMessage(value=pb.Value(content=b'"Ada"')).SerializeToString()
OUTPUT = c.StoredFrame(M.OUTPUT, pb.OutputCommandMessage(value=pb.Value(content=b'"Hello Ada"')).SerializeToString())
END = c.StoredFrame(M.END, b"")
GET = c.StoredFrame(
    M.GET_EAGER_STATE, pb.GetEagerStateCommandMessage(key=b"value", value=pb.Value()).SerializeToString()
)
SET = c.StoredFrame(
    M.SET_STATE, pb.SetStateCommandMessage(key=b"value", value=pb.Value(content=b"7")).SerializeToString()
)
GREET = c.Target("greeter", "greet", key=None, type=c.HandlerType.SERVICE)
CALL = c.StoredFrame(
    M.CALL,
    pb.CallCommandMessage(
        service_name="greeter",
        handler_name="greet",
        parameter=b'"Ada"',
        invocation_id_notification_idx=1,
        result_completion_id=2,
    ).SerializeToString(),
    c.ResolvedCall(GREET, 0, DAY_MS),
)


def fresh(number: int) -> bytes:
    return bytes(8) + number.to_bytes(16, "big")


def greet(number: int) -> Records:
    invocation_id = fresh(number)
    yield (c.Invoke(invocation_id, GREET, INPUT, journal_retention_ms=DAY_MS, request=number + 1),)
    yield (c.Effects(invocation_id, attempt=1, frames=(OUTPUT, END), deployment="dp_1"),)


def counter(number: int) -> Records:
    key = f"key-{number % OBJECT_KEYS}"
    invocation_id = partition_key_of("counter", key).to_bytes(8, "big") + fresh(number)[8:]
    target = c.Target("counter", "add", key, c.HandlerType.EXCLUSIVE)
    yield (c.Invoke(invocation_id, target, INPUT, journal_retention_ms=DAY_MS, request=number + 1),)
    yield (c.Effects(invocation_id, attempt=1, frames=(GET, SET, OUTPUT, END), deployment="dp_1"),)


def steps3(number: int) -> Records:
    invocation_id = fresh(number)
    yield (c.Invoke(invocation_id, GREET, INPUT, journal_retention_ms=DAY_MS, request=number + 1),)
    for step in (1, 2, 3):
        run = pb.RunCommandMessage(result_completion_id=step, name="step").SerializeToString()
        proposal = pb.ProposeRunCompletionMessage(result_completion_id=step, value=b'"done"').SerializeToString()
        frames = c.StoredFrame(M.RUN, run), c.StoredFrame(M.PROPOSE_RUN_COMPLETION, proposal)
        yield (c.Effects(invocation_id, attempt=1, frames=frames, deployment="dp_1"),)
    yield (c.Effects(invocation_id, attempt=1, frames=(OUTPUT, END), deployment="dp_1"),)


def call(number: int) -> Records:
    invocation_id = fresh(number)
    yield (c.Invoke(invocation_id, GREET, INPUT, journal_retention_ms=DAY_MS, request=number + 1),)
    yield (c.Effects(invocation_id, attempt=1, frames=(CALL,), deployment="dp_1"),)
    yield (
        c.Effects(
            bytes(8) + _first_callee(invocation_id, GREET)[8:], attempt=1, frames=(OUTPUT, END), deployment="dp_1"
        ),
    )
    yield (c.Effects(invocation_id, attempt=1, frames=(OUTPUT, END), deployment="dp_1"),)


def send(number: int) -> Records:
    """Send a one-way call to an object that has a queue."""
    invocation_id, key = fresh(number), f"key-{number % BUSY_KEYS}"
    target = c.Target("counter", "add", key, c.HandlerType.EXCLUSIVE)
    command = pb.OneWayCallCommandMessage(
        service_name="counter", handler_name="add", key=key, parameter=b"1", invocation_id_notification_idx=1
    )
    sent = c.StoredFrame(M.ONE_WAY_CALL, command.SerializeToString(), c.ResolvedCall(target, 0, DAY_MS))
    yield (c.Invoke(invocation_id, GREET, INPUT, journal_retention_ms=DAY_MS, request=number + 1),)
    yield (c.Effects(invocation_id, attempt=1, frames=(sent, OUTPUT, END), deployment="dp_1"),)
    callee = _first_callee(invocation_id, target)
    yield (c.Effects(callee, attempt=1, frames=(OUTPUT, END), deployment="dp_1"),)


def sleep(number: int) -> Records:
    invocation_id, due_ms = fresh(number), START_MS + DAY_MS
    sleeping = pb.SleepCommandMessage(wake_up_time=due_ms, result_completion_id=1).SerializeToString()
    suspension = pb.SuspensionMessage(waiting_completions=[1]).SerializeToString()
    yield (c.Invoke(invocation_id, GREET, INPUT, journal_retention_ms=DAY_MS, request=number + 1),)
    frames = c.StoredFrame(M.SLEEP, sleeping), c.StoredFrame(M.SUSPENSION, suspension)
    yield (c.Effects(invocation_id, attempt=1, frames=frames, deployment="dp_1"),)
    yield (c.TimerFired(due_ms, timer(TimerKind.SLEEP, invocation_id, 1)),)
    yield (c.Effects(invocation_id, 2, (OUTPUT, END), "dp_1"),)


def checkout(number: int) -> Records:
    """A workflow with a random key: four steps of 1 kB, its status as state, and a call to one of 100 objects."""
    key = hashlib.md5(b"%d" % number, usedforsecurity=False).hexdigest()
    target = c.Target("checkout", "run", key, c.HandlerType.WORKFLOW_RUN)
    invocation_id = invocation_id_of(target, idempotency_key=None, fresh=b"")
    order = pb.Value(content=hashlib.shake_128(key.encode()).hexdigest(500).encode())  # Zeros compress too well.
    stock = c.Target("inventory", "reserve", f"sku-{number % 100}", c.HandlerType.EXCLUSIVE)
    body = pb.InputCommandMessage(value=order).SerializeToString()
    yield (c.Invoke(invocation_id, target, body, completion_retention_ms=DAY_MS, journal_retention_ms=DAY_MS),)
    for step in (3, 4, 5, 6):
        run = pb.RunCommandMessage(result_completion_id=step, name="step").SerializeToString()
        yield (c.Effects(invocation_id, attempt=1, frames=(SET, c.StoredFrame(M.RUN, run)), deployment="dp_1"),)
        proposal = pb.ProposeRunCompletionMessage(result_completion_id=step, value=order.content)
        yield (c.Effects(invocation_id, 1, (c.StoredFrame(M.PROPOSE_RUN_COMPLETION, proposal.SerializeToString()),)),)
    yield (c.Effects(invocation_id, 1, (c.StoredFrame(M.CALL, CALL.body, c.ResolvedCall(stock, 0, DAY_MS)),)),)
    callee = _first_callee(invocation_id, stock)
    yield (c.Effects(callee, attempt=1, frames=(GET, SET, OUTPUT, END), deployment="dp_1"),)
    output = c.StoredFrame(M.OUTPUT, pb.OutputCommandMessage(value=order).SerializeToString())
    yield (c.Effects(invocation_id, 1, (SET, output, END)),)


def _first_callee(caller: bytes, target: c.Target) -> bytes:
    """Return the id that the state machine gives to the first call that ``caller`` makes."""
    return invocation_id_of(
        target, idempotency_key=None, fresh=callee_fresh_id(caller, FIRST_RUN, task=0, rank=1, target=target)
    )


WORKLOADS: dict[str, tuple[Callable[[int], Records], float | None]] = {
    "greet": (greet, 25.0),
    "counter": (counter, 40.0),
    "steps3": (steps3, None),
    "call": (call, None),
    "send": (send, None),
    "sleep": (sleep, None),
    "checkout": (checkout, None),
}


def batches(workload: Callable[[int], Records], invocations: int, first: int = 0) -> list[c.Batch]:
    """Return decoded batches as the log delivers them, each with the next record of every caller."""
    found = []
    for start in range(first, invocations, IN_FLIGHT):
        callers = [workload(number) for number in range(start, min(start + IN_FLIGHT, invocations))]
        for records in zip(*callers, strict=True):
            commands = [command for record in records for command in record]
            found.append(decode_batch(encode_batch(START_MS + start, commands)))
    return found


def apply_all(log: list[c.Batch]) -> MemoryStorage:
    storage = MemoryStorage()
    machine = StateMachine(storage, 0, 1)
    for index, batch in enumerate(log, 1):
        machine.apply(index, batch)
    return storage


async def apply_to_store(log: list[c.Batch], directory: Path) -> None:
    store = LmdbStore.open(directory, partition=0)
    machine = StateMachine(store, 0, 1)
    every = -(-len(log) // WRITE_BACKS)
    for index, batch in enumerate(log, 1):
        machine.apply(index, batch)
        if index % every == 0:
            await store.flush(index)
    await store.flush(len(log))
    await store.close()


def best_us(work: Callable[[], object], invocations: int) -> float:
    best = float("inf")
    for _ in range(ROUNDS):
        started = time.process_time_ns()
        work()
        best = min(best, (time.process_time_ns() - started) / 1000 / invocations)
    return round(best, 2)


def measure(name: str, invocations: int) -> dict[str, object]:
    workload, target = WORKLOADS[name]
    log = batches(workload, invocations)
    assert not list(apply_all(log).scan(t.RUNNING, b"")), "all are completed"

    def on_disk() -> None:
        with tempfile.TemporaryDirectory() as directory:
            asyncio.run(apply_to_store(log, Path(directory)))

    return {
        "workload": name,
        "invocations": invocations,
        "records": round(len(log) * IN_FLIGHT / invocations, 1),
        "us_per_invocation": best_us(lambda: apply_all(log), invocations),
        "target_us": target,
        "us_with_store": best_us(on_disk, invocations),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row")
    parser.add_argument("--invocations", type=int, default=64 * 100)
    parser.add_argument("--profile", choices=WORKLOADS, help="print where the time of one workload goes")
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    arguments = parser.parse_args()
    if arguments.profile:
        log = batches(WORKLOADS[arguments.profile][0], arguments.invocations)
        with cProfile.Profile() as profile:
            apply_all(log)
        pstats.Stats(profile).sort_stats("tottime").print_stats(25)
        return
    if not arguments.json:
        print(f"{'workload':10} {'records':>8} {'µs/invocation':>14} {'target µs':>10} {'with store':>11}")
    for name in arguments.workloads:
        row = measure(name, arguments.invocations)
        if arguments.json:
            print(json.dumps(row))
        else:
            figures = f"{row['us_per_invocation']:>14} {row['target_us'] or '–':>10} {row['us_with_store']:>11}"
            print(f"{name:10} {row['records']:>8} {figures}")


if __name__ == "__main__":
    main()
