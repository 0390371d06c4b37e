"""A start that finds failed work under its key is a warning, unless its sender is told, until that work runs again."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import pytest

from holdfast import Context, Event, IngressError, Service, TerminalError, Workflow, WorkflowContext
from holdfast_partition_processor.leader.tracking import dropped_starts
from holdfast_partition_processor.model.command import Purge
from holdfast_proto import admin_pb2 as pb
from tests.cluster.troubles.watched_rig import WatchedRig, play

pytestmark = pytest.mark.slow

orders, shop, placed = Workflow("orders"), Service("shop"), Event("placed", str)
is_down: list[bool] = []


def check() -> None:
    if is_down:
        raise TerminalError("the bank is down")


@orders.main(on=placed)
async def place(ctx: WorkflowContext, item: str) -> None:
    await ctx.run(check)


@orders.update
def amend(ctx: WorkflowContext, notes: list[str], item: str) -> None:
    return


@shop.handler
async def bill(ctx: Context, item: str) -> None:
    await ctx.run(check)


@shop.handler
async def relay(ctx: Context, how: str) -> None:
    with suppress(TerminalError):
        match how:
            case "send":
                ctx.send(place["k"], "tea")
            case "send with a key":
                ctx.options(idempotency_key="k").send(bill, "tea")
            case "send with other input":
                ctx.options(idempotency_key="k").send(bill, "coffee")
            case "update":
                ctx.send(amend["k"].or_start(place, "tea"), "milk")
            case "awaited update":
                await ctx.call(amend["k"].or_start(place, "tea"), "milk")
            case "call":
                await ctx.call(place["k"], "tea")
            case "call with a key":
                await ctx.options(idempotency_key="k").call(bill, "tea")


async def ingest(rig: WatchedRig, name: str, key: str = "k") -> None:
    async with rig.client.ingest(name) as producer:
        await producer.send(place[key], "tea", offset=0)


async def troubles(rig: WatchedRig) -> list[pb.Trouble]:
    await asyncio.sleep(3)
    return [each for each in await rig.troubles() if each.kind == pb.Trouble.DROPPED_START]


async def fail(rig: WatchedRig) -> dict[str, str]:
    """Return the ids of the failed invocations, by handler. The run is that of a producer's record."""
    is_down[:] = [True]
    await rig.deploy([orders, shop], take_over=False)
    await ingest(rig, "first")
    await rig.client.send(bill, "tea", idempotency_key="k")
    assert await troubles(rig) == []
    return {each.handler: each.id async for each in rig.client.invocations(status="failed")}


async def post_another_body(rig: WatchedRig) -> None:
    with pytest.raises(AssertionError, match="422"):
        await rig.post("/shop/bill/send", JSON | {"idempotency-key": "k"}, b'"coffee"')


Start = Callable[[WatchedRig], Awaitable[object]]
JSON = {"content-type": "application/json"}
UNTOLD: dict[str, Start] = {
    "ctx.send": lambda rig: rig.client.call(relay, "send"),
    "ctx.send with a key": lambda rig: rig.client.call(relay, "send with a key"),
    "ctx.send with or_start": lambda rig: rig.client.call(relay, "update"),
    "record": lambda rig: ingest(rig, "second"),
    "event": lambda rig: rig.client.publish(placed["k"], "tea"),
    "HTTP": lambda rig: rig.post("/orders/k/place/send", JSON, b'"tea"'),
}
TOLD_OR_REPEATED: dict[str, Start] = {
    "ctx.call": lambda rig: rig.client.call(relay, "call"),
    "ctx.call with a key": lambda rig: rig.client.call(relay, "call with a key"),
    "ctx.call with or_start": lambda rig: rig.client.call(relay, "awaited update"),
    "call with or_start": lambda rig: rig.client.call(amend["k"].or_start(place, "tea"), "milk"),
    "signal with or_start": lambda rig: rig.client.signal(place["k"].or_start(place, "tea"), "go", True),
    "send": lambda rig: rig.client.send(place["k"], "coffee"),
    "send with a key": lambda rig: rig.client.send(bill, "tea", idempotency_key="k"),
    "call": lambda rig: rig.client.call(place["k"], "tea"),
    "call with a key": lambda rig: rig.client.call(bill, "tea", idempotency_key="k"),
    "HTTP with another body": post_another_body,
    "the same record": lambda rig: ingest(rig, "first"),
}


@pytest.mark.parametrize("sender", UNTOLD)
def test_it_is_reported_once_until_the_advised_reset(sender: str, tmp_path: Path) -> None:
    async def scenario(rig: WatchedRig) -> None:
        ids = await fail(rig)
        for _ in range(2):
            await UNTOLD[sender](rig)
            [trouble] = await troubles(rig)
            assert (trouble.invocation_id, trouble.invocations) == (ids[trouble.handler], 1)
            assert ("rerun_failed" in trouble.remedy) == (trouble.handler == "place")
            await rig.restart_node(1)
            assert [each.since_ms for each in await troubles(rig)] == [trouble.since_ms]
        [advised] = re.findall(r"invocations reset (\w+)", trouble.remedy)
        await rig.client.reset(advised)  # It fails again, but has run.
        assert await troubles(rig) == []
        await rig.restart_node(1)
        assert await troubles(rig) == []

    play(scenario, 1, tmp_path)


def test_it_is_not_reported_if_the_sender_is_told_or_repeats_itself(tmp_path: Path) -> None:
    async def scenario(rig: WatchedRig) -> None:
        await fail(rig)
        for sender, start in TOLD_OR_REPEATED.items():
            with suppress(IngressError, TerminalError):
                await start(rig)
            assert (await troubles(rig), rig.unconsumed()) == ([], []), sender

    play(scenario, 1, tmp_path)


def test_each_key_counts_until_it_is_run_again_or_purged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dropped_starts, "ROWS_PER_PAGE", 2)

    async def scenario(rig: WatchedRig) -> None:
        await fail(rig)
        for round_ in ("fails", "is dropped"):
            for key in "abcdefghi":
                await ingest(rig, f"{key} {round_}", key)
            await asyncio.sleep(3)
        is_down.clear()
        for key in "abcdefg":
            await rig.client.send(place[key], "tea", rerun_failed=True)
        for count in (2, 1):
            [trouble] = await troubles(rig)
            assert trouble.invocations == count
            await rig._submit(Purge, trouble.invocation_id)
        assert await troubles(rig) == []

    play(scenario, 1, tmp_path)


def test_a_send_with_other_input_is_reported_beside_failed_work_until_its_purge(tmp_path: Path) -> None:
    async def scenario(rig: WatchedRig) -> None:
        await fail(rig)
        await rig.client.call(relay, "send with other input")
        await rig.client.call(relay, "send with a key")
        await rig.restart_node(1)
        found = {each.circumstance: each for each in await troubles(rig)}
        assert found.keys() == {pb.Trouble.OTHER_INPUT, pb.Trouble.ORDINARY}
        [advised] = re.findall(r"invocations purge (\w+)", found[pb.Trouble.OTHER_INPUT].remedy)
        await rig._submit(Purge, advised)
        assert [each.circumstance for each in await troubles(rig)] == [pb.Trouble.ORDINARY]

    play(scenario, 1, tmp_path)
