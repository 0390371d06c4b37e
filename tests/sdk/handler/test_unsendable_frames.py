"""A frame that the codec can't encode fails its attempt once, and nothing behind it is stored or begun."""

from __future__ import annotations

import asyncio
from contextlib import closing
from threading import Event

import pytest

from holdfast import ObjectContext, VirtualObject, emit, record_progress
from holdfast.testing import Engine
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.journal.framing import split_frames
from tests.sdk.bench import Bench

POISON = "poison"
desk = VirtualObject("desk")
effects: list[str] = []


class FailsOnce:
    has_failed = False

    def encode(self, data: bytes) -> bytes:
        if POISON.encode() in data and not self.has_failed:
            self.has_failed = True
            raise LookupError("the key service is down")
        return data

    def decode(self, data: bytes) -> bytes:
        return data


@desk.handler
async def note(ctx: ObjectContext, text: str) -> None:
    pass


async def act(how: str) -> None:
    effects.append(how)
    if how == "progress":
        await record_progress(POISON)


@desk.handler
async def work(ctx: ObjectContext, how: str) -> str:
    if how == "send":
        ctx.send(note["other"], POISON)
    elif how in ("state", "start request"):
        ctx.set("text", POISON)
    elif how.endswith("item"):
        await ctx.emit(POISON)
    if how != "last item":
        await ctx.step(at_most_once=how == "start request")(act, how)
    return how


@pytest.mark.parametrize("replay", ["always", "never"])
@pytest.mark.parametrize(
    ("how", "executions"),
    [("send", 1), ("item", 1), ("last item", 0), ("start request", 1), ("state", 2), ("progress", 2)],
)
async def test_the_next_attempt_completes_the_call(how, executions, replay, caplog):
    effects.clear()
    async with Engine([desk], codec=FailsOnce(), replay=replay) as engine:
        handle = await engine.send(work["k"], how)
        assert await handle.result() == how
        assert [item async for item in handle.stream(str)] == ([POISON] if how.endswith("item") else [])
    assert len(effects) == executions
    assert "after its attempt ended" not in caplog.text


async def test_no_thread_begins_a_step_behind_the_frame(monkeypatch):
    with closing(Bench([desk], codec=FailsOnce())) as bench:
        started = []
        monkeypatch.setattr(bench.steps, "start", lambda step, holder: started.append(step))
        call = await bench.run(work["k"], "send")
    assert (call.last[0], call.commands, started) == (M.ERROR, [], [])


async def test_a_failing_handler_sends_only_the_reports_of_what_still_runs_and_the_error(monkeypatch):
    shop, release = VirtualObject("shop"), Event()

    @shop.handler
    async def order(ctx: ObjectContext) -> None:
        abandoned = ctx.run(release.wait)
        ctx.run(asyncio.Event().wait)
        await ctx.sleep(1)
        abandoned.cancel()
        ctx.set("text", POISON)
        raise ConnectionError

    with closing(Bench([shop], codec=FailsOnce())) as bench:
        call, frames = bench.begin(order["k"]), []
        received = call.received
        monkeypatch.setattr(call, "received", lambda data: (frames.extend(split_frames(data)), received(data)))
        try:
            await bench.settle(call)
        finally:
            release.set()
    assert [code for code, _, _ in frames] == [M.RUN, M.RUN, M.SLEEP, M.STEP_LIMIT, M.STEP_LIMIT, M.ERROR]
    assert all(ep.StepLimit.FromString(body).thread_runs for _, _, body in frames[3:5])
    assert b"the key service is down" in frames[5][2]


async def test_no_result_is_sent_for_a_step_whose_command_was_dropped():
    shop = VirtualObject("shop")

    @shop.handler
    async def order(ctx: ObjectContext) -> None:
        ctx.set("text", POISON)
        await ctx.run(report)

    async def report() -> None:
        await emit("halfway")  # This takes the held commands along, and the step's result follows at once.

    with closing(Bench([shop], codec=FailsOnce())) as bench:
        call = bench.begin(order["k"], answers=False)
        await bench.settle(call)
    assert (call.last[0], call.commands, call.proposed) == (M.ERROR, [], [])
