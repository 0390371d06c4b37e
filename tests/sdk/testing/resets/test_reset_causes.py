"""A reset starts at the failure that has ended a run, never at one that the handler has survived."""

from __future__ import annotations

import asyncio
import re
import weakref
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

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
    saga,
)
from holdfast._handler.attempt import error_origins
from holdfast._handler.attempt.error_origins import ErrorOrigins
from holdfast.testing import Engine
from holdfast_partition_processor.machine.reset import aftermath, cause, plan, refusal

done: list[str] = []
broken: set[str] = set()
parts = Service("parts")


def act(name: str, reference: object = None) -> None:
    check(name)
    done.append(name)


def check(name: str = "code") -> None:
    if name in broken:
        raise TerminalError("unavailable")  # No text tells one failure from another.


def step(ctx: Context, name: str, reference: object = None) -> Any:
    return ctx.step(name=name)(act, name, reference)


@parts.handler
async def remote(ctx: Context, name: str) -> None:
    await step(ctx, name)


@parts.handler
async def slow(ctx: Context, name: str) -> None:
    await ctx.sleep("10m")
    await step(ctx, name)


@asynccontextmanager
async def failed(order: Any, failing: str, replay: Any = "never") -> AsyncIterator[Any]:
    """Run an order in which these steps fail, repair them all, and yield its handle."""
    done.clear()
    broken.clear()
    broken.update(failing.split())
    service = Service("shop")
    handler = service.handler(order)
    async with Engine([service, parts], replay=replay) as engine:
        handle = await engine.send(handler)
        with pytest.raises(TerminalError):
            await handle.result()
        broken.clear()
        yield handle


async def refusal_of(handle: Any, from_step: str | None = None) -> str:
    with pytest.raises(IngressError) as refused:
        await handle.reset(from_step=from_step)
    return refused.value.message


async def follow_advice(handle: Any, message: str) -> None:
    offered = re.search(rf"`holdfast invocations reset {handle.id}(?: --from (\d+))?", message.partition("--force")[0])
    assert offered is not None, message
    await handle.reset(from_step=offered[1])
    await handle.result()


async def catches_a_step(ctx: Context) -> None:
    with suppress(TerminalError):
        await step(ctx, "coupon")
    await step(ctx, "charge")
    check()


def catches_in_a_thread(ctx: Context) -> None:
    with suppress(TerminalError):
        step(ctx, "coupon").result()
    step(ctx, "charge").result()
    check()


@parts.handler
async def callee(ctx: Context) -> None:
    await catches_a_step(ctx)


async def catches_in_its_callee(ctx: Context) -> None:
    await ctx.call(callee)


async def catches_a_call(ctx: Context) -> None:
    with suppress(TerminalError):
        await ctx.call(remote, "coupon")
    await ctx.call(remote, "charge")
    check()


async def falls_back(ctx: Context) -> None:
    try:
        await step(ctx, "coupon")
    except TerminalError:
        await step(ctx, "charge")
    check()


async def fails_in_its_fallback(ctx: Context) -> None:
    try:
        await step(ctx, "coupon")
    except TerminalError:
        await step(ctx, "charge")
        await step(ctx, "ship")
        check()


async def books(ctx: Context) -> None:
    async with saga(ctx) as steps:
        with suppress(TerminalError):
            await step(ctx, "coupon")
        steps.undo(act, "release", reference := ctx.uuid())
        await step(ctx, "book", reference)
        check("rule")
        await steps.commit(act, "ship")


async def catches_a_saga(ctx: Context) -> None:
    with suppress(TerminalError):
        await books(ctx)
    await step(ctx, "charge")
    check()


async def falls_back_to_a_saga(ctx: Context) -> None:
    try:
        await step(ctx, "voucher")
    except TerminalError:
        await books(ctx)


async def alerts_after_a_saga(ctx: Context) -> None:
    try:
        await books(ctx)
    finally:
        await step(ctx, "alert")


async def raises_the_first_of_two(ctx: Context) -> None:
    for result in await asyncio.gather(ctx.call(remote, "pack"), ctx.call(remote, "pack"), return_exceptions=True):
        if result is not None:
            raise result


async def raises_the_slower_of_two(ctx: Context) -> None:
    for result in await asyncio.gather(ctx.call(slow, "pack"), ctx.call(remote, "pack"), return_exceptions=True):
        if result is not None:
            raise result


async def wraps_a_group(ctx: Context) -> None:
    results = await asyncio.gather(ctx.call(remote, "pack"), ctx.call(remote, "pack"), return_exceptions=True)
    if any(results):
        raise TerminalError("not packed") from ExceptionGroup("both", [each for each in results if each])


async def gives_up(ctx: Context) -> None:
    for _ in range(3):
        if not any(await asyncio.gather(step(ctx, "ship"), return_exceptions=True)):
            return
    raise TerminalError("not shipped")


async def gives_up_with_the_first_error(ctx: Context) -> None:
    errors = []
    for _ in range(3):
        errors += await asyncio.gather(step(ctx, "ship"), return_exceptions=True)
        if errors[-1] is None:
            return
    raise errors[0]


@pytest.mark.parametrize("replay", ["never", "always"])
@pytest.mark.parametrize(
    ("order", "failing", "expected"),
    [
        (catches_a_step, "coupon code", "charge"),
        (catches_in_a_thread, "coupon code", "charge"),
        (catches_in_its_callee, "coupon code", "charge"),
        (catches_a_call, "coupon code", "charge"),
        (falls_back, "coupon code", "charge"),
        (books, "coupon ship", "book release coupon book ship"),
        (books, "coupon rule", "book release coupon book ship"),
        (catches_a_saga, "ship code", "coupon book release charge"),
        (catches_a_saga, "ship release code", "coupon book charge"),
        (raises_the_first_of_two, "pack", "pack pack"),
        (raises_the_slower_of_two, "pack", "pack pack"),
        (wraps_a_group, "pack", "pack pack"),
        (gives_up, "ship", "ship"),
        (gives_up_with_the_first_error, "ship", "ship"),
    ],
)
async def test_a_reset_finishes_the_run_and_repeats_nothing_that_stands(
    order: Any, failing: str, expected: str, replay: str
) -> None:
    async with failed(order, failing, replay) as handle:
        await handle.reset()
        await handle.result()
        assert done == expected.split()


@pytest.mark.parametrize("how", ["again", "from it", "from None", "in its handling", "in a group"])
async def test_a_failure_that_is_raised_after_a_refund_is_still_the_cause(how: str) -> None:
    def order(ctx: Context) -> None:
        try:
            step(ctx, "ship").result()
        except TerminalError as error:
            step(ctx, "refund").result()
            with suppress(TerminalError):
                step(ctx, "alert").result()
            if how == "again":
                raise
            if how == "in a group":
                raise ExceptionGroup("all", [error]) from None
            if how == "in its handling":
                check()
            raise TerminalError("not shipped") from (error if how == "from it" else None)

    async with failed(order, "ship alert code") as handle:
        message = await refusal_of(handle)
        assert "run ship (entry 1), refund (entry 3), alert (entry 5) again" in message
        assert ("--from 7" in message) is (how != "again")


@pytest.mark.parametrize(("order", "entry"), [(alerts_after_a_saga, 1), (falls_back_to_a_saga, 3)])
async def test_an_error_of_its_own_in_a_saga_leads_to_the_start_of_that_saga(order: Any, entry: int) -> None:
    async with failed(order, "voucher rule") as handle:
        assert f"a reset from entry {entry} " in await refusal_of(handle)


async def test_the_failure_of_a_fallback_is_the_cause_and_not_the_failure_that_it_handles() -> None:
    async with failed(fails_in_its_fallback, "coupon ship") as handle:
        assert f"`holdfast invocations reset {handle.id}`" in await refusal_of(handle, "coupon")
        assert not (await handle.reset()).warnings
        await handle.result()
        assert done == ["charge", "ship"]


async def test_a_refund_after_a_caught_failure_is_not_dropped_without_force() -> None:
    async def order(ctx: Context) -> None:
        if any(await asyncio.gather(step(ctx, "ship"), return_exceptions=True)):
            await step(ctx, "refund")
        await step(ctx, "mail")

    async with failed(order, "ship mail") as handle:
        assert "went on to run refund" in await refusal_of(handle, "ship")


@pytest.mark.parametrize("order", [catches_a_step, catches_a_call, falls_back, catches_a_saga])
async def test_without_a_recorded_cause_the_refusal_offers_to_keep_the_charge(
    order: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ErrorOrigins, "cause_of", lambda *_: None)
    async with failed(order, "coupon ship code") as handle:
        await follow_advice(handle, await refusal_of(handle))
        assert done.count("charge") == 1


@pytest.mark.parametrize(
    ("order", "failing", "from_step", "named", "expected"),
    [
        (catches_a_step, "coupon code", "coupon", "charge", "charge"),
        (fails_in_its_fallback, "coupon code", None, "charge", "charge ship"),
        (books, "coupon ship", "5", "book", "book release coupon book ship"),
    ],
)
async def test_a_refusal_names_what_would_run_again_and_its_first_command_works(
    order: Any, failing: str, from_step: str | None, named: str, expected: str
) -> None:
    async with failed(order, failing) as handle:
        message = await refusal_of(handle, from_step)
        assert re.search(rf"would run [^.]*{named} [^.]* again", message), message
        await follow_advice(handle, message)
        assert done == expected.split()


@asynccontextmanager
async def paid_by_transfer(how: str, raises_in_except: bool = False) -> AsyncIterator[Any]:
    """Yield an order whose card was declined, which was told of a transfer, and which then failed in its own code."""
    done.clear()
    broken.update(("card", "code"))
    orders, paid, awakeables = Workflow("orders"), Event("paid", str), []

    @orders.update
    async def confirm(ctx: WorkflowContext, payments: list[str]) -> None:
        payments.append("transfer")

    @orders.handler
    async def resolve(ctx: WorkflowSharedContext) -> None:
        await ctx.promise("paid", str).resolve("yes")

    @orders.main
    async def place(ctx: WorkflowContext) -> None:
        answer, payments = ctx.awakeable(str), list[str]()
        awakeables.append(answer.id)
        waits: dict[str, Any] = {
            "awakeable": lambda: answer,
            "promise": lambda: ctx.promise("paid", str),
            "event": lambda: ctx.wait_for(paid["a"]),
            "update": lambda: ctx.handle_updates(payments, until=lambda: bool(payments)),
        }
        try:
            await (ctx.call(slow, "card") if how == "early signal" else step(ctx, "card"))
        except TerminalError:
            await (waits[how]() if how in waits else ctx.signal("paid", str))
            if raises_in_except:
                check()
        check()
        await step(ctx, "ship")

    async with Engine([orders, parts]) as engine:
        handle = await engine.send(place["a"])
        await engine.advance("1m")
        senders: dict[str, Any] = {
            "awakeable": lambda: engine.resolve_awakeable(awakeables[0], "yes"),
            "promise": lambda: engine.call(resolve["a"]),
            "event": lambda: engine.publish(paid["a"], "yes"),
            "update": lambda: engine.call(confirm["a"]),
        }
        await (senders[how]() if how in senders else engine.signal(handle.id, "paid", "yes"))
        await engine.advance("2h")
        with pytest.raises(TerminalError):
            await handle.result()
        broken.clear()
        yield handle


@pytest.mark.parametrize("how", ["signal", "early signal", "awakeable", "promise", "event", "update"])
async def test_a_failure_is_kept_if_the_run_went_on_to_receive_something(how: str) -> None:
    async with paid_by_transfer(how) as handle:
        await handle.reset()
        await handle.result()
        assert done == ["ship"]


@pytest.mark.parametrize("why", ["raised in except", "not recorded", "chosen"])
async def test_retrying_a_failure_before_a_signal_stays_allowed_with_a_warning(
    why: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if why == "not recorded":
        monkeypatch.setattr(ErrorOrigins, "cause_of", lambda *_: None)
    async with paid_by_transfer("signal", why == "raised in except") as handle:
        warnings = " ".join((await handle.reset(from_step="card" if why == "chosen" else None, dry_run=True)).warnings)
        assert "received paid (entry 3) after card (entry 1) had failed" in warnings
        await handle.reset(from_step=int(re.findall(r"--from (\d+)", warnings)[0]))
        await handle.result()
        assert done == ["ship"]


async def sleeps_after_a_failure(ctx: Context) -> None:
    with suppress(TerminalError):
        await step(ctx, "ship")
    await ctx.sleep("1s")
    check()


async def gathers_and_raises(ctx: Context) -> None:
    await asyncio.gather(ctx.call(slow, "charge"), step(ctx, "ship"), return_exceptions=True)
    check()


@pytest.mark.parametrize("order", [gives_up, sleeps_after_a_failure, gathers_and_raises])
async def test_a_reset_says_when_it_retries_a_failure_that_is_not_the_recorded_cause(order: Any) -> None:
    async with failed(order, "ship code") as handle:
        (warning,) = (await handle.reset()).warnings
        assert re.match(r"ship .* runs again, although its failure is not known to have ended the run", warning)
        await handle.result()
        assert done.count("ship") == 1


async def test_a_failed_refund_for_an_error_of_its_own_is_not_dropped_without_force() -> None:
    async def order(ctx: Context) -> None:
        await step(ctx, "charge")
        try:
            check()
        except TerminalError:
            await step(ctx, "refund")

    async with failed(order, "code refund") as handle:
        assert "went on to run refund" in await refusal_of(handle)


@pytest.mark.parametrize("drawn", ["in the saga", "before a sleep"])
async def test_a_saga_in_a_task_is_reset_if_its_reference_is_renewed(drawn: str) -> None:
    charges: list[object] = []

    def charge(reference: object) -> None:
        charges.append(reference)

    async def pay(ctx: Context) -> None:
        early = ctx.uuid()
        await ctx.sleep("1s")
        async with saga(ctx) as steps:
            steps.undo(act, "refund", reference := ctx.uuid() if drawn == "in the saga" else early)
            await ctx.run(charge, reference)
            await steps.commit(act, "ship")

    async def order(ctx: Context) -> None:
        await asyncio.gather(pay(ctx))

    async with failed(order, "ship") as handle:
        if drawn == "in the saga":
            await handle.reset()
        else:
            message = await refusal_of(handle)
            assert "has a ctx.uuid() that was drawn before" in message
            await follow_advice(handle, message)
        await handle.result()
        assert (len(set(charges)), done) == (2, ["refund", "ship"])


async def books_in_a_task(ctx: Context) -> None:
    await asyncio.gather(books(ctx))


async def test_a_saga_in_a_task_does_not_repeat_the_charge_of_another_task() -> None:
    async def order(ctx: Context) -> None:
        async def pay() -> None:
            await step(ctx, "charge", ctx.uuid())

        await asyncio.gather(books(ctx), pay())

    async with failed(order, "coupon ship") as handle:
        assert re.search(r"unsafe: charge \(entry \d+\) has no undo", await refusal_of(handle))


async def test_format_5_decides_as_replicas_of_that_release_do(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (aftermath, cause, plan, refusal):
        monkeypatch.setattr(module, "FAILURE_CAUSES_FORMAT", 1_000)
    async with paid_by_transfer("signal") as handle:
        assert (await handle.reset()).from_entry == 1
    async with failed(fails_in_its_fallback, "coupon ship") as handle:
        assert "went on to run ship" in await refusal_of(handle)
    async with failed(books_in_a_task, "ship") as handle:
        assert "shares no ctx.uuid()" in await refusal_of(handle)


async def test_under_format_5_a_callee_is_refused_in_the_words_that_replicas_of_that_release_store(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for module in (aftermath, cause, plan, refusal):
        monkeypatch.setattr(module, "FAILURE_CAUSES_FORMAT", 1_000)
    async with failed(catches_in_its_callee, "coupon code") as handle:
        await handle.reset()
        with pytest.raises(TerminalError, match=r"from entry 1 .* such as a payment. Check that, and then pass force$"):
            await handle.result()


def test_a_caught_error_is_freed_and_not_mistaken_for_a_later_one_at_its_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(error_origins, "id", lambda _: 1, raising=False)
    origins, error = ErrorOrigins(), TerminalError("caught")
    origins.note_result(error, 7)
    assert origins.cause_of(error).results == [7]
    reference = weakref.ref(error)
    del error
    assert reference() is None
    assert not origins.cause_of(TerminalError("own")).ListFields()
