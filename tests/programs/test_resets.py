"""Random orders fail, are cancelled, killed and paused, and are resumed, reset or run anew until they succeed.

An operator does that through the client, and lists them. Meanwhile the app crashes and is deployed again, and the node
is killed. With `DividingRig`, it comes back from a restore with more partitions. Whatever the reset points were, each
item of an order must end up paid exactly once, at a bank that ignores repeated references.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any
from uuid import UUID

import pytest

from holdfast import Context, IngressError, InvocationInfo, Service, TerminalError, Workflow, WorkflowContext, saga
from holdfast_partition_processor.machine.retention import kept_failures
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.ids import partition_of_id
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_proto.names.identifiers import decode_invocation_id
from tests.durations import short_and_long
from tests.programs.pairs import scenario as s
from tests.programs.pairs.rig import Rig, reproducible
from tests.programs.pairs.virtual_loop import VirtualLoop
from tests.programs.repartition.rig import DividingRig, rows_of

FIRST_SEED = int(os.environ.get("HOLDFAST_SEED", "1"))
ORDERS, DISTURBED_ROUNDS, ROUNDS_MAX = 6, 25, 90
_REPEATABLE = r"((ship|mail) \(entry \d+\),? )+(and \d+ more )?has no undo of its own"
_INTERRUPTED = r"(\w+ \(entry \d+\),? )+(and \d+ more )?has no outcome"  # A forced reset keeps a charge's reference.
_HARMLESS = rf"({_REPEATABLE}|{_INTERRUPTED}|an awakeable keeps|[^;]* is kept, and would not be done again)[^;]*"
MAY_BE_REPEATED = re.compile(rf"unsafe: {_HARMLESS}(; and {_HARMLESS})*\. This reset would ")
"""A refusal whose doubts don't apply here: these steps may run again, no answer pays, and each undo has one step."""
ACTIONS = ("status", "list", "cancel", "kill", "pause", "resume", "reset", "rerun")
CONDITIONS = ("cancellation", "checkpoint", "redeployment", "lost node", "restore")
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

    def stages(self) -> list[Program]:
        return [self.program(2) for _ in range(self._rng.randint(1, 2))]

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


@dataclass
class Order:
    run: Any  # The workflow's handler, with its key.
    id: str
    stages: list[Program]
    earlier_runs: int = 0
    met: set[str] = field(default_factory=set)
    """The `CONDITIONS` that it has been through."""
    refusal: str = ""
    """Why the last reset from the default step was refused."""
    is_forced: bool = False
    """Whether it could only go on with force, after a warning that it may pay twice."""


class Operator:
    """Acts through the client. ``outcomes`` counts each action with each condition that its order has been through."""

    def __init__(self, rig: Rig, rng: Random, outcomes: Counter[str]) -> None:
        self._rig, self._client, self._rng, self._outcomes = rig, rig.client, rng, outcomes
        self._token: str | None = None
        self._listed: list[str] = []
        self._renewed: set[str] = set()  # The orders that were reset or run anew during the current listing.
        self.generator = Generator(rng)
        self.orders: list[Order] = []
        self.abandoned: list[Order] = []
        """The failed runs that a new run has replaced."""

    def row(self, id: str) -> Invocation:
        raw_id, processors = decode_invocation_id(id), self._rig._node.processors
        return processors[partition_of_id(raw_id, len(processors))].invocation(raw_id)

    def _count(self, action: str, order: Order) -> None:
        row = self.row(order.id)
        order.met.update(["checkpoint"] * bool(row.checkpoints), ["cancellation"] * bool(row.cancelled_ms))
        self._outcomes.update(f"{action} and {condition}" for condition in order.met)

    async def place(self, run: Any) -> None:
        stages = self.generator.stages()
        self.orders.append(Order(run, (await self._client.send(run, stages)).id, stages))

    async def status(self, order: Order) -> InvocationInfo:
        self._count("status", order)
        info = await self._client.status(self._rng.choice((order.id, order.run)))
        assert (info.id, len(info.earlier_runs)) == (order.id, order.earlier_runs)
        return info

    async def list_a_page(self) -> None:
        """Continue a listing, whose pages are far enough apart for anything to happen between them."""
        if self._token is None:
            self._listed, self._renewed = [], set()
        page = await self._client.invocations_page(service="orders", size=2, token=self._token)
        self._listed += [each.id for each in page.invocations if each.unconsumed is None]
        for each in page.invocations:
            if each.unconsumed is not None:
                await self._check_message(each)
        self._token = page.next_token
        for order in self.orders:
            if order.id in self._listed[-len(page.invocations) :]:
                self._count("list", order)
        if self._token is None:
            ids = {order.id for order in self.orders}
            assert len(set(self._listed)) == len(self._listed), "none is repeated"
            assert ids - self._renewed <= set(self._listed) <= ids, "none is skipped, and no earlier run is listed"

    async def _check_message(self, info: InvocationInfo) -> None:
        """An answer that came too late, or to an awakeable that a reset has dropped, is listed with its value."""
        assert info.unconsumed is not None
        assert (info.unconsumed.kind, info.status) == ("answer", "failed")
        assert await self._client.unconsumed_value(info.id, str) in world.mailed
        with pytest.raises(IngressError, match="can't be run"):
            await self._client.reset(info.id, force=True)

    async def rerun(self, order: Order) -> None:
        """Two callers ask for a new run at once. It has new items, which are paid only if its references are new."""
        self._count("rerun", order)
        stages, failure = self.generator.stages(), self.row(order.id).failure
        sends = [self._client.send(order.run, stages, rerun_failed=True) for _ in range(2)]
        first, second = await asyncio.gather(*sends, return_exceptions=True)
        if isinstance(first, IngressError):
            assert first.code == 409
            assert failure is not None
            assert re.search("killed|undo", failure.message), "a run that has undone its work is replaced"
            self.generator.charges = [each for each in self.generator.charges if each not in str(stages)]
            return
        assert not any(isinstance(each, BaseException) for each in (first, second))
        self.abandoned.append(replace(order))
        order.stages, order.earlier_runs, order.refusal, order.is_forced = stages, 1, "", False
        self._renewed.add(order.id)

    async def resume(self, order: Order) -> None:
        self._count("resume", order)
        await self._client.resume(order.run, on=self._rng.choice(("keep", "latest")))
        assert self.row(order.id).status is not Status.PAUSED

    async def reset(self, order: Order, may_choose: bool) -> None:
        row = self.row(order.id)
        await self._reset_callees(row)
        entry = self._rng.randint(1, row.journal_length) if may_choose and self._rng.random() < 0.5 else None
        refusal = "" if entry else order.refusal
        order.is_forced |= "got further" in refusal
        force = "got further" in refusal or bool(MAY_BE_REPEATED.search(refusal))
        self._count("reset", order)
        try:
            done = await self._client.reset(order.run, from_step=entry, force=force)
        except IngressError as refused:
            if refused.code not in (400, 409):
                raise
            order.refusal = order.refusal if entry else refused.message
            self._outcomes["refused"] += 1
        else:
            order.refusal, order.earlier_runs = "", order.earlier_runs + 1
            self._renewed.add(order.id)
            self._outcomes.update([row.status.name, *["renewed"] * done.new_references])
            self._outcomes["after a checkpoint"] += row.checkpoints > 0

    async def _reset_callees(self, row: Invocation) -> None:
        """A reset never forces a callee, so that is done here."""
        if row.failure is not None and MAY_BE_REPEATED.search(row.failure.message):
            callee = re.findall(r"(inv_\w+) was not reset", row.failure.message)[-1]
            if self.row(callee).failure is not None:
                await self._reset_callees(self.row(callee))
                with unless_refused():
                    await self._client.reset(callee, force=True)

    async def disturb(self, unfinished: list[Order]) -> None:
        rig, order, partitions = self._rig, self._rng.choice(unfinished), len(self._rig._node.processors)
        action = self._rng.choice((*2 * ("kill", "cancel", "pause", "node"), "app", "deploy"))
        if action == "app":
            rig.kill_app()
        elif action == "node":
            await rig.restart_node(self._rng.choice((0, 2)))
            for each in unfinished:
                each.met.add("lost node" if partitions == len(rig._node.processors) else "restore")
        elif action == "deploy" and len(rig._node._catalog.deployments) < 4:
            await rig.deploy(services()[0], take_over=False)
            for each in unfinished:
                each.met.add("redeployment")
        elif action in ("kill", "pause") or (action == "cancel" and not self.row(order.id).cancelled_ms):
            with unless_refused():  # It has ended meanwhile.
                await getattr(self._client, action)(order.run)
                self._count(action, order)
                row = self.row(order.id)
                assert action != "kill" or row.failure is not None
                assert action != "cancel" or row.cancelled_ms or row.status is Status.COMPLETED


@contextmanager
def unless_refused() -> Iterator[None]:
    try:
        yield
    except IngressError as error:
        if error.code != 409:
            raise


async def play(rig: Rig, rng: Random, outcomes: Counter[str]) -> None:
    served, place = services()
    await rig.deploy(served, take_over=False)
    operator = Operator(rig, rng, outcomes)
    for number in range(ORDERS):
        await operator.place(place[f"o{number}"])
    for round in range(ROUNDS_MAX):
        await asyncio.sleep(rng.uniform(0, 2))
        is_disturbed, unfinished = round < DISTURBED_ROUNDS, []
        await operator.list_a_page()
        for order in operator.orders:
            info = await operator.status(order)
            if info.error is not None:
                world.broken -= {each for each in world.broken if each in info.error.message}
            if info.status == "failed" and is_disturbed and rng.random() < 0.15:
                await operator.rerun(order)
            elif info.status == "paused" and rng.random() < 0.5:
                await operator.resume(order)
            elif info.status in ("failed", "paused"):
                await operator.reset(order, may_choose=is_disturbed)
            if info.status != "succeeded":
                unfinished.append(order)
        if not unfinished:
            break
        for item, awakeable in list(world.mailed.items()):
            with suppress(TerminalError):
                await rig.client.resolve_awakeable(awakeable, item)
        if is_disturbed:
            await operator.disturb(unfinished)
    assert not unfinished, "\n".join(f"{operator.row(each.id)} {each.refusal}" for each in unfinished)
    for order in operator.orders:  # A run that has succeeded is not replaced.
        handle = await rig.client.send(order.run, [[]], rerun_failed=True)
        assert await handle.result() == sum(map(len, order.stages))
    await asyncio.sleep(30)
    check_payments(operator)
    for processor in rig._node.processors.values():
        assert all(row.status is Status.COMPLETED for *_, row in rows_of(processor.storage, t.INVOCATIONS))
        kept = [row.id for *_, row in rows_of(processor.storage, t.INVOCATIONS) if row.failure_retention_ms]
        assert sorted(kept_failures.oldest(processor.storage, len(kept) + 1)) == sorted(kept), "each has an account"


def check_payments(operator: Operator) -> None:
    paid = Counter(world.paid.values())
    for item in operator.generator.charges:
        [order] = [each for each in (*operator.orders, *operator.abandoned) if item in str(each.stages)]
        assert paid[item] <= 1 or order.is_forced, f"{item} is paid twice"
        assert paid[item] or order in operator.abandoned, f"{item} is not paid"


async def run_seed(seed: int, outcomes: Counter[str]) -> None:
    rng = Random(seed)
    scenario = s.Scenario(
        seed=seed, partitions=rng.randint(1, 3), sync_seconds=0.001, has_codec=seed % 2 == 0,
        inactivity_seconds=rng.choice((0, 60)), scope_at_once=1, versions=(), schedules=(), timeline=(),
    )  # fmt: skip
    kind = Rig if seed % 4 > 1 else DividingRig
    rig = kind(asyncio.get_running_loop(), scenario, Cipher() if scenario.has_codec else None)
    playing = asyncio.ensure_future(play(rig, rng, outcomes))
    try:
        done, _ = await asyncio.wait((playing, rig.failure), return_when=asyncio.FIRST_COMPLETED)
        done.pop().result()
    finally:
        playing.cancel()
        rig.close()


@pytest.mark.slow
@pytest.mark.timeout(1_200)
@short_and_long("seeds", 4, 60)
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
    pairs = [f"{action} and {condition}" for action in ACTIONS for condition in CONDITIONS]
    assert seeds < 60 or [each for each in pairs if not outcomes[each]] == []
