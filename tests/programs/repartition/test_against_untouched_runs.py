"""Random programs and scenarios on a simulated node that is repartitioned at random moments, while it is busy.

Each is compared with a run of the same seed that keeps its partitions.
"""

from __future__ import annotations

import asyncio
import logging
import os
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from holdfast import ObjectContext, SharedContext, VirtualObject
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import RestartInvocation
from holdfast_partition_processor.model.ids import PARTITION_KEY_BYTES, partition_of_id
from holdfast_partition_processor.model.invocation import Status
from holdfast_proto.names.identifiers import decode_invocation_id, encode_invocation_id
from tests.durations import short_and_long
from tests.programs.engine_run import attempt
from tests.programs.interpreter import SERVICES, layers
from tests.programs.model import ProgramGenerator, World
from tests.programs.operators import operator, read_all
from tests.programs.pairs import scenario as s
from tests.programs.pairs.drawing import ITERATIONS_MAX, draw
from tests.programs.pairs.history import History, Invocation, root_of
from tests.programs.pairs.rig import Rig, reproducible
from tests.programs.pairs.run import run
from tests.programs.pairs.search import violations_in
from tests.programs.pairs.virtual_loop import VirtualLoop
from tests.programs.repartition.rig import DividingRig, rows_of

FIRST_SEED = int(os.environ.get("HOLDFAST_SEED", "1"))
LONG_SEEDS = 40
PROGRAMS, DIARIES = 20, 6
SYNC_SECONDS = 0.001
SECONDS_MAX = 10_000
ORDER_SECONDS = 1
"""A command that was sent to a stopped node fails after this time, and its step is retried."""


@pytest.fixture(autouse=True)
def quiet_and_counted_afresh(caplog):
    caplog.set_level(logging.CRITICAL, "holdfast")
    DividingRig.divided.clear()


def check_coverage(seeds: int, *tables: t.Table[Any]) -> None:
    """A long search must have met rows of these tables at its cuts."""
    print(+DividingRig.divided)
    assert DividingRig.divided[t.INVOCATIONS.name]
    assert seeds < LONG_SEEDS or all(DividingRig.divided[table.name] for table in tables)


# ---------------------------------------------------------------- programs

diary = VirtualObject("diary")


@diary.handler
async def write(ctx: ObjectContext, count: int) -> int:
    lines = ctx.state_list("lines", int)
    lines.extend(range(count))
    lines.keep_last(300)
    return sum(await lines.last(300))


@diary.shared
async def read_slowly(ctx: SharedContext) -> bool:
    """The replay after the sleep needs the items, although they are removed meanwhile."""
    lines = await ctx.state_list("lines", int).last(300)
    total = await ctx.run(add_up, lines)
    await ctx.sleep(100)
    return total == sum(lines) > 0


async def add_up(numbers: list[int]) -> int:
    return sum(numbers)


class RigOperator:
    rig: Rig

    async def kill(self, id: str) -> None:
        await asyncio.wait_for(self.rig.kill(id), ORDER_SECONDS)

    async def restart(self, id: str, share: float) -> str:
        raw_id, processors = decode_invocation_id(id), self.rig._node.processors
        row = processors[partition_of_id(raw_id, len(processors))].storage.get_invocation(t.sortable_id(raw_id))
        new_id = raw_id[:PARTITION_KEY_BYTES] + os.urandom(len(raw_id) - PARTITION_KEY_BYTES)
        restart = RestartInvocation(raw_id, new_id, int(share * row.output_index), row.deployment)
        await asyncio.wait_for(self.rig._submit(lambda _: restart, id), ORDER_SECONDS)
        return encode_invocation_id(new_id)

    async def signal(self, id: str, name: str, value: int, idempotency_key: str) -> None:
        await self.rig.client.signal(id, name, value, idempotency_key=idempotency_key)

    async def read(self, id: str) -> list[Any]:
        return await read_all(self.rig.client.invocation(id).stream())


async def run_programs(seed: int, kind: type[Rig], cuts: int) -> tuple[list[Any], dict[bytes, Any]]:
    """Return the programs' results and the objects' counts, which are checked against the model."""
    rng, operators = Random(seed), RigOperator()
    generator, model = ProgramGenerator(rng, rng.choice((3, 30))), World()
    programs = [(rng.random() < 0.3, generator.key(), generator.program()) for _ in range(PROGRAMS)]
    lengths = [[rng.randrange(2, 400) for _ in range(3)] for _ in range(DIARIES)]
    scenario = s.Scenario(
        seed=seed, partitions=rng.randint(1, 3), sync_seconds=SYNC_SECONDS, has_codec=False,
        inactivity_seconds=rng.choice((0, 60)), scope_at_once=1, versions=(), schedules=(), timeline=(),
    )  # fmt: skip
    rig = operators.rig = kind(asyncio.get_running_loop(), scenario, None, {operator: lambda: operators})

    async def play() -> list[Any]:
        await rig.deploy([*SERVICES, diary], take_over=False)
        client, handles = rig.client, []
        for key, (first, second, _) in enumerate(lengths):
            await client.call(write[str(key)], first)
            handles.append(await client.send(read_slowly[str(key)]))
            await asyncio.sleep(1)
            handles.append(await client.send(write[str(key)], second))
        sending = (client.send(layers[0].program(lazily, key), program) for lazily, key, program in programs)
        handles += await asyncio.gather(*sending)
        for _ in range(cuts):
            await asyncio.sleep(rng.choice((0, 0, rng.randrange(30))) + rng.uniform(0, 20 * SYNC_SECONDS))
            await rig.restart_node(rng.choice((0, 5)))
        results = [await attempt(handle) for handle in handles]
        results += [await client.call(write[str(key)], last) for key, (_, _, last) in enumerate(lengths)]
        while True:
            await asyncio.sleep(10)
            if all(row.status is Status.COMPLETED for *_, row in rows(t.INVOCATIONS)) and not rows(t.OUTBOX):
                return results

    def rows(table: t.Table[Any]) -> list[tuple[bytes, bytes, Any]]:
        return [row for each in rig._node.processors.values() for row in rows_of(each.storage, table)]

    try:
        playing = asyncio.create_task(asyncio.wait_for(play(), SECONDS_MAX))
        [ended], _ = await asyncio.wait([playing, rig.failure], return_when=asyncio.FIRST_COMPLETED)
        results = ended.result()
        counts = {group: int(value) for group, name, value in rows(t.STATE) if name == b"count"}
        assert not [*rows(t.LOCKS), *rows(t.INBOX), *rows(t.RUNNING), *rows(t.LIST_READERS)]
    finally:
        rig.close()
    assert results[2 * DIARIES : -DIARIES] == [model.outcome(0, key, program) for _, key, program in programs]
    return results, {group: count for group, count in counts.items() if count}


def outcome_of_programs(seed: int, kind: type[Rig], cuts: int) -> tuple[list[Any], dict[bytes, Any]]:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner, reproducible(seed, runner.get_loop()):
        return runner.run(run_programs(seed, kind, cuts))


@pytest.mark.slow
@pytest.mark.timeout(1_200)
@short_and_long("seeds", 2, LONG_SEEDS)
def test_random_programs_have_the_results_and_the_state_of_an_untouched_run(seeds):
    for seed in range(FIRST_SEED, FIRST_SEED + seeds):
        print(f"HOLDFAST_SEED={seed}")
        assert outcome_of_programs(seed, DividingRig, cuts=2) == outcome_of_programs(seed, Rig, cuts=0)
    check_coverage(seeds, t.OUTBOX, t.INBOX, t.TIMERS, t.LIST_ITEMS, t.LIST_READERS, t.PROMISES, t.EXPIRING, t.STREAMS)


# ---------------------------------------------------------------- scenarios with limits, schedules and operators


def with_cut(scenario: s.Scenario) -> s.Scenario:
    """Restart the node some iterations after one of the calls."""
    rng, timeline = Random(scenario.seed), list(scenario.timeline)
    position = rng.choice([number for number, each in enumerate(timeline) if isinstance(each.action, s.Send)])
    timeline.insert(position + 1, s.Planned(timeline[position].second, rng.randrange(ITERATIONS_MAX), s.NodeDown(0)))
    return replace(scenario, timeline=tuple(timeline))


def has_one_outcome(operation: s.AnyOperation) -> bool:
    """Return whether an operation's result depends neither on its order among others, nor on when a crash comes."""
    if isinstance(operation, s.Invoke):
        return all(map(has_one_outcome, operation.callee.operations))
    if isinstance(operation, s.Work):
        return not (operation.at_most_once or operation.late) and operation.attempts_max is None
    return not isinstance(operation, s.Get | s.Poll | s.Drain)


def is_disturbed(invocation: Invocation) -> bool:
    """Return whether it failed, was cancelled, or had to repeat a step. A step's result counts its executions."""
    steps = [each.index for each in invocation.executions if not each.fails]
    is_interrupted = any(each.outcome == "interrupted" for each in invocation.executions)
    return (
        bool(invocation.failure) or invocation.cancelled is not None or is_interrupted or len(steps) > len(set(steps))
    )


def results_of(history: History) -> dict[str, Any]:
    """Return the results that no race decides. The models judge the others."""
    disturbed = {root_of(name) for name, _, each in history.calls() if is_disturbed(each)}
    return {
        name: each.results
        for name, call, each in history.calls()
        if root_of(name) not in disturbed and all(map(has_one_outcome, call.operations))
    }


@pytest.mark.slow
@pytest.mark.timeout(1_200)
@short_and_long("seeds", 4, LONG_SEEDS)
def test_limits_queues_and_schedules_keep_their_guarantees(seeds):
    compared = 0
    for seed in range(FIRST_SEED, FIRST_SEED + seeds):
        print(f"HOLDFAST_SEED={seed}")
        scenario = with_cut(draw(seed))
        history = run(scenario, DividingRig)
        assert not violations_in(history)
        divided, untouched = results_of(history), results_of(run(scenario))
        names = divided.keys() & untouched.keys()
        assert {name: divided[name] for name in names} == {name: untouched[name] for name in names}
        compared += len(names)
    assert compared > seeds
    check_coverage(seeds, t.OUTBOX, t.LIMITS, t.LIMIT_QUEUE, t.SCHEDULES, t.STEP_DECLARATIONS, t.STEP_RECORDS)
