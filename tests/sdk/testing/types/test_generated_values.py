"""What a default factory generates for a received value holds for the whole invocation."""

import asyncio
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Any
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field

from holdfast import Context, Event, RetryableError, Service, TerminalError, Workflow, WorkflowContext
from holdfast._handler.journal.markers import marker_command
from holdfast._handler.journal.readings import READINGS_MARKER, Readings
from holdfast._handler.journal.size import SizeLimit
from holdfast.replaying import replay
from holdfast.serde import serde_for
from holdfast.testing import Engine, _app
from holdfast_partition_processor.machine.journal import readings
from holdfast_partition_processor.model.command import FORMAT_VERSION, RestartInvocation, ResumeInvocation
from holdfast_partition_processor.model.tables import Frame
from holdfast_proto import admin_pb2
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType, encode_frame
from holdfast_proto.values.readings import READINGS_TAG
from tests.sdk.testing.scrambled_codec import Scrambled, Tripling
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


def sold_out_shop(kind: Any, seen: list[Any]) -> Service:
    shop = Service("shop")

    async def charge(order: Any) -> None:
        seen.append(getattr(order, "id", None))

    @shop.handler
    async def refund(ctx: Context, failed: kind, error: TerminalError) -> None:
        await ctx.run(charge, failed)

    @shop.handler(on_failure=refund)
    async def place(ctx: Context, order: kind) -> None:
        await ctx.run(charge, order)
        raise TerminalError("sold out")

    return shop


@pytest.mark.parametrize("is_upgraded", [True, False])
async def test_generated_values_fit_beside_an_input_that_fills_its_frame(is_upgraded, monkeypatch) -> None:
    monkeypatch.setattr(readings, "FRAME_BYTES_MAX", 0)
    if not is_upgraded:  # A replica of the previous release would leave them out.
        monkeypatch.setattr(readings, "WHOLE_READINGS_FORMAT", 1_000)
    seen = list[UUID]()
    async with Engine([sold_out_shop(Order, seen)]) as engine:
        sent = await engine.send_by_name("shop", "place", {})
        await engine.settle()
        await sent.reset(from_step="charge", force=True)
        await engine.settle()
    assert (len(seen), len(set(seen))) == (4, 1 if is_upgraded else 4)


@codecs
async def test_a_run_that_lacks_its_generated_values_pauses_until_it_needs_none(codec, monkeypatch) -> None:
    monkeypatch.setattr(readings, "INPUT_BYTES_MAX", 0)
    seen = list[UUID | None]()
    async with Engine([sold_out_shop(Order, seen)], codec=codec) as engine:
        sent = await engine.send_by_name("shop", "place", {})
        await engine.settle()
        assert len(seen) == 1, "the failure handler has not used another id"
        request = admin_pb2.ListInvocationsRequest()
        listed = await engine._connection.administer("ListInvocations", request, safe_to_repeat=True)
        [paused] = (each for each in listed.invocations if each.id != sent.id)
        assert "too large to be carried over" in paused.last_failure
        await engine.deploy([sold_out_shop(Basket, seen)], take_over=True)
        submit(engine, ResumeInvocation, paused.id)
        await engine.settle()
    assert seen[1:] == [None]


@pytest.mark.parametrize(
    ("sources", "wanted", "expected"),
    [
        (["promise a", "promise b"], "", ["promise "]),
        (["input", "promise a"], "", [""]),
        (["input", "promise a"], "promise ", ["promise a"]),
        (["input"], "promise ", []),
    ],
)
def test_a_mark_covers_all_sources_that_were_left_out_and_outlasts_its_journal(sources, wanted, expected, monkeypatch):
    def carried(recorded: list[pb.Reading], source: str) -> list[pb.Reading]:
        bodies = [pb.IssuedAt(readings=[each]).SerializeToString() for each in recorded]
        rows = [(b"", Frame(encode_frame(MessageType.RUN, body), 0)) for body in bodies]
        context: Any = SimpleNamespace(format=FORMAT_VERSION, storage=SimpleNamespace(scan=lambda *_: rows))
        return list(pb.InputCommandMessage.FromString(readings.with_readings(context, b"", b"", 0, source)).readings)

    monkeypatch.setattr(readings, "INPUT_BYTES_MAX", 100)
    marks = carried([pb.Reading(source=each, generated=bytes(100)) for each in sources], wanted)
    assert marks == [pb.Reading(source=each, left_out=True) for each in expected]
    assert [each.left_out for each in carried(marks, "promise ")] == [True] * len(expected)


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


@pytest.mark.parametrize("codec", [None, Tripling()], ids=["plain", "codec"])
@pytest.mark.parametrize("first", ["a full command", "a step"])
async def test_values_that_exceed_one_command_are_all_recorded(first: str, codec: Any, monkeypatch) -> None:
    limit = 210_000
    monkeypatch.setattr(_app, "Limits", partial(_app.Limits, frame_bytes_max=limit))
    monkeypatch.setattr("holdfast._handler.journal.readings.READING_BYTES", 10_000)
    shop, seen = Workflow("shop"), set()

    @shop.main
    async def place(ctx: WorkflowContext, orders: list[Order]) -> None:
        seen.add(tuple(order.id for order in orders))
        if first == "a full command":
            ctx.set("picture", bytes(limit // (3 if codec else 1) - 200))
        await ctx.run(int)
        await ctx.sleep(60)

    async with Engine([shop], codec=codec) as engine:
        await engine.call_by_name("shop", "place", [{}] * 4_000, key="k")
    assert len(seen) == 1


def test_a_value_that_fits_into_no_entry_is_reported_instead_of_failing_the_run(caplog) -> None:
    made = Readings()
    made.read("input", "", b"{}", serde_for(Order))
    marker = marker_command(READINGS_MARKER, 1).SerializeToString()
    frame = made.attach(MessageType.SLEEP, marker, 1, SizeLimit(len(marker) + 10, "shop/place"))
    assert (frame, made.carrier_index, made.unsent) == (encode_frame(MessageType.SLEEP, marker), 0, [])
    assert "generated for input" in caplog.text
