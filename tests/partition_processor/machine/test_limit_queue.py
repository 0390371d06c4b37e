"""Who waits under a limit may be sent to the head of its queue at any moment, also when that is known too late."""

from __future__ import annotations

import random

import pytest

from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import action as a
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.flow import ALL_STEPS, PRIORITY_RESUMED, Flow, Limit, Use
from holdfast_partition_processor.model.ids import limit_id, partition_of_id
from holdfast_partition_processor.model.invocation import Status
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import MessageType

USE = Use("model", Limit(3))
LIMIT = limit_id(USE.name)
TARGET = c.Target("greeter", "greet", None, c.HandlerType.SERVICE)
OUTPUT = pb.OutputCommandMessage(value=pb.Value(content=b"1")).SerializeToString()
ENDED = c.StoredFrame(MessageType.OUTPUT, OUTPUT), c.StoredFrame(MessageType.END, b"")
CALLS = 60


class World:
    """Two partitions, and messages between them that take their time but stay in order."""

    def __init__(self) -> None:
        self.tables = [MemoryStorage(), MemoryStorage()]
        self.machines = [StateMachine(tables, number, 2) for number, tables in enumerate(self.tables)]
        self.under_way: list[list[c.Command]] = [[], []]
        self.index = 0

    def apply(self, where: int, *commands: c.Command) -> None:
        self.index += 1
        for action in self.machines[where].apply(self.index, c.Batch(c.FORMAT_VERSION, 1_000 + self.index, commands)):
            if type(action) is a.Ship:
                self.under_way[action.target].append(c.Ingest(where, action.sequence, action.message))
            elif type(action) is a.SetTimer and action.timer[0] == t.TimerKind.LIMIT:
                self.under_way[where].append(c.TimerFired(action.due_ms, action.timer))

    def deliver(self, where: int) -> None:
        if self.under_way[where]:
            self.apply(where, self.under_way[where].pop(0))

    def those(self, status: Status) -> list[bytes]:
        return [row.id for tables in self.tables for _, row in tables.scan(t.INVOCATIONS, b"") if row.status is status]


@pytest.mark.parametrize("seed", range(20))
def test_no_more_run_than_may_and_nobody_is_forgotten(seed: int) -> None:
    rng, world, home = random.Random(seed), World(), partition_of_id(LIMIT, 2)
    ids = [rng.randbytes(8) + number.to_bytes(16, "big") for number in range(CALLS)]
    begun: list[bytes] = []
    for step in range(3_000):
        match rng.randrange(6):
            case 0 if len(begun) < CALLS:
                begun.append(ids[len(begun)])
                flow = Flow((USE,), priority=rng.choice((2, 3, 4)))
                world.apply(partition_of_id(begun[-1], 2), c.Invoke(begun[-1], TARGET, b"", flow=flow))
            case 1 if begun and step < 1_000:
                who = rng.choice(begun)  # it may wait, run, be on its way between both, or have ended
                world.apply(home, c.LeaveLimit(LIMIT, who), c.TakeLimit(LIMIT, who, USE, PRIORITY_RESUMED))
            case 2 if running := world.those(Status.INVOKED):
                who = rng.choice(running)
                world.apply(partition_of_id(who, 2), c.Effects(who, 1, ENDED))
            case 3 if begun and rng.random() < 0.1:
                who = rng.choice(begun)
                world.apply(partition_of_id(who, 2), c.Kill(who))
                world.under_way[partition_of_id(who, 2)].append(c.ReleasePermits(who, ALL_STEPS))  # no thread runs
            case _:
                world.deliver(rng.randrange(2))
        assert len(world.those(Status.INVOKED)) <= 3
    assert len(begun) == CALLS
    assert not [row for tables in world.tables for row in tables.scan(t.INVOCATIONS, b"")], "nobody waits for ever"
    assert not list(world.tables[home].scan(t.LIMITS, b"")), "all room was given back"
