"""Attempts that stop ending are a warning until they end, and work that is slow or waits by design is none."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from random import Random
from typing import Any

import pytest

from holdfast import Client, Context, Endpoint, Limit, Service, heartbeat
from holdfast_cluster.admin.troubles import standstills, watch
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.core.troubles.activity import Activity, hanging_in, health_in
from holdfast_cluster.core.troubles.all_clear import Ending, Evidence, ending_of
from holdfast_cluster.core.troubles.handler_health import HandlerHealth
from holdfast_cluster.core.troubles.hanging import Standstill
from holdfast_cluster.core.troubles.kinds import describe
from holdfast_cluster.node.node import Node
from holdfast_partition_processor.model.telemetry.counts import Durations
from holdfast_proto import admin_pb2 as pb
from tests.cluster.real_node import run_cli
from tests.cluster.troubles import watched_rig
from tests.cluster.troubles.test_activity import CATALOG, NOW_MS, PLACE
from tests.cluster.troubles.test_against_the_truth import no_watch_fails  # noqa: F401 - a fixture
from tests.cluster.troubles.watched_rig import WatchedRig, play
from tests.waiting import eventually

HOUR = 3_600

# ---------------------------------------------------------------- the verdict


def judged(past: list[int], standing: list[int], worked: dict[str, int], on: str = "dp_2") -> list[pb.Trouble]:
    """All numbers are seconds: how long earlier calls took, and the ages of the standstills and last successes."""
    health = HandlerHealth(completed_ms={id: NOW_MS - 1_000 * age for id, age in worked.items()}, durations=Durations())
    for seconds in past:
        health.durations.count(1_000 * seconds, has_result=True)
    reports = [Activity(handlers={PLACE: health})]
    reports += (
        Activity(standstills={PLACE: [Standstill(bytes(24), on, "pay", NOW_MS - 1_000 * age)]}) for age in standing
    )
    return list(map(describe, hanging_in(reports, health_in(reports, 1), CATALOG, listed=(), now_ms=NOW_MS)))


@pytest.mark.parametrize(
    ("past", "standing", "worked", "hangs"),
    [
        pytest.param(5 * [0], 3 * [30], 31, True, id="short calls stop"),
        pytest.param(5 * [0], 2 * [30], 31, False, id="two large inputs"),
        pytest.param(5 * [0], 3 * [30], 29, False, id="others still succeed"),
        pytest.param(4 * [0], 100 * [HOUR], 2 * HOUR, False, id="no past"),
        pytest.param(5 * [HOUR], 100 * [2 * HOUR], 9 * HOUR, False, id="always slow"),
        pytest.param(5 * [HOUR], 3 * [4 * HOUR], 9 * HOUR, True, id="slow calls stop"),
        pytest.param(500 * [0] + 10 * [HOUR], 15 * [HOUR], 9 * HOUR, False, id="another slow batch"),
        pytest.param(500 * [0], 3 * [900] + 3 * [30], 31, False, id="slow ones that have yet to end"),
        pytest.param(500 * [0] + [HOUR], 15 * [30], 31, True, id="one slow call excuses no outage"),
    ],
)
def test_a_handler_is_compared_with_its_past(past: list[int], standing: list[int], worked: int, hangs: bool) -> None:
    assert bool(judged(past, standing, {"dp_2": worked})) == hangs


@pytest.mark.parametrize(
    ("worked", "is_blamed"), [({"dp_1": 60}, True), ({"dp_1": 0}, True), ({"dp_1": 90, "dp_2": 60}, False), ({}, False)]
)
def test_a_release_is_named_only_if_it_never_worked_and_the_previous_one_did(worked, is_blamed) -> None:
    [trouble] = judged(5 * [0], 3 * [30], worked)
    assert ("version v2" in trouble.summary, "rollback v1" in trouble.remedy) == (is_blamed, is_blamed)


@pytest.mark.parametrize("kind", [pb.Trouble.QUEUE_STUCK, pb.Trouble.FAILING])
def test_no_trouble_of_a_hanging_handler_is_over(kind: int) -> None:
    def ending(**evidence: Any) -> Ending | None:
        return ending_of((kind, "", "orders/place"), Evidence(**evidence), announced_ms=1, now_ms=NOW_MS)

    assert ending() is not None
    assert ending(hanging={PLACE}) is None


# ---------------------------------------------------------------- on virtual time


@pytest.fixture(autouse=True)
def no_queue_forms(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watched_rig, "SLOTS", 1_000)


class Shop:
    """Its one handler does what its input says."""

    def __init__(self, rig: WatchedRig, **options: Any) -> None:
        self._rig, self._service, self.connected, self._sent = rig, Service("orders"), asyncio.Event(), 0

        async def charge(how: str) -> None:
            while how == "beats":
                heartbeat()
                await asyncio.sleep(10)
            if how == "hangs":
                await self.connected.wait()

        @self._service.handler
        async def render(ctx: Context) -> None:
            await ctx.run(asyncio.sleep, HOUR)

        @self._service.handler(**options)
        async def place(ctx: Context, how: str) -> None:
            await ctx.run(asyncio.sleep, 0)
            await ctx.run(charge, how)
            match how:
                case "sleeps":
                    await ctx.sleep(HOUR)
                case "calls":
                    await ctx.call(render)
                case "awaits a signal":
                    await ctx.signal("go", bool)
                case "awaits a permit":
                    await ctx.step(limit=Limit(1, "printer"))(charge, "beats")
                case "fans out":
                    await asyncio.gather(*(ctx.run(asyncio.sleep, 20 * n) for n in range(8)))

        self._place = place

    async def open(self) -> Shop:
        await self._rig.deploy([self._service], take_over=False)
        await self.sell("works", 10, then_seconds=5)
        return self

    async def sell(self, how: str, count: int, then_seconds: float) -> None:
        for _ in range(count):
            self._sent += 1
            await self._rig.client.send(self._place, how, idempotency_key=str(self._sent))
        await asyncio.sleep(then_seconds)


def announced(rig: WatchedRig) -> list[str]:
    return [each.word for each in rig.lines if each.kind == "hanging"]


@pytest.mark.slow
@pytest.mark.parametrize("event", ["others succeed", "nodes restart", "nodes forget", "app restarts"])
def test_a_hanging_step_is_announced_once_and_resolved_only_when_it_ends(event, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(standstills, "FRAMES_PER_SEARCH_MAX", 1)

    async def scenario(rig: WatchedRig) -> None:
        retention = 1 if event == "nodes forget" else HOUR
        shop = await Shop(rig, journal_retention=retention, idempotency_retention=retention).open()
        await shop.sell("hangs", 4, then_seconds=60)
        [trouble] = await rig.troubles()
        assert (trouble.subject, trouble.step, trouble.invocations) == ("orders/place", "charge", 4)
        assert "'charge'" in rig.lines[0].text
        if event == "others succeed":
            await shop.sell("works", 3, then_seconds=0)
        elif event == "app restarts":
            await shop.sell("works", 1, then_seconds=1)
            rig.kill_app()
        else:
            await rig.restart_node(5)
        await asyncio.sleep(150)
        assert announced(rig) == ["WARNING"]
        assert event == "nodes forget" or [each.step for each in await rig.troubles()] == ["charge"]
        shop.connected.set()
        await asyncio.sleep(60)
        assert (announced(rig), await rig.troubles()) == (["WARNING", "RESOLVED"], [])

    play(scenario, 0, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["beats", "sleeps", "calls", "awaits a signal", "awaits a permit", "fans out"])
def test_a_handler_that_used_to_be_quick_may_wait_and_make_slow_progress(how: str, tmp_path: Path) -> None:
    async def scenario(rig: WatchedRig) -> None:
        shop = await Shop(rig).open()
        await shop.sell(how, 6, then_seconds=100)
        assert rig.lines == []

    play(scenario, 0, tmp_path)


@pytest.mark.long
@pytest.mark.slow(120)
@pytest.mark.timeout(1_200)
def test_a_day_of_short_long_and_sleeping_work_raises_no_trouble(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(watch, "ROUND_SECONDS", 30)  # The rounds take most of the CPU time.
    chance, work = Random(0), Service("work")

    @work.handler
    async def short(ctx: Context, size: float) -> None:
        await ctx.run(asyncio.sleep, size)

    @work.handler
    async def long(ctx: Context, size: float) -> None:
        await ctx.run(asyncio.sleep, HOUR * (0.5 + size))

    @work.handler
    async def mostly_short(ctx: Context, size: float) -> None:
        await ctx.run(asyncio.sleep, HOUR if size > 0.9 else size)

    @work.handler
    async def sleeping(ctx: Context, size: float) -> None:
        await ctx.call(short, size)
        await ctx.sleep(6 * HOUR * size)

    @work.handler
    async def nightly(ctx: Context) -> None:
        await ctx.sleep(10 * HOUR)
        await ctx.run(asyncio.sleep, HOUR)

    async def scenario(rig: WatchedRig) -> None:
        await rig.deploy([work], take_over=False)
        for _ in range(10):
            await rig.client.send(nightly)
        for minute in range(0, 24 * 60, 2):
            [handler] = chance.choices([short, long, mostly_short, sleeping], [10, 1, 5, 4])
            await rig.client.send(handler, chance.random(), idempotency_key=str(minute))
            await asyncio.sleep(120)
            assert (await rig.troubles(), rig.lines) == ([], []), f"in minute {minute}"
            if minute == 14 * 60:
                await rig.restart_node(5)

    play(scenario, 0, tmp_path)


# ---------------------------------------------------------------- on a real node


@pytest.mark.slow
async def test_threads_that_block_inside_or_outside_of_a_step_are_a_warning(tmp_path: Path) -> None:
    orders, connected = Service("orders"), threading.Event()

    def charge() -> None:
        connected.wait()

    @orders.handler
    def inside(ctx: Context) -> None:
        ctx.run(charge).result()

    @orders.handler
    def outside(ctx: Context) -> None:
        charge()

    def hanging_steps() -> dict[str, str]:
        status = run_cli("status", "--json", "--address", address)
        assert status.code == 0
        return {each["handler"]: each["step"] for each in status.json["troubles"] if each["kind"] == "hanging"}

    settings = {"node.partitions": 1, "log.segment_size": "1MiB", "listen.port_base": 0, "invoker.stuck_after": "1s"}
    node = await Node.start(load(None, {}, settings | {"node.data_dir": str(tmp_path)}))
    address = f"127.0.0.1:{node.grpc.port}"
    try:
        async with Endpoint([orders]).running("127.0.0.1:0") as port, Client(address) as client:
            await asyncio.to_thread(run_cli, "deployments", "register", f"127.0.0.1:{port}", "--address", address)
            connected.set()
            for handler in 5 * [inside, outside]:
                await client.call(handler)
            connected.clear()
            for handler in 4 * [inside, outside]:
                await client.send(handler)
            expected = {"inside": "charge", "outside": ""}
            await asyncio.to_thread(eventually, lambda: hanging_steps() == expected, "both hang")
            connected.set()
            await asyncio.to_thread(eventually, lambda: not hanging_steps(), "both have ended")
    finally:
        connected.set()
        await node.stop()
