"""Rules that change while calls wait in several partitions, and queues that format 2 left behind."""

from __future__ import annotations

import random

import pytest

from holdfast_partition_processor.machine.limits.rules import DECLARATION_RETENTION_MS
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.ids import limit_id, partition_of_id
from holdfast_partition_processor.model.invocation import Status
from holdfast_partition_processor.model.limits.flow import ALL_STEPS, Flow, Limit, LimitRules, Use
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType
from tests.partition_processor.machine.test_limit_queue import ENDED, TARGET, World

NAMES = ("model", "bank", "tenant:a", "tenant:b")
RUN = c.StoredFrame(MessageType.RUN, pb.RunCommandMessage(result_completion_id=1).SerializeToString())


def rules(version: int, sizes: dict[str, int], names: tuple[str, ...]) -> c.UpdateLimitRules:
    declared = tuple((name, Limit(size)) for name, size in sizes.items())
    return c.UpdateLimitRules(LimitRules(version, (), declared, (("greeter/greet", names),)))


def rows(world: World, table):
    return [row for tables in world.tables for _, row in tables.scan(table, b"")]


def publish(world: World, command: c.UpdateLimitRules) -> None:
    """Do what the leaders do after a change of the catalog."""
    for where in (0, 1):
        world.apply(where, command)
        in_use = [limit for limit, _ in world.tables[where].scan(t.LIMITS, b"")]
        world.apply(where, *[c.ChangeLimit(limit, command.rules.version, None) for limit in in_use])


@pytest.mark.parametrize("seed", range(10))
def test_no_permit_is_lost_or_granted_beyond_the_current_rule(seed: int) -> None:
    rng, world = random.Random(seed), World()
    assert {partition_of_id(limit_id(name), 2) for name in NAMES} == {0, 1}
    version, sizes, killed = 1, dict.fromkeys(NAMES, 2), []
    publish(world, rules(version, sizes, NAMES[:1]))
    for step in range(4_000):
        used = {state.name: state.used for state in rows(world, t.LIMITS)}
        running = [row for row in rows(world, t.INVOCATIONS) if row.status is Status.INVOKED]
        is_busy, choice = step < 1_000, rng.randrange(12)
        if choice == 0 and is_busy:
            invocation_id = rng.randbytes(24)
            stale = Flow((Use(rng.choice(NAMES), Limit(rng.choice((0, 99)))),))
            world.apply(partition_of_id(invocation_id, 2), c.Invoke(invocation_id, TARGET, b"", flow=stale))
        elif (choice == 1 and is_busy and rng.random() < 0.3) or step == 1_000:
            version, sizes = version + 1, {name: rng.randint(not is_busy, 3) for name in NAMES}
            publish(world, rules(version, sizes, tuple(rng.sample(NAMES, rng.randint(0, 3)))))
        elif choice == 2 and running:
            row = rng.choice(running)
            where = partition_of_id(row.id, 2)
            match rng.randrange(4):
                case 0:
                    world.apply(where, c.Effects(row.id, row.attempt, ENDED))
                case 1:
                    failed = c.AttemptFailed(row.id, row.attempt, c.Failure(500, "down"), c.Pause())
                    world.apply(where, failed, c.ResumeInvocation(row.id))
                case 2:
                    world.apply(where, c.WithdrawAttempt(row.id, row.attempt, row.incarnation))
                case _:
                    world.apply(where, c.Effects(row.id, row.attempt, (RUN,)), c.Kill(row.id))
                    killed.append(row.id)
            continue  # A retained permit may exceed the limit until the original is released.
        elif choice == 3 and killed:
            invocation_id = killed.pop(0)
            world.apply(partition_of_id(invocation_id, 2), c.ReleasePermits(invocation_id, ALL_STEPS))
        else:
            where = rng.randrange(2)
            next_up = world.in_flight[where][:1]
            world.deliver(where)
            if next_up and isinstance(getattr(next_up[0], "message", None), c.RetainPermit):
                continue
        for state in rows(world, t.LIMITS):
            assert state.used <= max(sizes[state.name], used.get(state.name, 0)), (step, state)
    assert [rows(world, table) for table in (t.INVOCATIONS, t.LIMITS, t.RETAINED_PERMITS)] == [[], [], []]


def test_queues_of_format_2_keep_their_limits_when_the_rules_arrive() -> None:
    world = World()
    for name, step in (("model", 0), ("bank", 1)):
        limit, use = limit_id(name), Use(name, Limit(1), None, 3)
        home = partition_of_id(limit, 2)
        elsewhere = b"\x00" if home else b"\xff"
        takes = [c.TakeLimit(limit, elsewhere * 23 + bytes((number,)), use, 3, step=step) for number in range(4)]
        world.machines[home].apply(1, c.Batch(2, 1_000, tuple(takes)))
    publish(world, rules(7, {"model": 2}, ("model",)))
    assert {state.name: (state.used, state.waiting) for state in rows(world, t.LIMITS)} == {
        "model": (2, 2),
        "bank": (1, 3),
    }


def test_declarations_of_steps_do_not_pile_up() -> None:
    world = World()
    publish(world, rules(1, {}, ()))
    for number in range(400):
        use = Use(f"user:{number}", Limit(1), None, 1)
        limit = limit_id(use.name)
        home = partition_of_id(limit, 2)
        invocation_id = (b"\x00" if home else b"\xff") * 24
        commands = c.TakeLimit(limit, invocation_id, use, 3, step=1), c.LeaveLimit(limit)
        world.machines[home].apply(10 + number, c.Batch(3, number * DECLARATION_RETENTION_MS // 10, commands))
    assert 10 <= len(rows(world, t.STEP_DECLARATIONS)) < 40
