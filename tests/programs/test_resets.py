"""Random orders fail, are cancelled, killed and paused, and are reset until they succeed.

Meanwhile the app crashes and is deployed again, and the node is lost and restored with more partitions. Whatever the
reset points were, each item of an order must end up paid exactly once, at a bank that ignores repeated references.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import Any
from uuid import UUID

import pytest

from holdfast import Context, Service, TerminalError, Workflow, WorkflowContext, saga
from holdfast_cluster.admin.invocations import resetting
from holdfast_cluster.routing.admin_error import AdminError
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import Cancel
from holdfast_partition_processor.model.ids import partition_of_id
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_proto import admin_pb2
from holdfast_proto.identifiers import decode_invocation_id
from tests.durations import short_and_long
from tests.programs.pairs import scenario as s
from tests.programs.pairs.rig import reproducible
from tests.programs.pairs.virtual_loop import VirtualLoop
from tests.programs.repartition.rig import DividingRig, rows_of

FIRST_SEED = int(os.environ.get("HOLDFAST_SEED", "1"))
ORDERS, DISTURBED_ROUNDS, ROUNDS_MAX = 6, 25, 90
_HARMLESS = r"(((ship|mail) \(entry \d+\),? )+(and \d+ more )?has no undo of its own|an awakeable keeps)[^;]*"
MAY_BE_REPEATED = re.compile(rf"unsafe: {_HARMLESS}(; and {_HARMLESS})?$")
"""A refusal whose only doubts are about steps that do no harm when they run again, or answers that pay for nothing."""
Program = list[list[Any]]


@dataclass
class World:
    seen: set[UUID] = field(default_factory=set)
    paid: dict[UUID, str] = field(default_factory=dict)
    broken: set[str] = field(default_factory=set)
    mailed: dict[str, str] = field(default_factory=dict)
    """The latest awakeable of each question."""


world = World()


class Cipher:
    """Gives different bytes each time, as a real cipher does."""

    def encode(self, data: bytes) -> bytes:
        return os.urandom(4) + data[::-1]

    def decode(self, data: bytes) -> bytes:
        return data[4:][::-1]


async def charge(item: str, reference: UUID) -> None:
    if reference not in world.seen:
        world.seen.add(reference)
        world.paid[reference] = item
    await asyncio.sleep(0.5)


async def refund(reference: UUID) -> None:
    await asyncio.sleep(0.5)
    world.seen.add(reference)
    world.paid.pop(reference, None)


async def ship(item: str) -> None:
    if item in world.broken:
        raise TerminalError(f"{item} is broken")


async def mail(item: str, awakeable: str) -> None:
    world.mailed[item] = awakeable


def services() -> tuple[list[Any], Any]:
    orders, parts = Workflow("orders"), Service("parts")

    async def run(ctx: Context, program: Program, undos: Any = None) -> None:
        for name, item, *rest in program:
            if name == "charge":
                reference = ctx.uuid()
                if undos is not None:
                    undos.undo(refund, reference)
                await ctx.run(charge, item, reference)
            elif name == "ship":
                await ctx.run(ship, item)
            elif name == "sleep":
                await ctx.sleep(*rest)
            elif name == "ask":
                answer = ctx.awakeable(str)
                await ctx.run(mail, item, answer.id)
                assert await answer == item
            elif name == "saga":
                async with saga(ctx) as steps:
                    await run(ctx, rest[0], steps)
            elif name == "call":
                await ctx.call(part, rest[0])
            else:
                await asyncio.gather(*(run(ctx, [each]) for each in rest[0]))

    @parts.handler
    async def part(ctx: Context, program: Program) -> None:
        await run(ctx, program)

    @orders.main
    async def place(ctx: WorkflowContext, stages: list[Program]) -> int:
        for command in stages[0]:
            await run(ctx, [command])
            ctx.set("done", await ctx.get("done", int, 0) + 1)
        return await ctx.checkpoint(stages[1:]) if stages[1:] else await ctx.get("done", int, 0)

    return [orders, parts], place


class Generator:
    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._count = 0
        self.charges: list[str] = []

    def program(self, depth: int, names: tuple[str, ...] = ()) -> Program:
        names = names or ("charge", "charge", "ship", "sleep", "ask", *(("saga", "call", "together") if depth else ()))
        return [self._command(self._rng.choice(names), depth) for _ in range(self._rng.randint(1, 4))]

    def _command(self, name: str, depth: int) -> list[Any]:
        self._count += 1
        item = f"item {self._count}."
        if name == "charge":
            self.charges.append(item)
        elif name == "ship":
            world.broken.add(item)
        elif name == "sleep":
            return [name, item, self._rng.randint(1, 8)]
        elif name == "call":
            return [name, item, self.program(depth - 1)]
        elif name in ("saga", "together"):
            return [name, item, self.program(0)]
        return [name, item]


class Operator:
    def __init__(self, rig: DividingRig, rng: Random, outcomes: Counter[str]) -> None:
        self._rig, self._rng, self._outcomes = rig, rng, outcomes
        self.refusals: dict[str, str] = {}
        self.forced: set[str] = set()
        """The orders that could only go on with force, after a warning that they may pay twice."""

    def row(self, id: str) -> Invocation:
        raw_id, processors = decode_invocation_id(id), self._rig._node.processors
        return processors[partition_of_id(raw_id, len(processors))].invocation(raw_id)

    async def reset(self, id: str, may_choose: bool, force: bool = False) -> None:
        rig, row = self._rig, self.row(id)
        if row.failure is not None and MAY_BE_REPEATED.search(row.failure.message):  # A callee is never forced.
            callee = re.findall(r"(inv_\w+) was not reset", row.failure.message)[-1]
            if self.row(callee).failure is not None:
                await self.reset(callee, may_choose=False, force=True)
        entry = self._rng.randint(1, row.journal_length) if may_choose and self._rng.random() < 0.5 else ""
        refusal = "" if entry else self.refusals.pop(id, "")
        if "got further" in refusal:
            self.forced.add(id)
        force = force or "got further" in refusal or bool(MAY_BE_REPEATED.search(refusal))
        request = admin_pb2.ResetInvocationRequest(id=id, from_step=str(entry), force=force)
        processor = rig._node.processors[partition_of_id(row.id, len(rig._node.processors))]
        try:
            done = await rig._in_node(lambda: resetting.reset(processor, rig._node._catalog, row, request))
        except AdminError as refused:
            if not entry:
                self.refusals[id] = refused.message
            self._outcomes["refused"] += 1
        else:
            self._outcomes.update([row.status.name, *["renewed"] * done.new_references])
            self._outcomes["after a checkpoint"] += row.checkpoints > 0

    async def disturb(self, id: str) -> None:
        match self._rng.randrange(9):
            case 0 | 1:
                await self._rig.kill(id)
            case 2 | 3 if not self.row(id).cancelled_ms:
                await self._rig._submit(Cancel, id)
            case 4 | 5:
                await self._rig.pause(id, True)
            case 6:
                self._rig.kill_app()
            case 7:
                await self._rig.restart_node(self._rng.choice((0, 2)))
            case 8 if len(self._rig._node._catalog.deployments) < 4:
                await self._rig.deploy(services()[0], take_over=False)


async def play(rig: DividingRig, rng: Random, outcomes: Counter[str]) -> None:
    served, place = services()
    await rig.deploy(served, take_over=False)
    generator, operator = Generator(rng), Operator(rig, rng, outcomes)
    orders = [[generator.program(2) for _ in range(rng.randint(1, 2))] for _ in range(ORDERS)]
    handles = [await rig.client.send(place[f"o{number}"], stages) for number, stages in enumerate(orders)]
    for round in range(ROUNDS_MAX):
        await asyncio.sleep(rng.uniform(0, 2))
        is_disturbed, unfinished = round < DISTURBED_ROUNDS, []
        for id in (handle.id for handle in handles):
            row = operator.row(id)
            if row.failure is not None or row.status is Status.PAUSED:
                world.broken -= {each for each in world.broken if row.failure and each in row.failure.message}
                await operator.reset(id, may_choose=is_disturbed)
            if row.failure is not None or row.status is not Status.COMPLETED:
                unfinished.append(id)
        if not unfinished:
            break
        for item, awakeable in list(world.mailed.items()):
            with suppress(TerminalError):
                await rig.client.resolve_awakeable(awakeable, item)
        if is_disturbed:
            await operator.disturb(rng.choice(unfinished))
    stuck = [(operator.row(id).status.name, operator.row(id).failure, operator.refusals.get(id)) for id in unfinished]
    assert not stuck, "\n".join(map(str, stuck))
    paid, forced = (
        Counter(world.paid.values()),
        [orders[n] for n, each in enumerate(handles) if each.id in operator.forced],
    )
    assert set(paid) == set(generator.charges)
    assert all(count == 1 or item in str(forced) for item, count in paid.items())
    assert [await handle.result() for handle in handles] == [sum(map(len, stages)) for stages in orders]
    await asyncio.sleep(30)
    for processor in rig._node.processors.values():
        assert all(row.status is Status.COMPLETED for *_, row in rows_of(processor.storage, t.INVOCATIONS))


async def run_seed(seed: int, outcomes: Counter[str]) -> None:
    rng = Random(seed)
    scenario = s.Scenario(
        seed=seed, partitions=rng.randint(1, 3), sync_seconds=0.001, has_codec=seed % 2 == 0,
        inactivity_seconds=rng.choice((0, 60)), scope_at_once=1, versions=(), schedules=(), timeline=(),
    )  # fmt: skip
    rig = DividingRig(asyncio.get_running_loop(), scenario, Cipher() if scenario.has_codec else None)
    playing = asyncio.ensure_future(play(rig, rng, outcomes))
    try:
        done, _ = await asyncio.wait((playing, rig.failure), return_when=asyncio.FIRST_COMPLETED)
        done.pop().result()
    finally:
        playing.cancel()
        rig.close()


@pytest.mark.slow
@pytest.mark.timeout(1_200)
@short_and_long("seeds", 3, 60)
def test_each_item_is_paid_once_whatever_is_reset(seeds: int, caplog: pytest.LogCaptureFixture) -> None:
    global world
    caplog.set_level(logging.CRITICAL, "holdfast")
    outcomes: Counter[str] = Counter()
    for seed in range(FIRST_SEED, FIRST_SEED + seeds):
        print(f"HOLDFAST_SEED={seed}")
        world, loop = World(), VirtualLoop()
        with reproducible(seed, loop), asyncio.Runner(loop_factory=lambda loop=loop: loop) as runner:
            runner.run(run_seed(seed, outcomes))
    assert all(outcomes[each] for each in ("COMPLETED", "PAUSED", "renewed", "refused", "after a checkpoint")), outcomes
