"""An accepted message that nothing has consumed is listed as failed, with its value."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

from holdfast import (
    Context,
    Event,
    IngressError,
    Service,
    TerminalError,
    Workflow,
    WorkflowContext,
    WorkflowSharedContext,
)
from holdfast.testing import Engine
from holdfast_cluster.cli.invocations.timeline import show_detail
from holdfast_partition_processor.machine.retention import unread
from holdfast_partition_processor.model.command import Purge
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.names.identifiers import decode_invocation_id
from tests.sdk.testing.step_tools import detail_of, unconsumed

orders, shop, private = Workflow("orders"), Service("shop"), Workflow("private", journal_retention=0)
placed = Event("placed", int)
refunds: list[int] = []
links: list[str] = []


@orders.handler
async def refund(ctx: WorkflowSharedContext, cents: int) -> None:
    refunds.append(cents)


@orders.main(on=placed, on_failure=refund)
async def place(ctx: WorkflowContext, cents: int) -> int:
    ctx.set("cents", cents)
    return cents


@orders.handler
async def look(ctx: WorkflowSharedContext) -> int | None:
    return await ctx.get("cents", int)


@private.main
async def hide(ctx: WorkflowContext, secret: int) -> None:
    pass


@shop.handler
async def pay(ctx: Context, cents: int) -> int:
    return cents


@shop.handler
async def forward(ctx: Context, cents: int) -> int:
    return await ctx.call(place["o"], cents)


@shop.handler
async def tell(ctx: Context, recipient: str) -> None:
    ctx.send_signal(recipient, "tip", 5)


@shop.handler
async def approve(ctx: Context, how: str) -> None:
    """Waits a minute for an answer, and then goes on for another."""
    answer = ctx.awakeable(str)
    await ctx.run(links.append, answer.id, name="link")
    if how == "timeout":
        with suppress(TimeoutError):
            await asyncio.wait_for(answer, 60)
    else:
        await asyncio.wait([answer], timeout=60)
    await ctx.sleep(60)
    if how == "read later":
        await answer
    elif how == "fail":
        await ctx.run(check)
        await asyncio.gather(answer, ctx.signal("tip", int))


@shop.handler
def approve_in_a_thread(ctx: Context, how: str) -> None:
    answer = ctx.awakeable(str)
    ctx.run(links.append, answer.id, name="link").result()
    ctx.sleep(120).result()
    if how == "read later":
        answer.result()


def check() -> None:
    if not refunds:
        raise TerminalError("not yet")


class Salted:
    def encode(self, data: bytes) -> bytes:
        return os.urandom(8) + data

    def decode(self, data: bytes) -> bytes:
        return data[8:]


@pytest.fixture
async def engine() -> AsyncIterator[Engine]:
    refunds.clear()
    links.clear()
    async with Engine([orders, shop, private]) as engine:
        yield engine


async def test_other_input_gets_a_row_that_owns_nothing(engine: Engine, capsys) -> None:
    for cents in (1, 1, 2, 2):
        run = await engine.send(place["o"], cents)
    assert await unconsumed(engine) == [("call", "", 2)]
    [row] = [each async for each in engine.invocations(status="failed")]
    assert (row.key, row.is_record, row.unconsumed and row.unconsumed.recipient) == ("o", True, run.id)
    show_detail(detail_of(engine, row.id))
    assert "value 2" in " ".join(capsys.readouterr().out.split())
    with pytest.raises(IngressError, match="can't be run"):
        await engine.reset(row.id, force=True)
    engine._driver.node.processors[0].submit(Purge(decode_invocation_id(row.id)))
    assert (await unconsumed(engine), await engine.call(look["o"]), await run.result(), refunds) == ([], 1, 1, [])


async def test_a_row_is_kept_for_30_days(engine: Engine) -> None:
    for cents in (1, 2):
        await engine.send(place["o"], cents)
    await engine.advance("29d")
    assert await unconsumed(engine) == [("call", "", 2)]
    await engine.advance("24h1m")
    assert await unconsumed(engine) == []


async def test_an_outbox_row_with_a_used_key(engine: Engine) -> None:
    async def rows() -> AsyncIterator[pb.IngestBatch]:
        target = pb.Target(service="shop", handler="pay")
        for offset, body in enumerate((b"1", b"1", b"2")):
            record = pb.IngestRecord(offset=offset, target=target, body=body, idempotency_key="k")
            yield pb.IngestBatch(producer="outbox", records=[record])

    await engine._connection.ingest(rows, lambda *_: None)
    assert await unconsumed(engine) == [("call", "k", 2)]


async def test_without_a_journal_retention_no_value_is_stored(engine: Engine) -> None:
    run = await engine.send(hide["h"], 1)
    await run.result()
    await engine.call(tell, run.id)
    [row] = [each async for each in engine.invocations(service=private, status="failed")]
    with pytest.raises(IngressError, match="not retained"):
        await engine.unconsumed_value(row.id)


async def test_a_sender_that_gets_an_error_leaves_no_row(engine: Engine) -> None:
    await engine.call(forward, 1, idempotency_key="k")
    for refused in (
        engine.call(forward, 2, idempotency_key="k"),
        engine.call(forward, 2),
        engine.call(place["o"], 2),
        engine.signal(place["o"], "late", 1),
    ):
        with pytest.raises((IngressError, TerminalError)):
            await refused
    assert await unconsumed(engine) == []


async def test_a_codec_decodes_the_value_but_its_input_is_not_compared() -> None:
    async with Engine([orders], codec=Salted()) as engine:
        for _ in range(2):
            run = await engine.send(place["o"], 1, delay=1)
        await engine.signal(run.id, "tip", 5)
        await run.result()
        assert await unconsumed(engine) == [("signal", "tip", 5)]


async def test_an_event_for_an_ended_workflow(engine: Engine) -> None:
    for cents in (1, 1, 2):
        await engine.publish(placed["o"], cents)
        await engine.settle()
    assert (await unconsumed(engine), refunds) == ([("event", "placed", 2)], [])


async def test_a_handler_signals_an_invocation_that_has_ended(engine: Engine) -> None:
    run = await engine.send(pay, 1)
    await run.result()
    await engine.call(tell, run.id)
    assert await unconsumed(engine) == [("signal", "tip", 5)]


async def test_answers_to_awakeables_that_checkpoints_have_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unread, "DROPPED_MAX", 1)
    polls, asked = Service("polls"), list[str]()

    @polls.handler
    async def poll(ctx: Context, rounds: int) -> str:
        answers = [ctx.awakeable(str) for _ in range(0 if rounds == 1 else 2)]  # One checkpoint forgets none.
        await ctx.run(asked.extend, [each.id for each in answers], name="ask")
        if rounds:
            await ctx.checkpoint(rounds - 1)
        return await answers[0]

    async with Engine([polls]) as engine:
        run = await engine.send(poll, 4)
        await engine.settle()
        for number, id in enumerate(asked[:7]):
            await engine.resolve_awakeable(id, f"answer {number}")
        assert await run.result() == "answer 6"
        assert sorted(value for _, _, value in await unconsumed(engine)) == [f"answer {each}" for each in range(6)]


@pytest.mark.parametrize(
    ("handler", "how", "at_seconds", "is_listed"),
    [
        (approve, "timeout", 30, False),
        (approve, "timeout", 90, True),
        (approve, "race", 30, False),
        (approve, "race", 90, True),
        (approve, "race", 150, True),
        (approve, "read later", 90, False),
        (approve_in_a_thread, "ignore", 30, True),
        (approve_in_a_thread, "read later", 30, False),
    ],
)
async def test_an_answer_that_was_not_read(engine: Engine, handler, how: str, at_seconds: int, is_listed: bool) -> None:
    run = await engine.send(handler, how)
    await engine.advance(at_seconds)
    await engine.resolve_awakeable(links[0], "yes")
    await run.result()
    await engine.resolve_awakeable(links[0], "yes")
    assert await unconsumed(engine) == [("answer", links[0], "yes")] * is_listed


async def test_a_second_answer_that_differs(engine: Engine) -> None:
    await engine.send(approve, "race")
    await engine.settle()
    await engine.resolve_awakeable(links[0], "yes")
    await engine.reject_awakeable(links[0], "no")
    assert await unconsumed(engine) == [("answer", links[0], {"rejected": "no", "code": 500})]


async def test_a_reset_takes_back_the_rows_of_what_it_delivers(engine: Engine) -> None:
    run = await engine.send(approve, "fail")
    await engine.signal(run.id, "tip", 5)
    await engine.advance("3d")
    await engine.resolve_awakeable(links[0], "yes")
    assert await unconsumed(engine) == [("answer", links[0], "yes"), ("signal", "tip", 5)]
    refunds.append(0)
    await run.reset()
    await run.result()
    assert await unconsumed(engine) == []


@pytest.mark.parametrize(
    ("how", "is_listed"),
    [
        ("ignores", True),
        ("times out", True),
        ("never awaits", True),
        ("peeks too early", True),
        ("times out, checkpoint", True),
        ("awaits", False),
        ("awaits, checkpoint", False),
        ("awaits later", False),
        ("times out, peeks", False),
        ("another handler awaits", False),
        ("another handler awaits later", False),
    ],
)
async def test_a_promise_that_its_run_has_not_read_is_listed(how: str, is_listed: bool) -> None:
    reviews = Workflow("reviews")

    @reviews.main
    async def review(ctx: WorkflowContext, how: str) -> None:
        approval = ctx.promise("approval", str)
        if how.startswith("times out"):
            with suppress(TimeoutError):
                await asyncio.wait_for(approval.wait(), 5)
        elif how == "peeks too early":
            await approval.peek()
        elif how in ("awaits", "awaits, checkpoint"):
            await approval
        waiting = approval.wait() if how in ("never awaits", "awaits later") else None
        await ctx.sleep(20)
        if waiting is not None and how == "awaits later":
            await waiting
        elif how.endswith("peeks"):
            await approval.peek()
        elif how.endswith("checkpoint"):
            await ctx.checkpoint("ignores")
        await ctx.promise("for others", int).resolve(1)

    @reviews.handler
    async def agree(ctx: WorkflowSharedContext) -> None:
        await ctx.promise("approval", str).resolve("yes")

    @reviews.handler
    async def watch(ctx: WorkflowSharedContext, seconds: int) -> None:
        await ctx.sleep(seconds)
        await ctx.promise("approval", str)

    async with Engine([reviews]) as engine:
        run = await engine.send(review["r"], how)
        if how.startswith("another"):
            await engine.send(watch["r"], 15 if how.endswith("later") else 1)
        await engine.advance(10)
        await engine.call(agree["r"])
        await engine.advance(60)
        await run.result()
        assert await unconsumed(engine) == [("promise", "approval", "yes")] * is_listed


@pytest.mark.parametrize("reads", [False, True])
async def test_a_blocking_run_reports_whether_it_has_read_a_promise(reads: bool) -> None:
    reviews = Workflow("reviews")

    @reviews.main
    def review(ctx: WorkflowContext) -> None:
        approval = ctx.promise("approval", str).wait()
        (approval if reads else ctx.sleep(20)).result()

    @reviews.handler
    async def agree(ctx: WorkflowSharedContext) -> None:
        await ctx.promise("approval", str).resolve("yes")

    async with Engine([reviews], replay="never") as engine:
        run = await engine.send(review["r"])
        await engine.advance(10)
        await engine.call(agree["r"])
        await run.result()
        assert await unconsumed(engine) == [("promise", "approval", "yes")] * (not reads)
