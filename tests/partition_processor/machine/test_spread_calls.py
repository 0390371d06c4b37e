"""Calls under a limit share its partition only if the limit is tight, and the limit holds wherever they are."""

from __future__ import annotations

import random

import pytest

from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import action as a
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import SPREAD_CALLS_FORMAT
from holdfast_partition_processor.model.ids import colocate_with_limit, limit_id, partition_of_id
from holdfast_partition_processor.model.limits.flow import TIGHT_AT_ONCE, Flow, Limit, Use
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType

PARTITIONS, CALLS = 4, 200
FRESH = bytes(range(24))
CALLER = c.Target("batch", "run", None, c.HandlerType.SERVICE)
CALLEE = c.Target("greeter", "greet", None, c.HandlerType.SERVICE)
OUTPUT = pb.OutputCommandMessage(value=pb.Value(content=b"1")).SerializeToString()
ENDED = c.StoredFrame(MessageType.OUTPUT, OUTPUT), c.StoredFrame(MessageType.END, b"")


@pytest.mark.parametrize(
    ("limit", "is_tight"),
    [
        (Limit(), False),
        (Limit(0), True),
        (Limit(31), True),
        (Limit(32), False),
        (Limit(None, 5_999, 60_000), True),
        (Limit(None, 100, 1_000), False),
        (Limit(1_000, 1, 1_000), True),
        (Limit(1, 1_000, 1_000), True),
    ],
)
def test_only_a_tight_limit_decides_a_calls_partition(limit: Limit, is_tight: bool) -> None:
    for use in (Use("bank", limit), Use("bank", Limit(5), rule=limit)):
        assert colocate_with_limit(FRESH, Flow((use,))) == (limit_id("bank") if is_tight else FRESH)[:8] + FRESH[8:]


def test_a_tenants_tight_limit_spreads_the_calls_under_a_wide_shared_one() -> None:
    flow = Flow((Use("tenant:7", Limit(2)), Use("model", Limit(500))))
    assert colocate_with_limit(FRESH, flow)[:8] == limit_id("tenant:7")[:8]


@pytest.mark.parametrize(("format", "partitions_used"), [(SPREAD_CALLS_FORMAT - 1, 1), (SPREAD_CALLS_FORMAT, 4)])
def test_a_handlers_calls_are_spread_once_all_replicas_agree_and_fill_the_limit_exactly(
    format: int, partitions_used: int
) -> None:
    rng, tables = random.Random(1), [MemoryStorage() for _ in range(PARTITIONS)]
    machines = [StateMachine(each, number, PARTITIONS) for number, each in enumerate(tables)]
    in_flight: list[list[c.Command]] = [[] for _ in tables]
    running: list[bytes] = []
    started: list[bytes] = []
    index = most = 0

    def apply(where: int, command: c.Command) -> None:
        nonlocal index
        index += 1
        for action in machines[where].apply(index, c.Batch(format, 1_000 + index, (command,))):
            if type(action) is a.Ship:
                in_flight[action.target].append(c.Ingest(where, action.sequence, action.message))
            elif type(action) is a.SetTimer and action.timer[0] == t.TimerKind.LIMIT:
                in_flight[where].append(c.TimerFired(action.due_ms, action.timer))
            elif type(action) is a.StartAttempt and action.invocation.target == CALLEE:
                running.append(action.invocation.id)
                started.append(action.invocation.id)

    resolved = c.ResolvedCall(CALLEE, flow=Flow((Use("greeter", Limit(TIGHT_AT_ONCE)),)))
    apply(0, c.Invoke(FRESH, CALLER, b""))
    for number in range(1, CALLS + 1):
        send = pb.OneWayCallCommandMessage(
            service_name="greeter", handler_name="greet", invocation_id_notification_idx=number
        )
        apply(0, c.Effects(FRESH, 1, (c.StoredFrame(MessageType.ONE_WAY_CALL, send.SerializeToString(), resolved),)))
    while running or any(in_flight):
        most = max(most, len(running))
        if in_flight[where := rng.randrange(PARTITIONS)]:
            apply(where, in_flight[where].pop(0))
        elif running and rng.random() < 0.1:
            ending = running.pop(rng.randrange(len(running)))
            apply(partition_of_id(ending, PARTITIONS), c.Effects(ending, 1, ENDED))
    assert most == TIGHT_AT_ONCE
    assert len(set(started)) == len(started) == CALLS
    assert len({partition_of_id(each, PARTITIONS) for each in started}) == partitions_used
