"""A repeat that comes long after its work has succeeded may be new work, so it is reported."""

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest

from holdfast import Context, Event, IngressError, Service, TerminalError
from holdfast_partition_processor.machine.events import topics
from holdfast_partition_processor.machine.invocation import used_keys
from holdfast_partition_processor.model.command import Purge
from holdfast_proto import admin_pb2 as pb
from tests.cluster.troubles.test_dropped_starts import (
    UNTOLD,
    Start,
    bill,
    is_down,
    orders,
    place,
    relay,
    shop,
    troubles,
)
from tests.cluster.troubles.watched_rig import WatchedRig, play

pytestmark = pytest.mark.slow

LATE_SECONDS = 60
closed = Event("closed")
UNNOTICED: dict[str, Start] = {
    "call with a key": lambda rig: rig.client.call(bill, "tea", idempotency_key="k"),
    "ctx.call with a key": lambda rig: rig.client.call(relay, "call with a key"),
    "send": lambda rig: rig.client.send(place["k"], "tea"),
    "ctx.send": UNTOLD["ctx.send"],
    "subscriber": UNTOLD["event"],
    "event with a key": lambda rig: rig.client.publish(closed["k"], idempotency_key="k"),
}


@pytest.fixture(autouse=True)
def short_day(monkeypatch: pytest.MonkeyPatch) -> None:
    is_down.clear()
    for module in (used_keys, topics):
        monkeypatch.setattr(module, "LATE_REPEAT_MS", LATE_SECONDS * 1_000)


@pytest.mark.parametrize("sender", UNNOTICED)
def test_it_is_reported_until_the_advised_purge(sender: str, tmp_path: Path) -> None:
    async def scenario(rig: WatchedRig) -> None:
        await rig.deploy([orders, shop], take_over=False)
        for _ in range(2):
            await UNNOTICED[sender](rig)
            assert await troubles(rig) == []
        await asyncio.sleep(LATE_SECONDS)
        await UNNOTICED[sender](rig)
        [trouble] = await troubles(rig)
        assert trouble.circumstance == (pb.Trouble.LATE_EVENT if "event" in sender else pb.Trouble.LATE_REPEAT)
        assert f"invocations purge {trouble.invocation_id}" in trouble.remedy
        await rig.restart_node(1)
        assert len(await troubles(rig)) == 1
        await rig._submit(Purge, trouble.invocation_id)
        assert await troubles(rig) == []

    play(scenario, 1, tmp_path)


def test_it_is_not_reported_if_the_sender_gets_an_error(tmp_path: Path) -> None:
    async def scenario(rig: WatchedRig) -> None:
        await rig.deploy([orders, shop], take_over=False)
        for item in ("coffee", "cake"):
            with suppress(IngressError, TerminalError):
                await rig.client.call(place["k"], item)
            with suppress(IngressError):
                await rig.client.call(bill, item, idempotency_key="k")
            await rig.client.call(relay, "call")
            await rig.client.call(relay, "call with a key")
            await asyncio.sleep(LATE_SECONDS)
        assert await troubles(rig) == []

    play(scenario, 1, tmp_path)


def test_setting_the_retention_ends_the_report(tmp_path: Path) -> None:
    async def scenario(rig: WatchedRig) -> None:
        for options, expected in (({}, 1), ({"idempotency_retention": "30d"}, 0)):
            hooks = Service("hooks", **options)

            @hooks.handler
            async def paid(ctx: Context) -> None:
                return

            await rig.deploy([hooks], take_over=False)
            for _ in range(2):
                await rig.client.call(paid, idempotency_key="k")
                await asyncio.sleep(LATE_SECONDS)
            assert len(await troubles(rig)) == expected

    play(scenario, 1, tmp_path)
