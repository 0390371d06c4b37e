"""An invocation that has set a message aside is a warning for as long as it waits for a valid one."""

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest

from holdfast import Context, Event, Service, Workflow, WorkflowContext, WorkflowSharedContext
from holdfast_proto import admin_pb2 as pb
from tests.cluster.troubles.watched_rig import WatchedRig, play

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("kind", "end"),
    [("signal", "correction"), ("answer", "correction"), ("event", "correction"), ("signal", "timeout")],
)
def test_it_is_reported_until_the_wait_ends(kind: str, end: str, tmp_path: Path) -> None:
    orders, ids = Service("orders"), list[str]()

    @orders.handler
    async def place(ctx: Context) -> None:
        answer = ctx.awakeable(bool)
        ids.append(answer.id)
        await ctx.sleep(5)
        with suppress(TimeoutError):
            async with asyncio.timeout(300):
                if kind == "event":
                    await ctx.wait_for(Event("decided", bool)["k"])
                else:
                    await (answer if kind == "answer" else ctx.signal("decision", bool))
        await (ctx.signal("decision", bool) if end == "correction" else ctx.sleep("1h"))

    async def scenario(rig: WatchedRig) -> None:
        async def send(value: object) -> None:
            if kind == "signal":
                await rig.client.signal(run.id, "decision", value)
            elif kind == "answer":
                await rig.client.resolve_awakeable(ids[0], value)
            else:
                await rig.client.publish(Event("decided", type(value))["k"], value)

        await rig.deploy([orders], take_over=False)
        run = await rig.client.send(place)
        await asyncio.sleep(1)
        await send("true")
        for seconds in (10, 100, 0):  # It runs, then it is suspended, and then it has a new leader.
            await (asyncio.sleep(seconds) if seconds else rig.restart_node(1))
            await asyncio.sleep(5)
            [trouble] = await rig.troubles()
            assert (trouble.kind, trouble.invocation_id, trouble.invocations) == (pb.Trouble.SET_ASIDE, run.id, 1)
            assert kind in trouble.summary
        await (send(True) if end == "correction" else asyncio.sleep(300))
        await asyncio.sleep(5)
        assert await rig.troubles() == []

    play(scenario, 1, tmp_path)


def test_a_promise_is_reported_until_it_is_resolved_again(tmp_path: Path) -> None:
    orders = Workflow("orders")

    @orders.main
    async def place(ctx: WorkflowContext) -> None:
        await ctx.promise("paid", bool)
        await ctx.sleep("1h")

    @orders.handler
    async def pay(ctx: WorkflowSharedContext, value: bool | str) -> None:
        await ctx.promise("paid", bool | str).resolve(value)

    async def scenario(rig: WatchedRig) -> None:
        await rig.deploy([orders], take_over=False)
        await rig.client.call(pay["k"], "true")
        await rig.client.send(place["k"])
        for seconds in (15, 100):  # It runs, and then it is suspended.
            await asyncio.sleep(seconds)
            [trouble] = await rig.troubles()
            assert "a mistyped promise" in trouble.summary
        await rig.client.call(pay["k"], True)
        await asyncio.sleep(5)
        assert await rig.troubles() == []

    play(scenario, 1, tmp_path)
