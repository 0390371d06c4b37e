"""What a default factory generates for a received value holds for the whole invocation."""

import asyncio
from dataclasses import dataclass, field
from typing import Any
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field

from holdfast import Context, Event, RetryableError, Service, TerminalError, Workflow, WorkflowContext
from holdfast._handler.journal.readings import Readings
from holdfast.replaying import replay
from holdfast.serde import serde_for
from holdfast.testing import Engine
from holdfast_partition_processor.machine.journal import readings
from holdfast_partition_processor.model.command import RestartInvocation
from holdfast_proto import admin_pb2
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.values.readings import READINGS_TAG
from tests.sdk.testing.scrambled_codec import Scrambled
from tests.sdk.testing.step_tools import detail_of, step_records, submit


class Order(BaseModel):
    id: UUID = Field(default_factory=uuid4)


@dataclass
class Basket:
    lines: list[str] = field(default_factory=list)


codecs = pytest.mark.parametrize("codec", [None, Scrambled()], ids=["plain", "codec"])


def journal_of(engine: Engine, invocation_id: str) -> bytes:
    return b"".join(entry.raw for entry in detail_of(engine, invocation_id).journal)


@codecs
async def test_every_received_value_is_the_same_in_replays_after_a_reset_and_offline(codec: Any) -> None:
    shop, other = Workflow("shop"), Service("other")
    seen: dict[str, set[UUID]] = {}
    is_broken = True

    def see(name: str, order: Order) -> None:
        seen.setdefault(name, set()).add(order.id)

    @other.handler
    async def empty(ctx: Context) -> dict[str, int]:
        return {}

    @shop.main
    async def run(ctx: WorkflowContext, order: Order, gift: Order) -> None:
        see("input", order)
        see("second parameter", gift)
        see("signal", await ctx.signal("more", Order))
        see("equal signal", await ctx.signal("more", Order))
        answer = ctx.awakeable(Order)
        ctx.resolve_awakeable(answer.id, {})
        see("awakeable", await answer)
        await ctx.promise("paid", dict).resolve({})
        see("promise", await ctx.promise("paid", Order))
        see("promise", await ctx.promise("paid", Order).peek() or Order())
        for name in ("call", "equal call"):
            see(name, await (call := ctx.call_by_name("other", "empty", type=Order)))
        see("attach", await ctx.attach(await call.invocation_id, Order))
        ctx.set("old", {})
        for _ in range(2):
            see("state", await ctx.get("old", Order, Order()))
        ctx.state_list("log", dict).extend([{}, {}])
        for position, item in enumerate(await ctx.state_list("log", Order).read()):
            see(f"item {position}", item)
        added: list[Order] = []
        await ctx.handle_updates(added, until=lambda: added)
        see("update", added[0])
        await ctx.step(name="cut")(abs, 1)
        see("event", await ctx.wait_for(Event("placed", Order)["k"]))
        see("late signal", await ctx.signal("more", Order))
        if await ctx.run(lambda: is_broken):
            raise TerminalError("broken")

    @shop.update
    def add(ctx: WorkflowContext, added: list[Order], order: Order) -> None:
        added.append(order)

    async with Engine([shop, other], replay="always", codec=codec) as engine:
        sent = await engine.send_by_name("shop", "run", {"order": {}, "gift": {}}, key="k")
        for _ in range(3):
            await engine.settle()
            await engine.signal(sent.id, "more", {})
        await engine.call_by_name("shop", "add", {}, key="k")
        await engine.publish(Event("placed", dict)["k"], {})
        with pytest.raises(TerminalError, match="broken"):
            await sent.result()
        is_broken = False
        await sent.reset(from_step="cut", force=True)
        await sent.result()
        journal = journal_of(engine, sent.id)
        request = admin_pb2.GetInvocationRequest(id=sent.id, whole=True)
        recording = await engine._connection.administer("GetInvocation", request, safe_to_repeat=True)
    [read] = (entry for entry in recording.journal if entry.type == MessageType.READ_LIST_COMPLETION)
    read.list_items[:] = [b"{}"] * 2  # An export fetches these separately.
    replayed = await asyncio.to_thread(replay, [shop], recording, codec=codec)
    assert replayed.end == "ended", replayed.message
    assert [name for name, ids in seen.items() if len(ids) > 1] == []
    ids = set[UUID]().union(*seen.values())
    assert len(ids) == len(seen) == 15
    assert {str(each).encode() in journal for each in ids} == {codec is None}


async def test_a_def_handler_that_waits_before_its_first_command_keeps_its_input() -> None:
    shop, seen = Service("shop"), list[UUID]()

    @shop.handler
    def place(ctx: Context, order: Order) -> None:
        seen.append(order.id)
        ctx.signal("go", int).result()

    async with Engine([shop]) as engine:
        sent = await engine.send_by_name("shop", "place", {})
        await engine.settle()
        await engine.crash()
        await engine.signal(sent.id, "go", 1)
        await sent.result()
    assert seen == [seen[0]] * 2


@pytest.mark.parametrize(
    ("kind", "body", "generates"), [(Order, {}, True), (Order, {"id": str(UUID(int=1))}, False), (Basket, {}, False)]
)
async def test_a_step_waits_for_the_journal_only_after_a_value_was_generated(kind, body, generates) -> None:
    shop = Service("shop")

    async def look(invocation_id: str) -> list[bool]:
        return [READINGS_TAG in journal_of(engine, invocation_id), bool(step_records(engine))]

    @shop.handler
    async def place(ctx: Context, order: kind) -> list[bool]:
        return [*await ctx.run(look, ctx.id), *await ctx.run(look, ctx.id)]

    async with Engine([shop]) as engine:
        assert await engine.call_by_name("shop", "place", body) == [generates, generates, generates, False]


async def test_a_factory_that_a_release_adds_strands_nothing_and_holds_from_then_on() -> None:
    seen = list[UUID | None]()

    def app(kind: Any) -> Service:
        shop = Service("shop")

        @shop.handler
        async def place(ctx: Context, order: kind) -> None:
            seen.append(getattr(order, "id", None))
            for _ in range(3):
                await ctx.sleep(60)

        return shop

    async with Engine([app(Basket)], replay="always") as engine:
        sent = await engine.send_by_name("shop", "place", {})
        await engine.settle()
        recording = detail_of(engine, sent.id)
        seen.clear()
        await engine.deploy([app(Order)], take_over=True)
        await sent.result()
    assert (len(seen) > 2, len(set(seen))) == (True, 1)
    assert (await asyncio.to_thread(replay, [app(Order)], recording)).end == "waits"


@codecs
@pytest.mark.parametrize("is_upgraded", [True, False])
async def test_a_failure_handler_a_restart_and_a_reset_get_the_same_input(codec, is_upgraded, monkeypatch) -> None:
    if not is_upgraded:  # A replica of the previous release would not copy the values.
        monkeypatch.setattr(readings, "READINGS_FORMAT", 1_000)
    shop, seen = Service("shop"), list[UUID]()

    async def charge(order: Order) -> None:
        seen.append(order.id)

    @shop.handler
    async def refund(ctx: Context, failed: Order, error: TerminalError) -> None:
        await ctx.run(charge, failed)

    @shop.handler(on_failure=refund)
    async def place(ctx: Context, order: Order) -> None:
        await ctx.run(charge, order)
        raise TerminalError("sold out")

    async with Engine([shop], codec=codec) as engine:
        sent = await engine.send_by_name("shop", "place", {})
        await engine.settle()
        submit(engine, lambda id: RestartInvocation(id, new_id=id[:8] + bytes(range(16))), sent.id)
        await engine.settle()
        await sent.reset(from_step="charge", force=True)
        await engine.settle()
    assert (len(seen), len(set(seen))) == (6, 1 if is_upgraded else 6)


async def test_a_checkpoint_keeps_the_input_and_promises_but_equal_signals_stay_apart() -> None:
    shop, seen = Workflow("shop"), list[tuple[UUID, UUID, UUID]]()

    @shop.main
    async def run(ctx: WorkflowContext, order: Order, left: int = 2) -> None:
        if left == 2:
            await ctx.promise("paid", dict).resolve({})
        signal, paid = await ctx.signal("more", Order), await ctx.promise("paid", Order)
        seen.append((order.id, paid.id, signal.id))
        if left:
            await ctx.checkpoint(order, left - 1)

    async with Engine([shop], replay="always") as engine:
        sent = await engine.send_by_name("shop", "run", {"order": {}}, key="k")
        for _ in range(3):
            await engine.signal(sent.id, "more", {})
        await sent.result()
        assert detail_of(engine, sent.id).journal[0].raw.count(b"promise paid") == 1
    assert [len(set(ids)) for ids in zip(*seen, strict=True)] == [1, 1, 3]


async def test_an_emitted_value_outlasts_a_failed_attempt() -> None:
    shop, seen = Service("shop"), list[UUID]()

    @shop.handler
    async def place(ctx: Context, order: Order) -> None:
        seen.append(order.id)
        await ctx.emit(order.id)
        if len(seen) == 1:
            raise RetryableError("once more")

    async with Engine([shop]) as engine:
        await engine.call_by_name("shop", "place", {})
    assert seen == [seen[0]] * 2


async def test_the_items_of_a_batch_keep_their_own_values() -> None:
    shop, seen = Service("shop"), list[set[UUID]]()

    @shop.handler(batch=2, max_wait="1s")
    async def place(ctx: Context, orders: list[Order]) -> None:
        seen.append({order.id for order in orders})
        await ctx.sleep(60)

    async with Engine([shop], replay="always") as engine:
        await asyncio.gather(*(engine.call_by_name("shop", "place", {}) for _ in range(2)))
    assert (len(seen[0]), seen) == (2, [seen[0]] * 2)


def test_values_that_do_not_fit_into_the_command_are_reported_instead_of_failing_it(caplog) -> None:
    made = Readings()
    made.read("input", "", b"{}", serde_for(Order))
    assert (made.take_field(1, bytes_max=10), made.carrier_index) == (b"", 0)
    assert "generated for input" in caplog.text
