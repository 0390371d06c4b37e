"""Random calls to debounced, batched and self-cancelling handlers, on a simulated node with several partitions.

Meanwhile calls are cancelled and killed, runs and senders take checkpoints, the app is killed and deployed again, and
the node is killed. With `DividingRig`, it comes back from a restore with more partitions.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest

from holdfast import Cancelled, Context, Service, TerminalError, VirtualObject
from holdfast_partition_processor.model import tables as t
from tests.durations import short_and_long
from tests.programs.pairs.rig import Rig, reproducible
from tests.programs.pairs.scenario import Scenario
from tests.programs.pairs.virtual_loop import VirtualLoop
from tests.programs.repartition.rig import DividingRig, rows_of

FIRST_SEED = int(os.environ.get("HOLDFAST_SEED", "1"))
ACTIONS, BATCH, QUIET_SECONDS = 40, 4, 200
OPTIONS: dict[str, dict[str, Any]] = {
    "debounced": {"debounce": 2, "max_wait": 7},
    "cancelling": {"cancel_running": True},
    "both": {"debounce": 1, "cancel_running": True},
    "batched": {"batch": BATCH, "max_wait": 3},
}


@dataclass
class Call:
    service: str
    handler: str
    key: str
    is_valid: bool
    id: str = ""
    ending: str = ""  # "cancel" or "kill", if an operator tried that
    outcome: Any = None


@dataclass
class World:
    """The calls, numbered in the order in which they were made, and what their steps did."""

    calls: list[Call] = field(default_factory=list)
    events: list[tuple[str, int]] = field(default_factory=list)
    batches: dict[str, list[int]] = field(default_factory=dict)

    async def note(self, event: str, number: int) -> None:
        self.events.append((event, number))

    async def note_batch(self, run: str, numbers: list[int]) -> None:
        assert self.batches.setdefault(run, numbers) == numbers


class App:
    def __init__(self, world: World) -> None:
        async def single(ctx: Any, number: int, is_continued: bool = False) -> int:
            try:
                await ctx.run(world.note, "work", number)
                await ctx.sleep(number % 3)
                if number % 4 == 0 and not is_continued:
                    await ctx.checkpoint(number, True)
                await ctx.run(world.note, "work", number)
            except Cancelled:
                await ctx.sleep(1)
                await ctx.run(world.note, "undo", number)
                raise
            return number

        async def many(ctx: Any, numbers: list[int]) -> list[int]:
            await ctx.run(world.note_batch, ctx.id, numbers)
            await ctx.sleep(numbers[0] % 3)
            return numbers

        async def untyped(ctx: Any, value: Any) -> Any: ...

        async def burst(ctx: Context, numbers: list[int], ids: list[str]) -> list[str]:
            """The run of a batch can't take a checkpoint, but the sender of its items can, between two of them."""
            count = 2 if numbers[0] % 2 else len(numbers)
            sent = [self.send(ctx, world.calls[number], number) for number in numbers[:count]]
            ids = ids + [await each.invocation_id for each in sent]
            return await ctx.checkpoint(numbers[count:], ids) if numbers[count:] else ids

        jobs, objects = Service("jobs"), VirtualObject("objects")
        self.services, self.burst = [jobs, objects], jobs.handler(burst)
        self._handlers: dict[tuple[str, str, bool], Any] = {}
        for name, options in OPTIONS.items():
            function = many if "batch" in options else single
            self._handlers["jobs", name, True] = jobs.handler(name=name, per="{headers.key}", **options)(function)
            self._handlers["objects", name, True] = objects.handler(name=name, **options)(function)
        for other in (Service("jobs"), VirtualObject("objects")):
            self._handlers[other.name, "batched", False] = stub = other.handler(name="batched")(untyped)
            stub.definition.declaration = ""  # Otherwise it would count as another release, whose misfits wait.

    def send(self, sender: Any, call: Call, number: int) -> Any:
        """An idempotency key decides the call's partition, so that it has to travel to its gathering."""
        handler = self._handlers[call.service, call.handler, call.is_valid]
        options = sender.options(
            headers={"key": call.key}, **({"idempotency_key": str(number)} if number % 5 > 2 else {})
        )
        return options.send(
            handler[call.key] if call.service == "objects" else handler, number if call.is_valid else ""
        )


async def play(seed: int, kind: type[Rig]) -> World:
    rng, world = Random(seed), World()
    scenario = Scenario(
        seed=seed, partitions=rng.randint(2, 4), sync_seconds=0.001, has_codec=False,
        inactivity_seconds=rng.choice((0, 60)), scope_at_once=1, versions=(), schedules=(), timeline=(),
    )  # fmt: skip
    rig, app = kind(asyncio.get_running_loop(), scenario, None), App(world)

    async def send_some() -> None:
        target = rng.choice(("jobs", "jobs", "objects")), rng.choice(list(OPTIONS)), rng.choice("ab")
        first = len(world.calls)
        calls = [Call(*target, target[1] != "batched" or rng.random() < 0.9) for _ in range(rng.randint(1, 5))]
        world.calls += calls
        if rng.random() < 0.5:
            ids = [(await app.send(rig.client, call, number)).id for number, call in enumerate(calls, first)]
        else:
            ids = await rig.client.call(app.burst, list(range(first, len(world.calls))), [])
        for call, id in zip(calls, ids, strict=True):
            call.id = id

    async def act() -> None:
        nonlocal app
        await rig.deploy(app.services, take_over=False)
        await send_some()
        for action in rng.choices(("send", "cancel", "kill", "app", "deploy", "node"), (14, 3, 2, 1, 1, 1), k=ACTIONS):
            await asyncio.sleep(rng.choice((0, 0, 0.002, 1, 3)))
            if action == "send":
                await send_some()
            elif action == "app":
                rig.kill_app()
            elif action == "deploy":
                app = App(world)
                await rig.deploy(app.services, take_over=rng.random() < 0.5)
            elif action == "node":
                await rig.restart_node(rng.choice((0.01, 5)))
            elif not (call := rng.choice(world.calls[-4:])).ending:
                call.ending = action
                await asyncio.sleep(0.02)  # A handler learns its callee's id before the callee exists.
                await (rig.kill if action == "kill" else rig.client.cancel)(call.id)
        await asyncio.sleep(QUIET_SECONDS)
        for call in world.calls:
            try:
                call.outcome = await rig.client.output(call.id)
            except TerminalError as error:
                call.outcome = "superseded" if "superseded_by" in error.metadata else f"error {error.code}"
        for processor in rig._node.processors.values():
            for table in (t.GATHERINGS, t.BATCH_ITEMS, t.LEFT_MEMBERS):
                assert rows_of(processor.storage, table) == []

    try:
        acting = asyncio.create_task(asyncio.wait_for(act(), 3 * QUIET_SECONDS))
        done, _ = await asyncio.wait([acting, rig.failure], return_when=asyncio.FIRST_COMPLETED)
        for each in done:
            each.result()
    finally:
        rig.close()
    return world


def check_batches(world: World) -> None:
    taken = Counter(number for numbers in world.batches.values() for number in numbers)
    for numbers in world.batches.values():
        assert len(numbers) <= BATCH
        assert len({(world.calls[number].service, world.calls[number].key) for number in numbers}) == 1
    for number, call in enumerate(world.calls):
        allowed = {(number, 1)} if call.is_valid else {("error 400", 0)}
        allowed |= {"": set(), "cancel": {("error 409", 0)}, "kill": {("error 409", 0), ("error 409", 1)}}[call.ending]
        assert call.handler != "batched" or (call.outcome, taken[number]) in allowed, (number, call)


def check_single_runs(world: World) -> None:
    gatherings = defaultdict(list)
    for number, call in enumerate(world.calls):
        if call.handler != "batched":
            gatherings[call.service, call.handler, call.key].append(number)
    for numbers in gatherings.values():
        assert world.calls[numbers[-1]].outcome != "superseded", f"the last of {numbers} wins"
        seen = [number for _, number in world.events if number in numbers and world.calls[number].ending != "kill"]
        assert seen == sorted(seen), "runs don't overlap, and none follows a later one"
        for number in numbers:
            call = world.calls[number]
            assert call.outcome in (number, "superseded", "error 409" if call.ending else number), (number, call)
            if call.outcome == "superseded" and not call.ending and ("work", number) in world.events:
                assert call.handler != "debounced"
                assert ("undo", number) in world.events


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", [Rig, DividingRig], ids=["restarted", "restored"])
@short_and_long("seeds", 2, 40)
def test_each_item_is_in_one_batch_and_the_last_call_wins(kind: type[Rig], seeds: int, caplog: Any) -> None:
    caplog.set_level(logging.CRITICAL, "holdfast")
    for seed in range(FIRST_SEED, FIRST_SEED + seeds):
        print(f"HOLDFAST_SEED={seed}")
        with asyncio.Runner(loop_factory=VirtualLoop) as runner, reproducible(seed, runner.get_loop()):
            world = runner.run(play(seed, kind))
        check_batches(world)
        check_single_runs(world)
