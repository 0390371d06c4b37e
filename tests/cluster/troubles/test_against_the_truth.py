"""Seeded scenarios break a shop, and compare the list and the webhook's messages with what they have broken."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from holdfast import Context, Limit, ObjectContext, RetryPolicy, Service, TerminalError, VirtualObject, heartbeat
from holdfast_proto import admin_pb2 as pb
from tests.cluster.troubles.watched_rig import NAMES, SLOTS, WatchedRig, play

pytestmark = pytest.mark.slow

SEEDS = [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 12))]
NOTICE_SECONDS_MAX = 160
POLICIES = {
    "retries": RetryPolicy(initial_interval=1, max_interval=30, max_attempts=math.inf),
    "backs off": RetryPolicy(initial_interval=70, max_interval=70, max_attempts=math.inf),
    "pauses": RetryPolicy(initial_interval=1, max_interval=4, max_attempts=6),
}
OUTAGES = [*POLICIES, "times out", "fails for good", "app is away"]


@pytest.fixture(autouse=True)
def no_watch_fails(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """A watch logs its exceptions and goes on, which would pass for a healthy run."""
    caplog.set_level(logging.ERROR)
    yield
    assert not [each for each in caplog.get_records("call") if each.name.startswith("holdfast_cluster")]


class Shop:
    def __init__(self, rig: WatchedRig, chance: Random, outage: str = "") -> None:
        self._rig, self._chance, self._outage = rig, chance, outage
        self.broken_share = 0.0
        self.service, fails_in_step = Service("orders"), chance.random() < 0.5 or outage == "times out"

        @self.service.handler(retry=POLICIES.get(outage, POLICIES["retries"]))
        async def place(ctx: Context, order: float) -> None:
            await (ctx.run(self._charge, order) if fails_in_step else self._charge(order))

        self._place = place

    async def _charge(self, order: float) -> None:
        if order < self.broken_share:
            if self._outage == "times out":
                await asyncio.sleep(20)
            raise TerminalError("no key") if self._outage == "fails for good" else KeyError("PAYMENT_KEY")
        if not self._outage and self._chance.random() < 0.1:
            raise self._chance.choice([ConnectionError("a hiccup"), TerminalError("the card is declined")])

    async def sell(self, seconds: float) -> None:
        while seconds > 0:
            order, pause = self._chance.random(), self._chance.uniform(2, 10)
            await self._rig.client.send(self._place, order, idempotency_key=str(order))
            await asyncio.sleep(pause)
            seconds -= pause

    async def disturb(self) -> None:
        """Do what takes the outage out of the nodes' sight, without ending it."""
        for event in self._chance.sample(["silence", "restart", "no orders"], 3):
            if event == "silence":
                self._rig.silent = set(self._chance.sample(NAMES, self._chance.randint(1, 2)))
            elif event == "restart":
                await self._rig.restart_node(self._chance.uniform(1, 20))
            await (asyncio.sleep(70) if event == "no orders" else self.sell(70))
            self._rig.silent = set()


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("outage", OUTAGES)
@pytest.mark.sampled(3)
def test_an_outage_is_announced_once_and_resolved_only_when_it_is_over(outage: str, seed: int, tmp_path: Path) -> None:
    async def scenario(rig: WatchedRig) -> None:
        def words() -> list[str]:
            return [each.word for each in rig.lines if each.kind != "node_unresponsive"]

        chance = Random(f"{outage} {seed}")
        shop = Shop(rig, chance, outage)
        await rig.deploy([shop.service], take_over=False)
        await shop.sell(chance.uniform(10, 60))
        assert words() == []

        if outage == "app is away":
            rig.app.is_away = True
        else:
            shop.broken_share = chance.choice([0.3, 1.0])
            await shop.sell(40)
            shop.broken_share = 1.0
        await shop.sell(NOTICE_SECONDS_MAX)
        assert (await rig.troubles())[0].severity == pb.Finding.ERROR
        announced = words()
        assert announced in (["ERROR"], ["WARNING", "ERROR"])
        await shop.disturb()
        await shop.sell(30)
        assert words() == announced

        is_given_up = seed % 2 and outage not in ("app is away", "fails for good")
        shop.broken_share = float(is_given_up)
        rig.app.come_back()
        await asyncio.sleep(1)
        for each in [each for each in rig.invocations() if each.ended == math.inf]:
            await (rig.kill(each.id) if is_given_up else rig.pause(each.id, paused=False))
        await (asyncio.sleep if is_given_up else shop.sell)(NOTICE_SECONDS_MAX)
        assert (words(), await rig.troubles()) == ([*announced, "RESOLVED"], [])
        assert ("no failing work left" if is_given_up else "again") in rig.lines[-1].text

    play(scenario, seed, tmp_path)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_healthy_run_announces_nothing(seed: int, tmp_path: Path) -> None:
    async def scenario(rig: WatchedRig) -> None:
        chance = Random(seed)
        shop, runs = Shop(rig, chance), set()

        @shop.service.handler
        async def redeem(ctx: Context) -> None:
            raise TerminalError("there is no such coupon", code=chance.choice([400, 404, 409, 410, 422]))

        @shop.service.handler
        async def refresh(ctx: Context) -> None:
            runs.add(ctx.uuid())
            await ctx.sleep(3_600)

        @shop.service.handler
        async def export(ctx: Context) -> None:
            await ctx.run(asyncio.sleep, 50)

        shop.service.schedule(refresh, every="20s", overlap="cancel")
        await rig.deploy([shop.service], take_over=False)
        for number in range(12):
            await rig.client.send(redeem)
            await rig.client.send(export, idempotency_key=str(number))
        await shop.sell(10)
        rig.kill_app()  # All exports fail at once, and their retries take long.
        await shop.sell(200)
        assert [(each.subject, each.severity) for each in await rig.troubles()] == [("orders/redeem", pb.Finding.NOTE)]
        await rig.restart_node(5)
        await shop.sell(100)
        assert (rig.lines, len(runs) > 10) == ([], True)

    play(scenario, seed, tmp_path)


@pytest.mark.parametrize(
    ("kind", "beat_seconds", "options"),
    [
        ("queue_stuck", 10, {}),
        ("limit_stuck", 10, {}),
        ("limit_stuck", 90, {"heartbeat_timeout": 100}),
        ("object_stuck", 10, {}),
    ],
)
def test_calls_behind_a_long_step_are_stuck_only_without_heartbeats(kind, beat_seconds, options, tmp_path) -> None:
    seconds = 360 if kind == "object_stuck" else 120
    videos, albums = Service("videos"), VirtualObject("albums")

    async def transcode() -> None:
        for _ in range(seconds // beat_seconds):
            await asyncio.sleep(beat_seconds)
            heartbeat()
        await asyncio.Event().wait()

    @videos.handler(limit=Limit(1 if kind == "limit_stuck" else 1_000, "encoders"))
    async def convert(ctx: Context) -> None:
        await ctx.run(transcode, **options)

    @albums.handler
    async def add(ctx: ObjectContext) -> None:
        await ctx.call(convert)

    async def scenario(rig: WatchedRig) -> None:
        await rig.deploy([videos, albums], take_over=False)
        for _ in range(len(NAMES) * SLOTS + 1):
            await rig.client.send(add["holiday"] if kind == "object_stuck" else convert)
        await asyncio.sleep(seconds)
        assert rig.lines == []
        if not options:  # Otherwise the step times out.
            await asyncio.sleep(seconds)
            assert [each.kind for each in rig.lines] == [kind]

    play(scenario, 0, tmp_path)
