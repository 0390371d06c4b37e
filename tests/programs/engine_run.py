"""Runs random programs on an in-process engine, injects random faults, and compares the results with the model."""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime
from random import Random
from typing import Any

from holdfast import Context, HandlerCall, Interceptor, Proceed, Service, StepCall, TerminalError
from holdfast.testing import Engine
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import (
    Cancel,
    Command,
    Kill,
    PauseInvocation,
    RestartInvocation,
    ResumeInvocation,
)
from holdfast_partition_processor.model.ids import PARTITION_KEY_BYTES
from holdfast_proto.names.identifiers import decode_invocation_id, encode_invocation_id
from tests.programs.interpreter import INCARNATIONS, SERVICES, double, later_services, layers, live
from tests.programs.model import GeneratorWithVariables, ProgramGenerator, World, expected_incarnation_results
from tests.programs.operators import operator, read_all

PROGRAMS = 100
"""The number of programs per seed. They run concurrently, over the same keys."""
KEYS = (3, 30, 1_000)
"""The choices for the number of keys per layer, from heavy contention to none."""
DISTURBANCES_MAX = 60
ITERATIONS_MAX = 300
"""The maximum number of loop iterations between two faults."""
VERSIONS_MAX = 4
"""The maximum number of redeployments per seed."""
DOOMED = 20
"""The number of programs on separate objects that are cancelled and killed at random, and must leave no rows behind."""
RESPONSE_ITERATIONS = 10
"""The loop iterations that a response needs to get from the engine to its client."""
READERS = 8
"""The number of stream readers, whose emitting handlers suffer the same faults as all others."""
LONG_AFTER = "4000d"
"""A time after which all sleeps have ended and all retentions have expired."""
DOOM = "doomed"
PERMANENT_TABLES = (t.DEDUP, t.DEPLOYMENTS, t.META, t.SCHEDULES, t.LIMIT_RULE_BOOK, t.STEP_DECLARATIONS, t.RUN_COUNTS)
TICKS_MAX = 40

ticker = Service("ticker")
ticked: set[int] = set()
"""The due times, in seconds, for which a schedule has run alongside the programs."""


@ticker.handler
async def tick(ctx: Context) -> None:
    due = datetime.fromisoformat(ctx.headers["holdfast-due"])
    await ctx.sleep(ctx.random.random() * 10)
    await ctx.run(note, int(due.timestamp()))


def note(second: int) -> None:
    ticked.add(second)


async def run_seed(seed: int) -> None:
    """Run the programs of one seed. Raises AssertionError if anything differs from the model."""
    rng = Random(seed)
    kind = GeneratorWithVariables if seed % 4 == 2 else ProgramGenerator
    generator, world = kind(rng, rng.choice(KEYS)), World()
    programs = [(rng.random() < 0.3, generator.key(), generator.program()) for _ in range(PROGRAMS)]
    expected = [world.outcome(0, key, program) for _, key, program in programs]
    doomed_generator = ProgramGenerator(rng, 5, DOOM)
    doomed = [(doomed_generator.key(), doomed_generator.program()) for _ in range(seed % 2 * DOOMED)]
    operators = EngineOperator()
    async with Engine(
        [*SERVICES, ticker],
        replay=rng.choice(("always", "never")),
        crash_rate=rng.choice((0.0, 0.1)),
        seed=seed,
        resources={operator: lambda: operators},
        interceptors=[Around()] if seed % 3 == 0 else [],
        timeout=None,
    ) as engine:
        operators.engine = engine
        due = await start_schedule(engine, rng)
        handles = [await engine.send(layers[0].program(lazily, key), program) for lazily, key, program in programs]
        for key, text in doomed:
            await engine.send(layers[0].interpret[key], text)
        readers = [asyncio.create_task(follow(engine, number)) for number in range(READERS)]
        ending = [asyncio.create_task(attempt(handle)) for handle in handles]
        try:
            await disturb(engine, operators, rng)
            await engine.advance(LONG_AFTER)  # An invocation that missed its wake-up stays stuck.
            for _ in range(RESPONSE_ITERATIONS):
                await asyncio.sleep(0)
            stuck = [programs[number] for number, each in enumerate(ending) if not each.done()]
            assert not stuck, f"{stuck} never end"
        finally:
            for each in (*ending, *readers):
                each.cancel()
        results = [each.result() for each in ending]
        for program, result, wanted in zip(programs, results, expected, strict=True):
            assert result == wanted, f"{program} gave {result} instead of {wanted}"
        for number, reader in enumerate(readers):
            assert reader.result() == expected_incarnation_results(number)[1], (
                "a live reader receives every item exactly once"
            )
        if doomed:
            operators.kill_all()
            await engine.advance(LONG_AFTER)
        [(_, schedule)] = engine._driver.node.storage.scan(t.SCHEDULES, b"")
        assert (ticked, schedule.started) == (set(due), len(due)), f"due {due}, ran {sorted(ticked)}: {schedule}"
        left, counts = left_over(engine)
        assert counts == world.counts, f"too much: {counts - world.counts}, too little: {world.counts - counts}"
        assert left == []


async def follow(engine: Engine, n: int) -> list[Any]:
    handle = await engine.send(live, n, INCARNATIONS)
    for value in range(INCARNATIONS):
        await engine.signal(handle.id, "more", value)
    return await read_all(handle.stream())


async def start_schedule(engine: Engine, rng: Random) -> range:
    """Create the schedule, and return its due times."""
    ticked.clear()
    every, count = rng.choice((1, 5, 60)), rng.randrange(1, TICKS_MAX)
    first = (int(engine.now.timestamp()) // every + 1) * every
    due = range(first, first + count * every, every)
    end = datetime.fromtimestamp(due[-1], UTC)
    overlap = rng.choice(("queue", "parallel"))
    assert await engine.schedule("ticks", tick, every=every, end=end, missed="all", overlap=overlap)  # type: ignore[arg-type]
    return due


class Around(Interceptor):
    """An interceptor that runs durable steps around each handler without changing its result."""

    async def handler(self, ctx: Context, call: HandlerCall, proceed: Proceed) -> Any:
        before = await ctx.run(double, 1)
        result = await proceed()
        assert await ctx.run(double, before) == 4
        return result

    async def step(self, step: StepCall, proceed: Proceed) -> Any:
        await asyncio.sleep(0)
        return await proceed()


async def attempt(handle: Any) -> Any:
    try:
        return await handle.result()
    except TerminalError as error:
        return f"{error.code} {error}"


async def disturb(engine: Engine, operators: EngineOperator, rng: Random) -> None:
    for _ in range(rng.randrange(DISTURBANCES_MAX)):
        for _ in range(rng.randrange(ITERATIONS_MAX)):
            await asyncio.sleep(0)
        match rng.randrange(8):
            case 0:
                await engine.crash("app")
            case 1:
                await engine.crash("node")
                operators.node_crashed()
            case 2 | 3:
                operators.end_doomed(rng)
            case 4 if operators.version < VERSIONS_MAX:
                operators.version += 1
                await engine.deploy([*later_services(operators.version), ticker], take_over=rng.random() < 0.5)
            case _:
                operators.pause(rng)
                for _ in range(rng.randrange(ITERATIONS_MAX // 10)):
                    await asyncio.sleep(0)
                operators.resume_all(rng)


def left_over(engine: Engine) -> tuple[list[str], Counter[tuple[int, str]]]:
    """Return the rows that should have been removed, and the count that each object holds."""
    left: list[str] = []
    counts: Counter[tuple[int, str]] = Counter()
    storage = engine._driver.node.storage
    objects = {
        t.object_group(layer.name, f"k{key}"): (layer.number, f"k{key}") for layer in layers for key in range(KEYS[-1])
    }
    for table in t.ALL_TABLES:
        for group in storage.scan_groups(table, b""):
            if table is t.STATE and group in objects:
                [(_, count)] = storage.scan(t.STATE, group)
                assert isinstance(count, bytes)
                counts[objects[group]] = int(count)
            elif table not in PERMANENT_TABLES and not (
                table is t.STATE and (DOOM.encode() in group or b"machine" in group)
            ):
                left.append(f"{table.name}: {group!r}")
    return left, counts


class EngineOperator:
    """Kills, pauses and resumes invocations. ``engine`` is set once the engine has started."""

    engine: Engine

    def __init__(self) -> None:
        self.version = 0
        """The version of the code that was deployed last."""
        self._ordered: set[asyncio.Future[None]] = set()
        self._paused: list[bytes] = []

    async def kill(self, id: str) -> None:
        await self._carry_out(Kill(decode_invocation_id(id)))

    async def restart(self, id: str, share: float) -> str:
        raw_id = decode_invocation_id(id)
        row = self.engine._driver.node.storage.get(t.INVOCATIONS, b"", t.sortable_id(raw_id))
        assert row is not None, "the invocation has a result, so it is still retained"
        new_id = raw_id[:PARTITION_KEY_BYTES] + os.urandom(len(raw_id) - PARTITION_KEY_BYTES)
        await self._carry_out(RestartInvocation(raw_id, new_id, int(share * row.output_index), row.deployment))
        return encode_invocation_id(new_id)

    async def signal(self, id: str, name: str, value: int, idempotency_key: str) -> None:
        await self.engine.signal(id, name, value, idempotency_key=idempotency_key)

    async def read(self, id: str) -> list[Any]:
        return await read_all(self.engine.invocation(id).stream())

    async def _carry_out(self, command: Command) -> None:
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._ordered.add(done)

        def durable() -> None:
            if not done.done():
                done.set_result(None)

        self._order(command, durable)
        try:
            await done
        finally:
            self._ordered.discard(done)

    def node_crashed(self) -> None:
        for done in self._ordered:
            if not done.done():
                done.set_exception(ConnectionError("the node crashed"))

    def _invocations(self, prefix: str = "") -> list[bytes]:
        """Return the ids of the invocations whose object key starts with ``prefix``."""
        rows = self.engine._driver.node.storage.scan(t.INVOCATIONS, b"")
        return [t.from_sortable_id(sub) for sub, row in rows if (row.target.key or "").startswith(prefix)]

    def end_doomed(self, rng: Random) -> None:
        if ids := self._invocations(DOOM):
            self._order(rng.choice((Cancel, Kill))(rng.choice(ids)))

    def kill_all(self) -> None:
        for id in self._invocations():
            self._order(Kill(id))

    def pause(self, rng: Random) -> None:
        ids = self._invocations()
        for id in rng.sample(ids, min(len(ids), 3)):
            self._paused.append(id)
            self._order(PauseInvocation(id))

    def resume_all(self, rng: Random) -> None:
        """Resume the paused invocations, some on the latest deployment. Only those that have already stopped move."""
        for id in self._paused:
            if rng.random() < 0.5:
                self._order(ResumeInvocation(id, f"dp_{self.version + 1}"))
            self._order(ResumeInvocation(id))
        self._paused.clear()

    def _order(self, command: Command, durable: Callable[[], None] | None = None) -> None:
        driver = self.engine._driver
        driver.node.process.run(lambda: driver.node._processor.submit(command, durable))
        driver.wake()
