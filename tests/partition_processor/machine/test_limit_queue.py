"""A limit's waiters can be promoted, leave and return at any time."""

from __future__ import annotations

import random

import pytest

from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import action as a
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import RESERVED_STARTS_FORMAT, required_format
from holdfast_partition_processor.model.ids import limit_id, partition_of_id
from holdfast_partition_processor.model.invocation import Status
from holdfast_partition_processor.model.limits.flow import ALL_STEPS, PRIORITY_RESUMED, Flow, Limit, Use
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType

USE = Use("model", Limit(3))
LIMIT = limit_id(USE.name)
TARGET = c.Target("greeter", "greet", None, c.HandlerType.SERVICE)
OUTPUT = pb.OutputCommandMessage(value=pb.Value(content=b"1")).SerializeToString()
ENDED = c.StoredFrame(MessageType.OUTPUT, OUTPUT), c.StoredFrame(MessageType.END, b"")
CALLS = 60


class World:
    """Two partitions, whose messages are delayed but stay in order."""

    def __init__(self) -> None:
        self.tables = [MemoryStorage(), MemoryStorage()]
        self.machines = [StateMachine(tables, number, 2) for number, tables in enumerate(self.tables)]
        self.in_flight: list[list[c.Command]] = [[], []]
        self.index = 0

    def apply(self, where: int, *commands: c.Command) -> None:
        self.index += 1
        for action in self.machines[where].apply(self.index, c.Batch(c.FORMAT_VERSION, 1_000 + self.index, commands)):
            if type(action) is a.Ship:
                self.in_flight[action.target].append(c.Ingest(where, action.sequence, action.message))
            elif type(action) is a.SetTimer and action.timer[0] == t.TimerKind.LIMIT:
                self.in_flight[where].append(c.TimerFired(action.due_ms, action.timer))

    def deliver(self, where: int) -> None:
        if self.in_flight[where]:
            self.apply(where, self.in_flight[where].pop(0))

    def ids_with_status(self, status: Status) -> list[bytes]:
        return [row.id for tables in self.tables for _, row in tables.scan(t.INVOCATIONS, b"") if row.status is status]


@pytest.mark.parametrize("seed", range(20))
def test_promoting_waiters_never_exceeds_the_limit_or_loses_a_call(seed: int) -> None:
    rng, world, home = random.Random(seed), World(), partition_of_id(LIMIT, 2)
    ids = [rng.randbytes(8) + number.to_bytes(16, "big") for number in range(CALLS)]
    started: list[bytes] = []
    for step in range(3_000):
        match rng.randrange(6):
            case 0 if len(started) < CALLS:
                started.append(ids[len(started)])
                flow = Flow((USE,), priority=rng.choice((2, 3, 4)))
                world.apply(partition_of_id(started[-1], 2), c.Invoke(started[-1], TARGET, b"", flow=flow))
            case 1 if started and step < 1_000:
                invocation_id = rng.choice(started)  # It may be waiting, running, between the two, or completed.
                world.apply(
                    home, c.LeaveLimit(LIMIT, invocation_id), c.TakeLimit(LIMIT, invocation_id, USE, PRIORITY_RESUMED)
                )
            case 2 if running := world.ids_with_status(Status.INVOKED):
                invocation_id = rng.choice(running)
                world.apply(partition_of_id(invocation_id, 2), c.Effects(invocation_id, 1, ENDED))
            case 3 if started and rng.random() < 0.1:
                invocation_id = rng.choice(started)
                world.apply(partition_of_id(invocation_id, 2), c.Kill(invocation_id))
                world.in_flight[partition_of_id(invocation_id, 2)].append(
                    c.ReleasePermits(invocation_id, ALL_STEPS)
                )  # No thread runs.
            case _:
                world.deliver(rng.randrange(2))
        assert len(world.ids_with_status(Status.INVOKED)) <= 3
    assert len(started) == CALLS
    assert not [row for tables in world.tables for row in tables.scan(t.INVOCATIONS, b"")], "every call completed"
    assert not list(world.tables[home].scan(t.LIMITS, b"")), "every permit was released"


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("number", [0, 1], ids=["calls", "steps"])
def test_each_turn_of_a_fairness_key_goes_to_its_oldest_waiter(seed: int, number: int) -> None:
    rng, world, home = random.Random(seed), World(), partition_of_id(LIMIT, 2)
    ids = (each for each in iter(lambda: rng.randbytes(24), None) if partition_of_id(each, 2) != home)
    waiting: dict[bytes, tuple[str, int]] = {}
    used = 0
    for step in range(600):
        choice = rng.randrange(7) if step < 400 else 0
        if choice > 2:
            requester, key, since_ms = (
                next(ids),
                rng.choice("aab"),
                rng.choice((0, 5, rng.randrange(1_001 + world.index))),
            )
            world.apply(home, c.TakeLimit(LIMIT, requester, USE, 3, key, step=number, since_ms=since_ms))
            waiting[requester] = key, since_ms or 1_000 + world.index
        elif choice == 2 and waiting:
            del waiting[requester := rng.choice(list(waiting))]
            world.apply(home, c.LeaveLimit(LIMIT, requester, number))
        elif used:
            used -= (released := rng.randint(1, used))
            world.apply(home, *[c.LeaveLimit(LIMIT)] * released)
        while world.in_flight[1 - home]:
            served = world.in_flight[1 - home].pop(0).message.id
            assert served == min((each for each in waiting if waiting[each][0] == waiting[served][0]), key=waiting.get)
            del waiting[served]
            used += 1
    assert not waiting
    assert not list(world.tables[home].scan(t.LIMIT_POSITIONS, LIMIT))


def test_keys_take_turns_although_one_step_stayed_while_all_others_left_and_returned() -> None:
    rng, world, home = random.Random(1), World(), partition_of_id(LIMIT, 2)
    ids = (each for each in iter(lambda: rng.randbytes(24), None) if partition_of_id(each, 2) != home)
    keys = dict(zip(ids, "xxx" + "ab" * 10, strict=False))
    world.apply(home, *(c.TakeLimit(LIMIT, each, USE, 3, key, step=1) for each, key in keys.items()))
    leaving = list(keys)[3:-1]
    world.apply(home, *(c.LeaveLimit(LIMIT, each, 1) for each in leaving))
    world.apply(home, *(c.TakeLimit(LIMIT, each, USE, 3, keys[each], step=1, since_ms=1_000) for each in leaving))
    for _ in range(18):
        world.apply(home, c.LeaveLimit(LIMIT))
    assert "".join(keys[each.message.id] for each in world.in_flight[1 - home]) == "xxx" + "ab" * 9


def test_a_partition_takes_a_returning_waiter_only_in_the_format_that_orders_it() -> None:
    request = c.TakeLimit(LIMIT, b"", USE, 3, since_ms=1)
    assert required_format(c.Ingest(0, 1, request)) == RESERVED_STARTS_FORMAT
