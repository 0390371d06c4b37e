"""Events, commits, shared calls, failed runs and their resets, updates, a debounce, a batch, a hold and a deadline."""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast import (
    Cancelled,
    Context,
    Event,
    Limit,
    Service,
    SyncClient,
    TerminalError,
    Workflow,
    WorkflowContext,
    saga,
)
from tests.stored_data.apps.ledger import HOUR, IS_SECOND_LIFE, MONTH, effect

if TYPE_CHECKING:
    from tests.stored_data.round import Round

SERVICES = orders, carts, office = Workflow("orders"), Workflow("carts"), Service("office")
opened, withdrawn = Event("opened"), Event("withdrawn")
WAITING = ("withdrawn", "swallows", "draws", "leaves", "stays")
FAILED = ("reset", "committed", "rerun")
BIDS = {"zenith": 900, "acorn": 100}


async def wait_at_gate(ctx: Context, order: str) -> None:
    await ctx.run(effect, order, "waits")
    await ctx.wait_for(opened[order.partition(".")[0]])


def check_repaired() -> None:
    if not IS_SECOND_LIFE:
        raise TerminalError("the carrier is down", code=422)


@office.handler
async def quote(ctx: Context, who: str) -> None:
    await wait_at_gate(ctx, f"{who}.quote")


@orders.main
async def place(ctx: WorkflowContext) -> None:
    order = ctx.key
    who, _, plan = order.partition(".")

    def draw() -> None:
        effect(order, "draws", ctx.uuid())

    if plan == "withdrawn":
        await ctx.cancel_on(withdrawn[who])
    async with saga(ctx) as steps:
        reference = f"{ctx.uuid()}/{ctx.uuid('named')}"
        steps.undo(effect, order, "refund", reference)
        await ctx.run(effect, order, "charge", reference)
        if plan == "draws":
            await ctx.run(draw)
            await wait_at_gate(ctx, order)
            await ctx.run(draw)
        elif plan == "swallows":
            try:
                await wait_at_gate(ctx, order)
            except Cancelled:
                await ctx.run(effect, order, "swallowed")
                await ctx.wait_for(opened[who])
        elif plan in ("leaves", "stays"):
            quoted = ctx.options(idempotency_key=who).call(quote, who)
            await quoted.invocation_id
            await ctx.run(effect, order, "waits")
            await quoted
        elif plan in ("reset", "rerun"):
            await ctx.run(check_repaired)
        elif plan == "withdrawn":
            await wait_at_gate(ctx, order)
        await steps.commit(effect, order, "ship")
        if plan == "committed":
            await ctx.run(check_repaired)


@carts.main
async def shop(ctx: WorkflowContext) -> list[str]:
    """It first issues two commands whose dicts the SDK has recorded sorted up to rules 2."""
    ctx.state_list("bids", dict[str, int]).append(BIDS)
    await ctx.step(identity=BIDS)(effect, ctx.key, "shops")
    items: list[str] = []
    await ctx.handle_updates(items, until=lambda: "last" in items)
    return items


@carts.update
def add(ctx: WorkflowContext, items: list[str], item: str) -> int:
    items.append(item)
    return len(items)


@office.handler(debounce="1h", per="{input.who}")
async def index(ctx: Context, who: str, text: str) -> None:
    await ctx.run(effect, who, "index", text)


@office.handler(batch=4, max_wait="1h")
async def total(ctx: Context, numbers: list[int]) -> list[int]:
    return [sum(numbers)] * len(numbers)


@office.handler
async def sit(ctx: Context, who: str, is_first: bool) -> None:
    async with ctx.hold(Limit(1, f"bench-{who}")):
        await ctx.run(effect, who, "sits", is_first)
        if is_first:
            await ctx.wait_for(opened[who])


@office.handler(private=True)
async def report(ctx: Context, error: TerminalError) -> None:
    await ctx.run(effect, "tables", "reports")


@office.handler(deadline=HOUR, on_failure=report)
async def late(ctx: Context) -> None:
    await ctx.sleep(MONTH)


def begin(work: Round) -> None:
    who = work.name
    for plan in (*WAITING, *FAILED):
        work.send(plan, f"/orders/{who}.{plan}/place", is_keyed=False)
    work.send("cart", f"/carts/{who}/shop", is_keyed=False)
    work.call(f"/carts/{who}/add", "tea", key="tea")
    for text in ("draft", "final"):
        work.send(text, "/office/index", {"who": who, "text": text})
    work.send("total", "/office/total", len(who))
    work.send("late", "/office/late")
    work.send("first", "/office/sit", {"who": who, "is_first": True})
    work.wait_for("sits")
    work.send("second", "/office/sit", {"who": who, "is_first": False})
    for plan in (*WAITING, "quote"):
        work.part(plan).wait_for("waits")
    work.cancel("swallows")
    work.part("swallows").wait_for("swallowed")
    assert [work.status(plan) for plan in FAILED] == [422] * len(FAILED)


def finish(work: Round) -> None:
    who = work.name
    work.call(f"/holdfast/events/withdrawn/{who}")
    work.cancel("leaves")
    assert [work.status("withdrawn"), work.status("leaves")] == [409, 409]
    assert work.references("sits") == ["True"]
    work.call(f"/holdfast/events/opened/{who}")
    for plan in ("reset", "committed"):
        work.holdfast("invocations", "reset", work.ids[plan], "--yes")
    with SyncClient(work.host.address, namespace=work.namespace) as client:
        rerun = client.options(rerun_failed=True)
        work.ids["rerun"] = rerun.send_by_name("orders", "place", key=f"{who}.rerun").id
    # Under rules 2, a saga that has swallowed its cancellation may still commit.
    refunded = ("withdrawn", "leaves") if work.rules == 2 else ("withdrawn", "leaves", "swallows")
    for plan in (*WAITING, *FAILED):
        order = work.part(plan)
        assert work.status(plan) == (409 if plan in refunded else 200), plan
        if plan in refunded:
            assert order.references("refund") == order.references("charge"), plan
            order.expect("refund")
        elif plan != "committed":
            order.expect("ship")
    for order in map(work.part, ("reset", "rerun")):
        order.expect("charge")
        assert len(set(order.references("charge"))) == 2, "a charge that was refunded needs a new reference"
    work.part("draws").expect("draws")
    assert len(set(work.part("draws").references("draws"))) == (1 if work.rules == 2 else 2)

    assert [work.call(f"/carts/{who}/add", item, key=item) for item in ("tea", "last")] == [1, 2]
    assert work.result("cart") == ["tea", "last"]
    assert [work.status("draft"), work.status("final"), work.references("index")] == [409, 200, ["final"]]
    assert work.result("total") == len("tables") + len("tail")
    assert (work.status("second"), work.status("late")) == (200, 408)
    work.expect("index", "sits")
    work.of_round("tables").expect("reports")
