"""Without force, a reset is accepted only if nothing was undone, or each undo matches a step that runs again."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import pytest

from holdfast import (
    Context,
    IngressError,
    Limit,
    Service,
    TerminalError,
    Workflow,
    WorkflowContext,
    WorkflowSharedContext,
    saga,
)
from holdfast.testing import Engine, HandlerFailed

Order = Callable[[Context], Awaitable[None]]


@dataclass
class World:
    """A bank that ignores a reference which it has seen, even after a refund, and a carrier that may be broken."""

    is_paid: dict[str, bool] = field(default_factory=dict)
    shipments: int = 0
    is_broken: bool = True


world = World()
parts = Service("parts")


def charge(reference: str) -> None:
    world.is_paid.setdefault(reference, True)


def refund(reference: str) -> None:
    world.is_paid[reference] = False


def check() -> None:
    if world.is_broken:
        raise TerminalError("a bug")


def ship(reference: str = "") -> None:
    check()
    world.shipments += 1


def charge_and_fail(reference: str) -> None:
    charge(reference)
    check()


def pack(reference: str = "") -> None: ...
def unpack(reference: str = "") -> None: ...
def alert() -> None: ...


@parts.handler
async def pay(ctx: Context, reference: str) -> None:
    await ctx.run(charge, reference)


@parts.handler
async def pay_back(ctx: Context, reference: str) -> None:
    await ctx.run(refund, reference)


@parts.handler
async def pay_and_ship(ctx: Context, reference: str) -> None:
    await ctx.run(charge, reference)
    await ctx.run(ship)


async def refund_all(ctx: Context, error: TerminalError) -> None:
    await ctx.run(lambda: world.is_paid.update(dict.fromkeys(world.is_paid, False)), name="refund")


@asynccontextmanager
async def failed(order: Order, *, on_failure: bool = False) -> AsyncIterator[Any]:
    """Run an order until it fails, repair the carrier, and yield the order's handle."""
    global world
    world, service = World(), Service("shop")
    declare = service.handler(on_failure=service.handler(refund_all)) if on_failure else service.handler
    handler = declare(order)
    async with Engine([service, parts]) as engine:
        handle = await engine.send(handler)
        with pytest.raises(TerminalError):
            await handle.result()
        await engine.settle()
        world.is_broken = False
        yield handle


@asynccontextmanager
async def on_error(ctx: Context, action: Callable[..., None], *args: str) -> AsyncIterator[None]:
    try:
        yield
    except TerminalError:
        await ctx.run(action, *args)
        raise


async def paid_before(ctx: Context) -> None:
    async with on_error(ctx, refund, "from the input"):
        await ctx.run(ship)


async def paid_in_callee(ctx: Context) -> None:
    async with on_error(ctx, refund, reference := str(ctx.uuid())):
        await ctx.call(pay_and_ship, reference)


async def paid_before_a_saga(ctx: Context) -> None:
    async with on_error(ctx, refund, "from the input"), saga(ctx) as steps:
        steps.undo(unpack, reference := str(ctx.uuid()))
        await ctx.run(pack, reference)
        await ctx.run(ship)


async def refunds(ctx: Context) -> None:
    await ctx.run(charge, reference := str(ctx.uuid()))
    async with on_error(ctx, refund, reference):
        await ctx.run(ship)


async def refunds_by_call(ctx: Context) -> None:
    await ctx.call(pay, reference := str(ctx.uuid()))
    try:
        await ctx.run(ship)
    except TerminalError:
        await ctx.call(pay_back, reference)
        raise


async def refunds_later(ctx: Context) -> None:
    await ctx.run(charge, reference := str(ctx.uuid()))
    try:
        await ctx.run(ship)
    except TerminalError:
        ctx.send(pay_back, reference, delay="1h")
        raise


async def refunds_by_id(ctx: Context) -> None:
    await ctx.run(charge, ctx.id)
    async with on_error(ctx, refund, ctx.id):
        await ctx.run(ship)


async def refunds_one_of_two(ctx: Context) -> None:
    await ctx.run(charge, reference := str(ctx.uuid()))
    await ctx.run(pack, reference)
    async with on_error(ctx, refund, reference):
        await ctx.run(ship)


async def refunds_after_other_work(ctx: Context) -> None:
    await ctx.run(pack)
    await refunds(ctx)


async def only_alerts(ctx: Context) -> None:
    await ctx.run(charge, str(ctx.uuid()))
    async with on_error(ctx, alert):
        await ctx.run(ship)


async def alerts_with_the_reference(ctx: Context) -> None:
    await ctx.run(charge, reference := str(ctx.uuid()))
    async with on_error(ctx, unpack, reference):
        await ctx.run(ship)


async def undoes_an_earlier_payment_too(ctx: Context) -> None:
    def cancel(parcel: str, payment: str) -> None:
        refund(payment)

    await ctx.run(charge, "payment")
    async with saga(ctx) as steps:
        steps.undo(cancel, parcel := str(ctx.uuid()), "payment")
        await ctx.run(pack, parcel)
        await ctx.run(ship)


async def refunds_for_its_own_error(ctx: Context) -> None:
    await ctx.run(charge, reference := str(ctx.uuid()))
    async with on_error(ctx, refund, reference):
        check()
        await ctx.run(ship)


async def refunds_and_then_raises(ctx: Context) -> None:
    await ctx.run(charge, reference := str(ctx.uuid()))
    if world.is_broken:
        await ctx.run(refund, reference)
    check()


async def raises_after_its_work(ctx: Context) -> None:
    await ctx.run(charge, reference := str(ctx.uuid()))
    await ctx.run(pack, reference)
    check()


async def only_ships(ctx: Context) -> None:
    await ctx.run(ship)


async def charges(ctx: Context) -> None:
    await ctx.run(charge, str(ctx.uuid()))
    await ctx.run(ship)


async def charges_and_raises(ctx: Context) -> None:
    await ctx.run(charge, str(ctx.uuid()))
    check()
    await ctx.run(ship)


async def charges_by_id(ctx: Context) -> None:
    await ctx.run(charge, ctx.id)
    await ctx.run(ship)


async def charges_as_a_fallback(ctx: Context) -> None:
    try:
        raise TerminalError("no voucher")
    except TerminalError:
        await ctx.run(charge, str(ctx.uuid()))
    await ctx.run(ship)


async def charges_before_its_saga(ctx: Context) -> None:
    await ctx.run(charge, reference := str(ctx.uuid()))
    async with saga(ctx) as steps:
        steps.undo(refund, reference)
        await ctx.run(ship)


async def undoes_two_steps(ctx: Context) -> None:
    async with saga(ctx) as steps:
        steps.undo(unpack, parcel := str(ctx.uuid()))
        await ctx.run(pack, parcel)
        steps.undo(refund, reference := str(ctx.uuid()))
        await ctx.run(charge_and_fail, reference)
        await ctx.run(ship)


async def has_one_reference_for_all(ctx: Context) -> None:
    async with saga(ctx) as steps:
        steps.undo(unpack, reference := str(ctx.uuid()))
        steps.undo(unpack, reference)
        await ctx.run(pack, reference)
        await ctx.run(charge, reference)
        await ctx.run(ship)


async def registers_its_undo_too_late(ctx: Context) -> None:
    async with saga(ctx) as steps:
        steps.undo(unpack, parcel := str(ctx.uuid()))
        await ctx.run(pack, parcel)
        await ctx.run(charge_and_fail, reference := str(ctx.uuid()))
        steps.undo(refund, reference)


async def refunds_a_failed_charge(ctx: Context) -> None:
    async with on_error(ctx, refund, reference := str(ctx.uuid())):
        await ctx.run(charge_and_fail, reference)
    await ctx.run(ship)


async def refunds_in_a_branch(ctx: Context) -> None:
    await ctx.run(charge, reference := str(ctx.uuid()))
    if await ctx.run(lambda: world.is_broken, name="is_sold_out"):
        await ctx.run(refund, reference)
        await ctx.run(check)
    else:
        await ctx.run(ship)


async def refunds_beside_a_failure(ctx: Context) -> None:
    reference = str(ctx.uuid())
    if any(await asyncio.gather(ctx.run(charge, reference), ctx.run(ship), return_exceptions=True)):
        await ctx.run(refund, reference)
        raise TerminalError("not shipped")


@pytest.mark.parametrize(
    ("order", "on_failure", "from_step", "problem"),
    [
        (paid_before, False, None, "went on to run refund"),
        (paid_before, False, 1, "went on to run refund"),
        (paid_in_callee, False, None, "went on to run refund"),
        (paid_before_a_saga, False, None, "went on to run refund"),
        (paid_before_a_saga, False, 1, "went on to run refund"),
        (refunds_later, False, "charge", "went on to run parts/pay_back"),
        (refunds_by_id, False, "charge", "went on to run refund"),
        (refunds_one_of_two, False, "charge", "pack .* would get new references"),
        (refunds_after_other_work, False, "charge", "went on to run refund"),
        (only_alerts, False, "charge", "charge .* would get new references"),
        (alerts_with_the_reference, False, "charge", "went on to run unpack"),
        (undoes_an_earlier_payment_too, False, None, "charge .* is kept, and would not be done again if cancel"),
        (charges, False, 1, "charge .* gets the same ctx.uuid.. only if"),
        (refunds_for_its_own_error, False, "refund", "went on to run refund"),
        (refunds_and_then_raises, False, "refund", "went on to run refund"),
        (raises_after_its_work, False, "charge", "charge .* would get new references"),
        (only_ships, True, None, "failure handler"),
        (only_ships, True, 1, "failure handler"),
        (charges_by_id, True, "charge", "failure handler"),
        (raises_after_its_work, True, "charge", "failure handler"),
        (undoes_two_steps, True, None, "failure handler"),
        (charges, True, "charge", "failure handler"),
        (charges_and_raises, True, "charge", "failure handler"),
        (has_one_reference_for_all, False, None, "charge .* no undo of its own"),
        (registers_its_undo_too_late, False, None, "charge_and_fail .* no undo of its own"),
        (refunds_in_a_branch, False, "is_sold_out", "refund .* may have undone charge"),
        (refunds_in_a_branch, False, 1, "refund .* may have undone charge"),
        (refunds_later, False, "charge", "pay_back .* is not due yet, and would be cancelled"),
        (refunds_beside_a_failure, False, "charge", "charge .* would keep its ctx.uuid.* from entry 1"),
    ],
)
async def test_what_ran_after_the_failure_needs_force_whatever_is_kept(
    order: Order, on_failure: bool, from_step: str | int | None, problem: str
) -> None:
    async with failed(order, on_failure=on_failure) as handle:
        with pytest.raises(IngressError, match=problem):
            await handle.reset(from_step=from_step)


@pytest.mark.parametrize(
    ("order", "step"),
    [
        (refunds, "charge"),
        (refunds_by_call, "parts/pay"),
        (refunds_for_its_own_error, "charge"),
        (refunds_a_failed_charge, "charge_and_fail"),
        (paid_in_callee, "1"),
    ],
)
async def test_a_forced_reset_from_the_step_that_the_handler_has_undone_charges_anew(order: Order, step: str) -> None:
    async with failed(order) as handle:
        with pytest.raises(IngressError, match="ask for a reset from that step"):
            await handle.reset()
        await handle.reset(from_step=step, force=True)
        await handle.result()
        assert (list(world.is_paid.values()), world.shipments) == ([False, True], 1)


@pytest.mark.parametrize("order", [charges, charges_and_raises])
async def test_a_forced_reset_from_the_step_that_a_failure_handler_has_undone_charges_anew(order: Order) -> None:
    async with failed(order, on_failure=True) as handle:
        await handle.reset(from_step="charge", force=True)
        await handle.result()
        assert (list(world.is_paid.values()), world.shipments) == ([False, True], 1)


@pytest.mark.parametrize("how", ["awakeable", "late awakeable", "promise"])
async def test_a_confirmation_of_a_refunded_payment_is_not_delivered_again_without_force(how: str) -> None:
    global world
    world, orders, awakeables = World(), Workflow("orders"), []

    @orders.handler
    async def confirm(ctx: WorkflowSharedContext) -> None:
        await ctx.promise("paid", bool).resolve(True)

    @orders.main
    async def place(ctx: WorkflowContext) -> None:
        paid = ctx.awakeable(bool)
        awakeables.append(paid.id)
        ctx.set("callback", paid.id)
        async with saga(ctx) as steps:
            steps.undo(refund, reference := str(ctx.uuid()))
            await ctx.run(charge, reference)
            await ctx.sleep("1h")
            await ctx.run(ship)

    async with Engine([orders]) as engine:
        handle = await engine.send(place["a"])
        await engine.advance("2h" if how == "late awakeable" else "1m")
        await (engine.call(confirm["a"]) if how == "promise" else engine.resolve_awakeable(awakeables[0], True))
        await engine.advance("2h")
        with pytest.raises(IngressError, match=f"{how.split()[-1]}.* may report work that was undone"):
            await handle.reset()


@pytest.mark.parametrize("order", [charges_as_a_fallback, charges_before_its_saga, undoes_two_steps])
async def test_work_that_stands_or_that_a_saga_has_undone_needs_no_force(order: Order) -> None:
    async with failed(order) as handle:
        await handle.reset()
        await handle.result()
        assert (sum(world.is_paid.values()), world.shipments) == (1, 1)


@pytest.mark.parametrize("how", ["plain", "same reference", "beside", "before another undo", "in a failed call"])
async def test_a_step_of_an_undone_saga_that_has_no_undo_of_its_own_needs_force(how: str) -> None:
    async def order(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(refund, reference := str(ctx.uuid()))
            await ctx.run(charge, reference)
            if how == "beside":
                await asyncio.gather(ctx.run(pack), ctx.run(ship))
            if how == "in a failed call":
                await ctx.call(pay_and_ship, "postage")
            await ctx.run(pack, "" if how == "plain" else reference)
            if how == "before another undo":
                steps.undo(unpack, reference)
            await ctx.run(ship)

    async with failed(order) as handle:
        with pytest.raises(IngressError, match=r": (pack|parts/pay_and_ship) \(entry \d+\) has no undo of its own"):
            await handle.reset()


async def test_the_refusal_of_a_keyed_call_allows_for_a_key_that_is_renewed() -> None:
    async def order(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(refund, reference := str(ctx.uuid()))
            await ctx.call(pay, reference, idempotency_key=reference)
            await ctx.run(ship)

    async with failed(order) as handle:
        with pytest.raises(IngressError, match=r"unless that key is a ctx.uuid\(\)"):
            await handle.reset()
        await handle.reset(force=True)
        await handle.result()
        assert list(world.is_paid.values()) == [False, True]


async def test_the_refusal_to_repeat_a_block_with_a_permit_names_its_entry() -> None:
    async def order(ctx: Context) -> None:
        async with ctx.hold(Limit(1, "dock")):
            await charges(ctx)

    async with failed(order) as handle:
        with pytest.raises(IngressError, match=r"from entry 1 .* with the same references"):
            await handle.reset()
        await handle.reset(force=True)
        await handle.result()
        assert list(world.is_paid.values()) == [True]


@pytest.mark.parametrize("from_step", [None, "charge_and_fail"])
@pytest.mark.parametrize("change", ["a step", "a draw"])
async def test_a_fix_that_would_change_the_reference_of_the_failed_step_is_a_mismatch(
    change: str, from_step: str | None
) -> None:
    async def order(ctx: Context) -> None:
        if not world.is_broken:
            parcel = str(ctx.uuid())
            if change == "a step":
                await ctx.run(pack, parcel)
        await ctx.run(charge_and_fail, str(ctx.uuid()))

    async with failed(order) as handle:
        await handle.reset(from_step=from_step)
        with pytest.raises(HandlerFailed, match="does not match the journal"):
            await handle.result()
        assert len(world.is_paid) == 1
