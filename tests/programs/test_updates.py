"""Random histories of updates and signals by key, with checkpoints, cancellations, redeployments, crashes and restores.

The model is a list for each workflow key. An update appends its number and answers with the position, so the answers
and the run's own list must agree, whatever has happened in between.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections import Counter
from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest

from holdfast import Context, IngressError, Service, TerminalError, Workflow, WorkflowContext
from holdfast_proto.features.workflow_messages import start_text
from tests.durations import short_and_long
from tests.programs.pairs.rig import Rig, reproducible
from tests.programs.pairs.scenario import Scenario
from tests.programs.pairs.virtual_loop import VirtualLoop
from tests.programs.repartition.rig import DividingRig
from tests.sdk.testing.workflows.test_updates import Compressed

FIRST_SEED = int(os.environ.get("HOLDFAST_SEED", "2"))
ACTIONS, QUIET_SECONDS = 40, 400
KEYS = "abc"
"""The keys of most messages. A message for any other key is its first, and starts the run just before a fault."""
SECRET = "secret-value"


@dataclass
class Ledger:
    numbers: list[int] = field(default_factory=list)
    signals: list[int] = field(default_factory=list)
    note: str = field(default_factory=lambda: SECRET)  # A plain default would be in the registered schema.
    is_closed: bool = False


@dataclass
class Message:
    key: str
    kind: str  # "quick", "slow" or "signal"
    id: str = ""
    outcome: int | str | None = None  # An update's position, None for a signal, or "error CODE".


@dataclass
class World:
    messages: list[Message] = field(default_factory=list)
    endings: dict[str, str] = field(default_factory=dict)
    results: dict[str, Ledger] = field(default_factory=dict)
    started: set[str] = field(default_factory=set)
    references: dict[int, set[str]] = field(default_factory=dict)
    """For each slow update, the references with which its step ran."""
    met: Counter[str] = field(default_factory=Counter)

    def used_keys(self) -> list[str]:
        return sorted({message.key for message in self.messages})


def is_valid(number: int) -> bool:
    return number % 7 != 3


class App:
    def __init__(self, world: World, updates_per_checkpoint: int) -> None:
        ledgers, senders = Workflow("ledgers"), Service("senders")
        self.services = [ledgers, senders]

        @ledgers.main
        async def run(ctx: WorkflowContext, ledger: Ledger) -> Ledger:
            full = len(ledger.numbers) + updates_per_checkpoint
            handling = ctx.handle_updates(ledger, until=lambda: ledger.is_closed or len(ledger.numbers) >= full)
            while not handling.done():
                signal = ctx.signal("numbers", int)
                await asyncio.wait([handling, signal], return_when=asyncio.FIRST_COMPLETED)
                while signal.done():
                    ledger.signals.append(signal.result())
                    signal = ctx.signal("numbers", int)
            world.met["checkpoint"] += not ledger.is_closed
            return ledger if ledger.is_closed else await ctx.checkpoint(ledger)

        @ledgers.update
        def quick(ctx: WorkflowContext, ledger: Ledger, number: int, note: str) -> int:
            ledger.numbers.append(number)
            return len(ledger.numbers)

        async def charge(number: int, reference: str) -> None:
            world.references.setdefault(number, set()).add(reference)

        @ledgers.update
        async def slow(ctx: WorkflowContext, ledger: Ledger, number: int, note: str) -> int:
            position = len(ledger.numbers) + 1  # Another update in between would make it wrong.
            await ctx.run(charge, number, str(ctx.uuid()))
            await ctx.sleep(2)
            ledger.numbers.append(number)
            return position

        @ledgers.update
        def close(ctx: WorkflowContext, ledger: Ledger) -> None:
            ledger.is_closed = True

        for update in (quick, slow):
            update.validator(lambda ledger, number, note: is_valid(number))

        @senders.handler
        async def relay(ctx: Context, number: int) -> int | None:
            message = world.messages[number]
            if message.kind == "signal":
                return await ctx.send_signal(self.target(message), "numbers", number)
            position: int = await ctx.call(self.target(message), number, SECRET)
            return position

        self.run, self.close, self.relay = run, close, relay
        self._handlers: dict[str, Any] = {"quick": quick, "slow": slow, "signal": run}

    def target(self, message: Message) -> Any:
        return self._handlers[message.kind][message.key].or_start(self.run, Ledger())


class Director:
    def __init__(self, seed: int, kind: type[Rig]) -> None:
        self._rng = rng = Random(seed)
        self._has_codec = seed % 2 == 0
        scenario = Scenario(
            seed=seed, partitions=rng.randint(2, 4), sync_seconds=0.001, has_codec=self._has_codec,
            inactivity_seconds=rng.choice((0, 60)), scope_at_once=1, versions=(), schedules=(), timeline=(),
        )  # fmt: skip
        self.rig = kind(asyncio.get_running_loop(), scenario, Compressed() if self._has_codec else None)
        self.world = World()
        self._updates_per_checkpoint = rng.choice((1, 3, 1_000))
        self._app = App(self.world, self._updates_per_checkpoint)

    async def play(self) -> None:
        rng, rig = self._rng, self.rig
        await rig.deploy(self._app.services, take_over=False)
        for action in rng.choices(("send", "end", "app", "deploy", "node"), (20, 3, 2, 2, 2), k=ACTIONS):
            await asyncio.sleep(rng.choice((0, 0, 0.001, 0.002, 1, 3)))
            self.world.met[action] += 1
            if action != "send" and rng.random() < 0.7:
                key = f"new{len(self.world.messages)}"
                await asyncio.gather(*(self._send(key) for _ in range(rng.randint(1, 3))))
                await asyncio.sleep(rng.choice((0, 0.001, 0.002, 0.003)))
            if action == "send":
                await asyncio.gather(*(self._send(rng.choice(KEYS)) for _ in range(rng.randint(1, 3))))
            elif action == "app":
                rig.kill_app()
            elif action == "deploy":
                self._app = App(self.world, self._updates_per_checkpoint)
                await rig.deploy(self._app.services, take_over=rng.random() < 0.5)
            elif action == "node":
                await rig.restart_node(rng.choice((0.01, 5)))
            elif running := sorted(self.world.started - self.world.endings.keys()):
                await self._end(rng.choice(running), rng.choice(("cancel", "cancel", "kill", "close early")))
        await asyncio.sleep(QUIET_SECONDS)
        await self._collect()

    async def _send(self, key: str) -> None:
        rng, client, messages = self._rng, self.rig.client, self.world.messages
        number, message = len(messages), Message(key, rng.choice(("quick", "slow", "signal")))
        messages.append(message)
        if rng.random() < 0.4:
            message.id = (await client.send(self._app.relay, number, idempotency_key=str(number))).id
            return
        target, once = self._app.target(message), str(number)
        for _ in range(rng.randint(1, 2)):  # The client may repeat its request.
            try:
                if message.kind == "signal":
                    await client.signal(target, "numbers", number, idempotency_key=once)
                else:
                    message.id = (await client.options(idempotency_key=once).send(target, number, SECRET)).id
            except IngressError as error:
                message.outcome = f"error {error.code}"
        self.world.started.add(message.key)

    async def _end(self, key: str, how: str) -> None:
        self.world.endings[key] = how
        if how == "cancel":
            await self.rig.client.cancel(self._app.run[key])
        elif how == "kill":
            await self.rig.kill((await self.rig.client.send(self._app.run[key], Ledger())).id)
        else:
            await self.rig.client.send(self._app.close[key])

    async def _collect(self) -> None:
        world, client = self.world, self.rig.client
        for message in world.messages:
            try:
                if message.id:
                    message.outcome = await client.output(message.id)  # It raises IngressError for one that hangs.
            except TerminalError as error:
                message.outcome = f"error {error.code}"
        for key in world.used_keys():
            if key not in world.endings:
                await client.call(self._app.close[key])
            if world.endings.get(key) not in ("cancel", "kill"):
                world.results[key] = await client.attach(self._app.run[key])
        if self._has_codec:
            disk, start = self.rig.disk_content(), start_text(self._app.run["a"].encode_input(Ledger()))
            assert [text for text in (SECRET, start) if text.encode() in disk] == []


async def play(seed: int, kind: type[Rig]) -> World:
    director = Director(seed, kind)
    try:
        playing = asyncio.create_task(asyncio.wait_for(director.play(), 3 * QUIET_SECONDS))
        done, _ = await asyncio.wait([playing, director.rig.failure], return_when=asyncio.FIRST_COMPLETED)
        for each in done:
            each.result()
    finally:
        director.rig.close()
    return director.world


def check(world: World, key: str) -> None:
    messages = {number: message for number, message in enumerate(world.messages) if message.key == key}
    late = {"error 409"} if key in world.endings else set()
    positions: dict[int, int] = {}
    for number, message in messages.items():
        if message.kind == "signal":
            assert message.outcome in {None, *late}, (number, message)
        elif not is_valid(number):
            assert message.outcome in {"error 400", *late}, (number, message)
            assert number not in world.references, "a rejected update does nothing"
        elif isinstance(message.outcome, int):
            positions[number] = message.outcome
            assert message.kind == "quick" or len(world.references[number]) == 1, "its step is not a new one on replay"
        else:
            assert message.outcome in late, (number, message)
    assert sorted(positions.values()) == list(range(1, len(positions) + 1)), "each is applied once, and none is lost"
    if (ledger := world.results.get(key)) is not None:
        assert ledger.numbers == sorted(positions, key=positions.__getitem__)
        assert {number for number in messages if number in world.references} <= positions.keys(), "none is cut short"
        accepted = [number for number, each in messages.items() if each.kind == "signal" and each.outcome is None]
        assert len(set(ledger.signals)) == len(ledger.signals)
        assert set(ledger.signals) <= set(accepted) if late else sorted(ledger.signals) == accepted


@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", [Rig, DividingRig], ids=["restarted", "restored"])
@short_and_long("seeds", 2, 40)
@pytest.mark.slow
def test_the_answers_to_updates_agree_with_their_run(kind: type[Rig], seeds: int, caplog: Any) -> None:
    caplog.set_level(logging.CRITICAL, "holdfast")
    met = Counter[str]()
    for seed in range(FIRST_SEED, FIRST_SEED + seeds):
        print(f"HOLDFAST_SEED={seed}")
        with asyncio.Runner(loop_factory=VirtualLoop) as runner, reproducible(seed, runner.get_loop()):
            world = runner.run(play(seed, kind))
        for key in world.used_keys():
            check(world, key)
        met += world.met + Counter(world.endings.values())
    assert seeds < 40 or met.keys() >= {"checkpoint", "cancel", "kill", "close early", "app", "deploy", "node"}
