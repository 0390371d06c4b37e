"""Resets and new runs of failed workflows, judged by what a bank and a warehouse have seen."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any
from uuid import UUID

import pytest

from holdfast import (
    Context,
    IngressError,
    ObjectContext,
    OutcomeUnknown,
    RetryableError,
    RetryPolicy,
    Service,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    WorkflowSharedContext,
    saga,
)
from holdfast._handler.journal import journal
from holdfast.testing import Engine
from holdfast_partition_processor.machine.reset import plan
from holdfast_partition_processor.model.tables import sortable_id
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.identifiers import decode_invocation_id


@dataclass
class World:
    """A bank that ignores a reference which it has seen, even after a refund, and a warehouse that may be broken."""

    seen: list[str] = field(default_factory=list)
    paid: set[str] = field(default_factory=set)
    events: list[str] = field(default_factory=list)
    is_broken: bool = True


world = World()


@pytest.fixture(autouse=True)
def new_world() -> None:
    global world
    world = World()


def charge(reference: UUID | str) -> None:
    world.events.append("charge")
    if str(reference) not in world.seen:
        world.seen.append(str(reference))
        world.paid.add(str(reference))


def refund(reference: UUID | str) -> None:
    world.events.append("refund")
    world.paid.discard(str(reference))


def ship() -> str:
    if world.is_broken:
        raise TerminalError("unknown carrier")
    world.events.append("ship")
    return "shipped"


def note(text: str) -> None:
    world.events.append(text)


async def reset(engine: Engine, id: str, from_step: str = "", **fields: Any) -> pb.ResetInvocationResponse:
    request = pb.ResetInvocationRequest(id=id, from_step=from_step, **fields)
    response: pb.ResetInvocationResponse = await engine._connection.administer(
        "ResetInvocation", request, safe_to_repeat=False
    )
    return response


async def failed(engine: Engine, handler: Any, *args: Any, **options: Any) -> Any:
    """Run a handler until it fails, and then repair the warehouse."""
    handle = await engine.send(handler, *args, **options)
    with pytest.raises(TerminalError):
        await handle.result()
    world.is_broken = False
    await engine.settle()  # Its failure handler, if any, has run.
    return handle


async def rows(engine: Engine, statement: str) -> list[Any]:
    response = await engine._connection.administer("Query", pb.QueryRequest(statement=statement), safe_to_repeat=True)
    return list(json.loads(response.rows))


orders, shop, stock = Workflow("orders"), Service("shop"), VirtualObject("stock")


@orders.main
async def place(ctx: WorkflowContext) -> str:
    ctx.set("tries", await ctx.get("tries", int, 0) + 1)
    await ctx.run(charge, ctx.uuid())
    await ctx.run(note, "packed")
    ctx.set("tries", await ctx.get("tries", int, 0) + 10)
    return await ctx.run(ship)


@orders.handler
async def tries(ctx: WorkflowSharedContext) -> int:
    return await ctx.get("tries", int, 0)


@shop.handler
async def in_saga(ctx: Context, by_id: bool) -> str:
    await ctx.run(note, f"checked {ctx.uuid()}")
    async with saga(ctx) as steps:
        reference = ctx.id if by_id else ctx.uuid()
        steps.undo(refund, reference)
        await ctx.run(charge, reference)
        return await ctx.run(ship)


@shop.handler
def in_thread(ctx: Context) -> str:
    reference = ctx.uuid()
    ctx.sleep(1).result()
    with saga(ctx) as steps:
        steps.undo(refund, reference)
        ctx.run(charge, reference).result()
        return ctx.run(ship).result()


@shop.handler
async def by_hand(ctx: Context) -> str:
    reference = ctx.uuid()
    await ctx.run(charge, reference)
    try:
        return await ctx.run(ship)
    except TerminalError:
        await ctx.run(refund, reference)
        raise


@shop.handler
async def ask(ctx: Context) -> str:
    answer = ctx.awakeable(str)
    await ctx.run(note, answer.id)
    await ctx.run(ship)
    return await answer + await ctx.signal("note", str)


@shop.handler
async def child(ctx: Context) -> str:
    await ctx.run(charge, ctx.uuid())
    await ctx.sleep("1h")
    return await ctx.run(ship)


@shop.handler
async def parent(ctx: Context) -> str:
    return await ctx.call(child)


@shop.handler(journal_retention=0)
async def unretained(ctx: Context) -> str:
    await ctx.sleep("1h")
    return "late"


@shop.handler(cancel_abandoned=False)
async def awaits_two(ctx: Context) -> str:
    call, answer = ctx.call(unretained), ctx.awakeable(str)
    await ctx.run(note, answer.id)
    await ctx.run(ship)
    return await call + await answer


@shop.handler
async def slow(ctx: Context) -> str:
    await ctx.run(note, "slow")
    await ctx.sleep("1h")
    return "slow"


@shop.handler(cancel_abandoned=False)
async def beside(ctx: Context) -> str:
    call = ctx.call(slow)
    await ctx.run(ship)
    return await call


@shop.handler
async def starts(ctx: Context, again: bool) -> str:
    return await ctx.call(place["o"], rerun_failed=again)


@stock.handler
async def take(ctx: ObjectContext) -> None:
    left = await ctx.get("left", int, 10)
    await ctx.run(ship)
    ctx.set("left", left - 1)


@pytest.fixture(params=[0.0, 1.0], ids=["steady", "crashing"])
async def engine(request: pytest.FixtureRequest) -> AsyncIterator[Engine]:
    async with Engine([orders, shop, stock], crash_rate=request.param) as engine:
        yield engine


def happened() -> list[str]:
    """Return the events without the repetitions that crashes cause."""
    return [each for number, each in enumerate(world.events) if world.events[number - 1 : number] != [each]]


async def test_a_workflow_goes_on_from_the_step_that_failed_and_its_earlier_run_stays(engine: Engine) -> None:
    handle = await failed(engine, place["o"])
    planned = await reset(engine, handle.id, dry_run=True)
    assert (planned.kept, planned.repeated_steps, planned.earlier_run_id) == (["charge", "note"], ["ship"], "")
    assert (await engine.status(handle.id)).status == "failed"

    done = await reset(engine, handle.id)
    assert await handle.result() == "shipped"
    assert happened() == ["charge", "packed", "ship"]
    listed = "SELECT id, earlier_run_of, completion_result, resets FROM sys_invocation ORDER BY resets"
    assert await rows(engine, listed) == [
        [done.earlier_run_id, handle.id, "failure", 0],
        [handle.id, None, "success", 1],
    ]
    with pytest.raises(IngressError, match=f"earlier run of {handle.id}"):
        await reset(engine, done.earlier_run_id)


async def test_purging_an_earlier_run_leaves_the_workflow_alone() -> None:
    waits = Workflow("waits")

    @waits.main
    async def run(ctx: WorkflowContext) -> int:
        ctx.set("n", 1)
        await ctx.run(ship)
        await ctx.sleep("30d")
        return await ctx.get("n", int, 0)

    async with Engine([waits]) as engine:
        handle = await failed(engine, run["w"])
        await reset(engine, handle.id)
        await engine.advance("3d")
        assert await rows(engine, "SELECT id FROM sys_invocation") == [[handle.id]]
        assert await rows(engine, "SELECT value_utf8 FROM state") == [["1"]]
        assert await handle.result(timeout=None) == 1


async def test_a_step_that_runs_again_keeps_its_reference_and_state_is_rolled_back(engine: Engine) -> None:
    handle = await failed(engine, place["o"])
    assert not (await reset(engine, handle.id, "charge")).new_references
    await handle.result()
    assert (happened().count("charge"), len(world.paid)) == (2, 1)
    assert await engine.call(tries["o"]) == 11


async def test_a_repeated_request_resets_once(engine: Engine) -> None:
    handle = await failed(engine, place["o"])
    world.is_broken = True
    first = await reset(engine, handle.id, idempotency_key="a")
    await engine.settle()
    again = await reset(engine, handle.id, idempotency_key="a")
    assert again.earlier_run_id == first.earlier_run_id
    assert await rows(engine, "SELECT max(resets) FROM sys_invocation") == [[1]]

    world.is_broken = False
    await reset(engine, handle.id, idempotency_key="b")
    await handle.result()
    with pytest.raises(IngressError, match="has succeeded"):
        await reset(engine, handle.id, "ship")


@pytest.mark.parametrize(("step", "problem"), [("shipp", r"charge \(entry"), ("99", "no entry 99"), (" ", "a name")])
async def test_an_unknown_step_is_refused(step: str, problem: str) -> None:
    async with Engine([orders]) as engine:
        handle = await failed(engine, place["o"])
        with pytest.raises(IngressError, match=problem):
            await reset(engine, handle.id, step)


async def test_what_a_saga_has_undone_is_never_kept_and_gets_a_new_reference_each_time(engine: Engine) -> None:
    handle = await failed(engine, in_saga, False)
    with pytest.raises(IngressError, match=r"charge .* would be kept"):
        await reset(engine, handle.id, "ship", force=True)
    with pytest.raises(IngressError, match=r"charge .* would be kept"):
        await reset(engine, handle.id, "refund", force=True)
    world.is_broken = True
    await reset(engine, handle.id, force=True)
    await engine.settle()
    world.is_broken = False
    assert (await reset(engine, handle.id, force=True)).new_references
    await handle.result()
    assert (len(world.seen), world.paid) == (3, {world.seen[2]})
    assert len([each for each in happened() if each.startswith("checked")]) == 1


async def test_a_reference_from_before_the_saga_is_drawn_again(engine: Engine) -> None:
    handle = await failed(engine, in_thread)
    with pytest.raises(IngressError, match="the reference that it used"):
        await reset(engine, handle.id, "charge")
    await reset(engine, handle.id)
    await handle.result()
    assert world.paid == {world.seen[1]}


async def test_a_reference_beside_a_large_argument_is_drawn_again() -> None:
    large = Service("large")

    def charge_for(lines: list[int], reference: UUID) -> None:
        charge(reference)

    def refund_for(lines: list[int], reference: UUID) -> None:
        refund(reference)

    @large.handler
    async def order(ctx: Context) -> str:
        lines, reference = list(range(5_000)), ctx.uuid()
        await ctx.sleep(1)
        async with saga(ctx) as steps:
            steps.undo(refund_for, lines, reference)
            await ctx.run(charge_for, lines, reference)
            return await ctx.run(ship)

    async with Engine([large]) as engine:
        handle = await failed(engine, order)
        await reset(engine, handle.id)
        await handle.result()
    assert (len(world.seen), world.paid) == (2, {world.seen[-1]})


async def test_an_undone_step_whose_reference_stays_needs_force(engine: Engine) -> None:
    handle = await failed(engine, in_saga, True)
    with pytest.raises(IngressError, match="duplicate"):
        await reset(engine, handle.id)
    assert "duplicate" in (await reset(engine, handle.id, force=True)).warnings[0]


@pytest.mark.parametrize(
    ("other", "problem"),
    [("step", "no undo of its own"), ("call", "no undo of its own"), ("keyed call", "first purge inv_")],
)
async def test_work_in_a_saga_that_would_be_doubled_or_skipped_needs_force(other: str, problem: str) -> None:
    service = Service("s")

    @service.handler
    async def pay(ctx: Context, reference: UUID | None) -> None:
        await ctx.run(charge, reference or ctx.uuid())

    @service.handler
    async def order(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(refund, reference := ctx.uuid())
            await ctx.options(idempotency_key="k" if other == "keyed call" else None).call(pay, reference)
            if other != "keyed call":
                await (ctx.run(charge, ctx.uuid()) if other == "step" else ctx.call(pay, None))
            await ctx.run(ship)

    async with Engine([service]) as engine:
        handle = await failed(engine, order)
        with pytest.raises(IngressError, match=f"{'charge' if other == 'step' else 's/pay'}.*{problem}"):
            await reset(engine, handle.id)


async def test_a_cancelled_saga_that_waited_for_its_step_needs_no_force() -> None:
    service = Service("s")

    @service.handler
    async def order(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(refund, reference := ctx.uuid())
            await ctx.run(charge, reference)
            await ctx.step(retry=RetryPolicy(initial_interval="1h"))(ship_or_retry)

    def ship_or_retry() -> None:
        if world.is_broken:
            raise RetryableError("closed")

    async with Engine([service]) as engine:
        handle = await engine.send(order)
        await engine.settle()
        await handle.cancel()
        await engine.settle()
        world.is_broken = False
        await reset(engine, handle.id)
        await handle.result()
        assert world.paid == {world.seen[1]}


async def test_work_of_an_earlier_run_that_the_undone_run_has_not_reached_needs_force() -> None:
    service = Service("s")

    @service.handler
    async def order(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(refund, reference := ctx.uuid())
            await ctx.run(charge, reference)
            await ctx.sleep("1h")
        await ctx.run(charge, ctx.uuid())
        await ctx.run(ship)

    async with Engine([service]) as engine:
        handle = await engine.send(order)
        await engine.advance("2h")
        await reset(engine, handle.id, "1", force=True)
        await engine.settle()
        await handle.cancel()
        await engine.settle()
        with pytest.raises(IngressError, match="got further"):
            await reset(engine, handle.id)


async def reported(ctx: Context, error: TerminalError) -> None:
    await ctx.run(note, "reported")


async def refund_with_its_own_uuid(ctx: Context) -> None:
    async with saga(ctx) as steps:
        steps.undo(note, f"refund {ctx.id} as {ctx.uuid()}")
        await ctx.run(charge, ctx.id)
        await ctx.run(ship)


async def paid_by_signal(ctx: Context) -> None:
    async with saga(ctx) as steps:
        steps.undo(refund, reference := ctx.uuid())
        await ctx.run(note, f"invoice {reference}")
        ctx.send_signal(ctx.id, "paid", True)
        await ctx.signal("paid", bool)
        await ctx.run(ship)


async def refund_by_signal(ctx: Context) -> None:
    await ctx.run(charge, ctx.uuid())
    try:
        await ctx.run(ship)
    except TerminalError:
        ctx.send_signal(ctx.id, "refund")
        raise


async def refund_by_cancellation(ctx: Context) -> None:
    payment = await ctx.send(slow).invocation_id
    try:
        await ctx.run(ship)
    except TerminalError:
        ctx.cancel(payment)
        raise


@pytest.mark.parametrize(
    ("handler", "problem"),
    [
        (refund_by_cancellation, "may have undone shop/slow"),
        (refund_with_its_own_uuid, "shares no ctx.uuid"),
        (paid_by_signal, "would receive paid"),
        (refund_by_signal, "refund .* may have undone charge"),
    ],
)
async def test_what_may_ship_an_order_unpaid_needs_force(handler: Any, problem: str) -> None:
    service = Service("s")
    order = service.handler(handler)
    async with Engine([service, shop]) as engine:
        handle = await failed(engine, order)
        with pytest.raises(IngressError, match=problem):
            await reset(engine, handle.id)


async def test_an_undone_step_can_not_be_forced_to_run_with_its_old_reference() -> None:
    service = Service("s")

    @service.handler(on_failure=service.handler(reported))
    async def order(ctx: Context) -> None:
        reference = ctx.uuid()
        await ctx.sleep(1)
        await ctx.run(charge, reference)
        await ctx.run(ship)

    async with Engine([service]) as engine:
        handle = await failed(engine, order)
        with pytest.raises(IngressError, match="from entry 1 or earlier"):
            await reset(engine, handle.id, "charge", force=True)
        await reset(engine, handle.id, "1", force=True)
        await handle.result()
        assert len(world.seen) == 2


async def test_a_callee_and_its_caller_may_each_have_undone_the_work_of_the_other() -> None:
    service = Service("s")

    @service.handler(on_failure=service.handler(reported))
    async def send(ctx: Context) -> None:
        await ctx.run(ship)

    @service.handler
    async def order(ctx: Context) -> None:
        await ctx.run(charge, ctx.uuid())
        await ctx.call(send)

    async with Engine([service]) as engine:
        handle = await failed(engine, order)
        await reset(engine, handle.id)
        with pytest.raises(TerminalError, match="may have undone work that was done elsewhere"):
            await handle.result()
        [[callee]] = await rows(engine, "SELECT id FROM sys_invocation WHERE target_handler_name = 'send'")
        with pytest.raises(IngressError, match="has got its failure"):
            await reset(engine, callee)
        await reset(engine, callee, force=True)
        await reset(engine, handle.id)
        await handle.result()
        assert world.events == ["charge", "reported", "ship"]


async def test_a_sent_invocation_needs_force_once_its_sender_has_fetched_its_failure() -> None:
    service = Service("s")

    @service.handler
    async def send(ctx: Context) -> None:
        await ctx.run(ship)

    @service.handler
    async def order(ctx: Context) -> None:
        sent = await ctx.send(send).invocation_id
        await ctx.sleep("1h")
        await ctx.attach(sent, type(None))

    async with Engine([service]) as engine:
        await failed(engine, order)
        [[callee]] = await rows(engine, "SELECT id FROM sys_invocation WHERE target_handler_name = 'send'")
        with pytest.raises(IngressError, match="has got its failure"):
            await reset(engine, callee)


async def test_a_saga_whose_charge_is_a_call_is_done_again_with_a_new_reference() -> None:
    service = Service("s")

    @service.handler
    async def pay(ctx: Context, reference: UUID) -> None:
        await ctx.run(charge, reference)

    @service.handler
    async def order(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(refund, reference := ctx.uuid())
            await ctx.call(pay, reference)
            await ctx.run(ship)

    async with Engine([service]) as engine:
        handle = await failed(engine, order)
        await reset(engine, handle.id)
        await handle.result()
        assert world.paid == {world.seen[1]}


async def test_an_undo_that_failed_is_finished_and_not_skipped() -> None:
    service = Service("s")

    def refund_if_repaired(reference: UUID) -> None:
        if world.is_broken:
            raise TerminalError("the bank is closed")
        refund(reference)

    @service.handler
    async def order(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(refund_if_repaired, reference := ctx.uuid())
            await ctx.run(charge, reference)
            await ctx.run(ship)

    async with Engine([service]) as engine:
        handle = await failed(engine, order)
        with pytest.raises(IngressError, match="has not finished"):
            await reset(engine, handle.id, "charge")
        await reset(engine, handle.id)
        with pytest.raises(TerminalError, match="unknown carrier"):
            await handle.result()
        assert not world.paid


async def test_steps_after_the_failure_may_be_undos(engine: Engine) -> None:
    handle = await failed(engine, by_hand)
    for step in ("", "ship"):
        with pytest.raises(IngressError, match=r"refund .* may have undone charge"):
            await reset(engine, handle.id, step)
    await reset(engine, handle.id, "charge", force=True)
    await handle.result()
    assert world.paid == {world.seen[1]}


async def test_a_failure_handler_may_have_undone_kept_steps_and_hears_of_each_failure() -> None:
    service = Service("s")

    @service.handler
    async def report(ctx: Context, error: TerminalError) -> None:
        await ctx.run(note, "reported")

    @service.handler(on_failure=report)
    async def order(ctx: Context) -> None:
        await ctx.run(charge, ctx.uuid())
        await ctx.run(ship)

    async with Engine([service]) as engine:
        handle = await failed(engine, order)
        world.is_broken = True
        with pytest.raises(IngressError, match="failure handler"):
            await reset(engine, handle.id)
        await reset(engine, handle.id, force=True)
        await engine.settle()
        assert world.events == ["charge", "reported", "reported"]


@pytest.mark.parametrize("force", [False, True])
async def test_a_run_is_not_reset_while_its_failure_handler_may_still_undo_its_work(force: bool) -> None:
    workflow = Workflow("w")

    @workflow.handler
    async def report(ctx: WorkflowSharedContext, error: TerminalError) -> None:
        await ctx.sleep("1h")

    @workflow.main(on_failure=report)
    async def run(ctx: WorkflowContext) -> None:
        await ctx.run(ship)

    async with Engine([workflow]) as engine:
        handle = await failed(engine, run["w"])
        with pytest.raises(IngressError, match=r"its failure handler report .* has not ended"):
            await reset(engine, handle.id, force=force)
        await engine.advance("2h")
        await reset(engine, handle.id, force=True)
        await handle.result()


async def test_a_mailed_awakeable_and_an_accepted_signal_reach_the_new_run(engine: Engine) -> None:
    handle = await engine.send(ask, delay=1)
    await engine.signal(handle.id, "note", "!")
    await engine.advance("1m")
    world.is_broken = False
    await reset(engine, handle.id)
    await engine.resolve_awakeable(world.events[0], "yes")
    assert await handle.result() == "yes!"


async def test_a_question_that_is_asked_again_does_not_get_the_old_answer() -> None:
    service = Service("s")

    async def approval(ctx: Context) -> None:
        answer = ctx.awakeable(bool)
        await ctx.run(note, answer.id)
        if not await answer:
            raise TerminalError("rejected")

    @service.handler
    async def order(ctx: Context, in_task: bool) -> None:
        await ctx.run(charge, ctx.uuid())
        await (asyncio.create_task(approval(ctx)) if in_task else approval(ctx))

    async with Engine([service]) as engine:
        for in_task in (False, True):
            handle = await engine.send(order, in_task)
            await engine.settle()
            await engine.resolve_awakeable(first := world.events[-1], False)
            await engine.settle()
            await reset(engine, handle.id, "note", force=True)
            await engine.settle()
            assert world.events[-1] != first
            await engine.resolve_awakeable(world.events[-1], True)
            await handle.result()


@pytest.mark.parametrize("ending", ["fails", "kill", "cancel"])
async def test_a_callee_that_failed_is_reset_with_its_caller(engine: Engine, ending: str) -> None:
    handle = await engine.send(parent)
    await engine.advance("10m")
    if ending != "fails":
        await getattr(handle, ending)()
    await engine.advance("2h")
    world.is_broken = False
    await reset(engine, handle.id)
    assert await handle.result() == "shipped"
    assert happened() == ["charge", "ship"]


@pytest.mark.parametrize("wait", ["10m", "2h"])
async def test_a_kept_callee_delivers_whether_it_still_runs_or_has_ended(engine: Engine, wait: str) -> None:
    handle = await failed(engine, beside)
    await engine.advance(wait)
    await reset(engine, handle.id, "ship")
    assert await handle.result(timeout=None) == "slow"
    assert happened() == ["slow", "ship"]


async def test_a_result_and_an_answer_that_come_between_the_failure_and_the_reset_are_kept(engine: Engine) -> None:
    handle = await failed(engine, awaits_two)
    for answer in (" answer", " repetition"):
        await engine.resolve_awakeable(world.events[0], answer)
    await engine.advance("2h")
    await reset(engine, handle.id)
    assert await handle.result() == "late answer"


async def test_a_callee_that_is_named_goes_on_with_the_latest_code() -> None:
    def version(is_fixed: bool) -> Any:
        service = Service("s")

        @service.handler
        async def pay(ctx: Context) -> None:
            await ctx.run(charge, ctx.uuid())
            if not is_fixed:
                raise TerminalError("a bug")

        @service.handler
        async def order(ctx: Context) -> None:
            await ctx.call(pay)

        return service, order

    service, order = version(is_fixed=False)
    async with Engine([service]) as engine:
        await engine.advance("1h")
        handle = await failed(engine, order)
        await engine.deploy([version(is_fixed=True)[0]])
        await reset(engine, handle.id, "pay")
        await handle.result()
        assert world.events == ["charge"]


async def test_a_dropped_callee_is_cancelled() -> None:
    async with Engine([shop]) as engine:
        handle = await failed(engine, beside)
        with pytest.raises(IngressError, match="called anew"):
            await reset(engine, handle.id, "1")
        await reset(engine, handle.id, "1", force=True)
        await handle.result(timeout=None)
        results = "SELECT completion_result FROM sys_invocation WHERE target_handler_name = 'slow' ORDER BY 1"
        assert await rows(engine, results) == [["failure"], ["success"]]


async def test_a_workflow_that_is_called_again_goes_on(engine: Engine) -> None:
    handle = await failed(engine, starts, False)
    await reset(engine, handle.id, "1")
    assert await handle.result() == "shipped"
    assert happened() == ["charge", "packed", "ship"]


async def test_only_a_dropped_call_resets_the_callee_that_its_key_finds() -> None:
    service = Service("s")

    @service.handler
    async def pay(ctx: Context) -> None:
        await ctx.run(decline)

    def decline() -> None:
        world.events.append("declined")
        raise TerminalError("declined")

    @service.handler
    async def order(ctx: Context) -> None:
        await ctx.run(ship)
        for _ in range(3):
            await asyncio.gather(ctx.call(pay, idempotency_key="k"), return_exceptions=True)

    async with Engine([service]) as engine:
        handle = await failed(engine, order)
        await reset(engine, handle.id)
        await handle.result()
        assert world.events == ["ship", "declined"]


async def test_a_call_of_an_unknown_handler_is_made_anew() -> None:
    service = Service("s")

    @service.handler
    async def order(ctx: Context) -> str:
        await ctx.run(charge, ctx.uuid())
        return await ctx.call_by_name("shop", "slow", type=str)

    async with Engine([service]) as engine:
        handle = await failed(engine, order)
        await engine.deploy([service, shop])
        await reset(engine, handle.id)
        assert await handle.result(timeout=None) == "slow"
        assert world.events == ["charge", "slow"]


async def test_a_restart_does_not_keep_what_a_saga_has_undone() -> None:
    async with Engine([shop]) as engine:
        handle = await failed(engine, in_saga, False)
        storage = engine._driver.node.storage
        row = storage.get_invocation(sortable_id(decode_invocation_id(handle.id)))
        assert row is not None
        plan.check_restart(storage, row, 1)
        with pytest.raises(plan.ResetRefused, match="saga"):
            plan.check_restart(storage, row, 4)


async def test_steps_beside_the_failed_one_keep_their_results() -> None:
    service = Service("s")

    @service.handler
    async def order(ctx: Context) -> None:
        shipping = ctx.run(ship)
        await ctx.run(charge, ctx.uuid())
        await shipping

    async with Engine([service]) as engine:
        handle = await failed(engine, order)
        await reset(engine, handle.id, "ship")
        await handle.result()
        assert world.events == ["charge", "ship"]


async def test_an_outdated_read_of_an_object_needs_force(engine: Engine) -> None:
    handle = await failed(engine, take["tea"])
    await reset(engine, handle.id, dry_run=True)
    await engine.call(take["tea"])
    with pytest.raises(IngressError, match="outdated value of the state 'left'"):
        await reset(engine, handle.id)
    await reset(engine, handle.id, "1")
    await handle.result()
    assert await rows(engine, "SELECT value_utf8 FROM state") == [["8"]]


async def test_a_paused_handler_keeps_its_object_and_its_callers() -> None:
    counter = VirtualObject("counter")

    @counter.handler
    async def add(ctx: ObjectContext) -> int:
        await ctx.run(note, "began")
        ctx.set("n", await ctx.get("n", int, 0) + 1)
        await ctx.sleep("1h")
        return await ctx.get("n", int, 0)

    async with Engine([counter]) as engine:
        first, second = await engine.send(add["c"]), await engine.send(add["c"])
        await engine.advance("30m")
        with pytest.raises(IngressError, match="has not ended"):
            await reset(engine, first.id, "note")
        await first.pause()
        await reset(engine, first.id, "note")
        await engine.advance("45m")
        assert world.events == ["began", "began"]
        assert [await each.result(timeout=None) for each in (first, second)] == [1, 2]


@pytest.mark.parametrize("error", [OutcomeUnknown(), None])
async def test_a_step_that_runs_at_most_once_needs_force(error: OutcomeUnknown | None) -> None:
    service = Service("s")

    def wire() -> None:
        world.events.append("wire")
        if error and world.is_broken:
            raise error

    @service.handler
    async def order(ctx: Context) -> None:
        await ctx.step(at_most_once=True)(wire)
        await ctx.run(ship)

    async with Engine([service]) as engine:
        handle = await failed(engine, order)
        with pytest.raises(IngressError, match="at most once"):
            await reset(engine, handle.id, "wire")
        await reset(engine, handle.id, "wire", force=True)
        await handle.result()
        assert world.events == ["wire", "wire", "ship"]


@pytest.mark.parametrize("at_most_once", [False, True])
async def test_the_refusal_for_a_killed_step_after_a_saga_tells_whether_it_runs_at_most_once(
    at_most_once: bool,
) -> None:
    """Both kinds have asked the node before they began."""
    service, has_begun = Service("s"), asyncio.Event()

    async def wire() -> None:
        has_begun.set()
        if world.is_broken:
            await asyncio.Event().wait()

    @service.handler
    async def order(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(refund, reference := ctx.uuid())
            await ctx.run(charge, reference)
        await ctx.step(at_most_once=at_most_once)(wire)

    async with Engine([service]) as engine:
        handle = await engine.send(order)
        await has_begun.wait()
        await engine.kill(handle.id)
        world.is_broken = False
        with pytest.raises(IngressError) as refused:
            await reset(engine, handle.id)
        assert ("at most once" in str(refused.value)) == at_most_once != ("may have acted" in str(refused.value))
        await reset(engine, handle.id, force=True)
        await handle.result()
        assert world.events == ["charge"]


@pytest.mark.parametrize("records_rules", [False, True])
async def test_new_references_are_promised_only_if_the_sdk_can_give_them(
    records_rules: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Restate's SDKs record no rules, and take a new seed only at the start of a journal."""
    service = Service("s")
    if not records_rules:
        monkeypatch.setattr(journal, "RULES_FIELD", b"")

    @service.handler
    async def order(ctx: Context) -> None:
        await ctx.run(note, "reserved")
        await ctx.run(charge, reference := ctx.uuid())
        try:
            await ctx.run(ship)
        except TerminalError:
            await ctx.run(refund, reference)
            raise

    async with Engine([service]) as engine:
        handle = await failed(engine, order)
        planned = await reset(engine, handle.id, "charge", force=True, dry_run=True)
        assert planned.new_references is records_rules
        assert any("from entry 1 renews" in each for each in planned.warnings) is not records_rules
        assert (await reset(engine, handle.id, "1", force=True, dry_run=True)).new_references


async def test_the_deadline_the_stream_and_the_idempotency_key_belong_to_the_new_run() -> None:
    service = Service("s")

    @service.handler(deadline="1h")
    async def order(ctx: Context) -> str:
        await ctx.emit("begun")
        await ctx.run(charge, ctx.uuid())
        try:
            return await ctx.signal("courier", str)
        finally:
            await ctx.emit(f"ended, broken: {world.is_broken}")

    async with Engine([service]) as engine:
        handle = await engine.send(order, idempotency_key="k")
        await engine.advance("2h")
        world.is_broken = False
        await reset(engine, handle.id)
        await engine.advance("59m")
        await engine.signal(handle.id, "courier", "Ada")
        assert await engine.call(order, idempotency_key="k") == "Ada"
        assert [each async for each in handle.stream(str)] == ["begun", "ended, broken: False"]
        assert world.events == ["charge"]


async def test_a_reset_goes_back_to_the_last_checkpoint_and_runs_on_the_latest_code() -> None:
    def version(is_fixed: bool) -> Any:
        service = Service("s")

        @service.handler
        async def count(ctx: Context, n: int) -> str:
            await ctx.run(charge, ctx.uuid())
            if n == 1 and not is_fixed:
                raise TerminalError("a bug")
            return await ctx.checkpoint(n + 1) if n < 2 else "counted"

        return service, count

    service, count = version(is_fixed=False)
    async with Engine([service]) as engine:
        handle = await failed(engine, count, 0)
        await engine.deploy([version(is_fixed=True)[0]])
        await reset(engine, handle.id)
        assert await handle.result() == "counted"
        assert len(world.events) == len(world.paid) == 3


async def test_promises_stay_except_those_that_the_dropped_part_completed() -> None:
    workflow = Workflow("w")

    @workflow.main
    async def run(ctx: WorkflowContext) -> str:
        approval = asyncio.ensure_future(ctx.promise("approval", str))
        await ctx.run(note, "asked")
        await ctx.promise("ready", bool).resolve(True)
        await ctx.run(ship)
        return await approval

    @workflow.handler
    async def approve(ctx: WorkflowSharedContext) -> None:
        await ctx.promise("approval", str).resolve("yes")

    async with Engine([workflow]) as engine:
        handle = await failed(engine, run["w"])
        await engine.call(approve["w"])
        await reset(engine, handle.id, "note")
        assert await handle.result() == "yes"


async def test_of_two_callers_one_starts_a_new_run_of_a_failed_key(engine: Engine) -> None:
    await failed(engine, place["o"])
    with pytest.raises(IngressError, match="rerun_failed=True"):
        await engine.send(place["o"])
    handles = await asyncio.gather(*(engine.send(place["o"], rerun_failed=True) for _ in range(2)))
    assert sorted(each.previously_accepted for each in handles) == [False, True]
    assert await handles[0].result() == "shipped"
    assert (await engine.send(place["o"], rerun_failed=True)).previously_accepted
    assert (len(world.paid), await engine.call(tries["o"])) == (2, 11)
    [earlier] = (await handles[0].status()).earlier_runs
    assert await rows(engine, "SELECT id FROM sys_invocation WHERE earlier_run_of IS NOT NULL") == [[earlier]]


async def test_a_handler_asks_for_a_new_run_and_only_of_a_workflow(engine: Engine) -> None:
    await failed(engine, place["o"])
    assert await engine.call(starts, True) == "shipped"
    with pytest.raises(IngressError, match="main handler of a workflow"):
        await engine.send(slow, rerun_failed=True)
    with pytest.raises(IngressError, match="true or false"):
        await engine.send(place["o"], headers={"x-holdfast-rerun-failed": "yes please"})


async def test_a_failed_run_is_not_replaced_while_its_failure_handler_needs_its_state() -> None:
    workflow = Workflow("w")

    @workflow.handler
    async def report(ctx: WorkflowSharedContext, error: TerminalError) -> None:
        await ctx.sleep("1h")

    @workflow.main(on_failure=report)
    async def run(ctx: WorkflowContext) -> None:
        await ctx.run(ship)

    async with Engine([workflow]) as engine:
        await failed(engine, run["w"])
        with pytest.raises(IngressError, match="once its failure handler has ended"):
            await engine.send(run["w"], rerun_failed=True)
        await engine.advance("2h")
        assert not (await engine.send(run["w"], rerun_failed=True)).previously_accepted


async def test_an_item_of_a_batch_is_not_reset() -> None:
    service = Service("s")

    @service.handler(batch=2, max_wait="1s")
    async def send(ctx: Context, items: list[int]) -> None:
        await ctx.run(charge, ctx.uuid(item=0))
        await ctx.run(ship)

    async with Engine([service]) as engine:
        handle = await failed(engine, send, 1)
        with pytest.raises(IngressError, match="item of the batch"):
            await reset(engine, handle.id)
