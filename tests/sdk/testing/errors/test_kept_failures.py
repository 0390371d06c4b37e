"""Failed invocations stay listed and resettable for 30 days, even if their keys become free sooner.

Here keys last a day, as they do for the runs that have begun before the upgrade to format 8 was finished.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from types import SimpleNamespace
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
)
from holdfast.testing import Engine
from holdfast_partition_processor.catalog import catalog
from holdfast_partition_processor.machine.events import topics
from holdfast_partition_processor.machine.retention import kept_failures, kept_state, key_expiry
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import FORMAT_VERSION
from tests.sdk.testing.step_tools import unconsumed

paid = Event("paid")


class Shop:
    """Orders that fail at their last step until ``is_fixed`` is set."""

    def __init__(self, *, key_retention: str | None = None, **options: Any) -> None:
        of_keys: dict[str, Any] = {} if key_retention is None else {"idempotency_retention": key_retention}
        self.is_fixed = False
        self.charges: list[str] = []
        orders, self.bank = Workflow("orders", **options), Service("bank", **of_keys)
        self.services = [orders, self.bank]

        def ship() -> None:
            if not self.is_fixed:
                raise TerminalError("unknown country")

        @self.bank.handler
        async def pay(ctx: Context, fails: bool = False) -> None:
            await ctx.run(self.charges.append, ctx.id, name="charge")
            if fails:
                await ctx.run(ship)

        @orders.main
        async def place(ctx: WorkflowContext, how: str = "") -> list[Any]:
            ctx.set("note", how)
            ctx.set("brief", 1, ttl="2d")
            ctx.state_list("lines", str).append("book")
            await ctx.promise("checked", int).resolve(7)
            await ctx.run(lambda: None, name="begin")
            if how == "event":
                await ctx.publish(paid[ctx.key], idempotency_key="once")
            elif how:
                await ctx.options(idempotency_key=ctx.key).call(pay, how == "failing callee")
            await ctx.run(ship)
            return await contents(ctx)

        async def contents(ctx: WorkflowContext | WorkflowSharedContext) -> list[Any]:
            values = [await ctx.get("note", str), await ctx.get("brief", int)]
            return [*values, await ctx.state_list("lines", str).last(9), await ctx.promise("checked", int).peek()]

        @orders.handler
        async def look(ctx: WorkflowSharedContext) -> list[Any]:
            return await contents(ctx)

        self.place, self.look, self.pay = place, look, pay


async def failed(engine: Engine) -> list[str | None]:
    await engine.settle()
    return sorted([each.key or each.handler async for each in engine.invocations(status="failed")])


def tables_with_rows(engine: Engine) -> set[str]:
    """Return those that belong to invocations, and check the account of their sizes."""
    storage = engine._driver.node.storage
    assert kept_failures.total_bytes(storage) == sum(size for _, size in storage.scan(t.KEPT_FAILURES, b""))
    tables = (t.INVOCATIONS, t.JOURNAL, t.COMPLETED_COMMANDS, t.STATE, t.LIST_ITEMS, t.PROMISES, t.TIMERS)
    tables += (t.KEPT_FAILURES, t.KEPT_FAILURE_BYTES, t.KEPT_STATE)
    return {table.name for table in tables if any(True for _ in storage.scan_groups(table, b""))}


@pytest.fixture(autouse=True)
def keys_for_a_day(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (catalog, topics, key_expiry):
        monkeypatch.setattr(module, "LASTING_KEYS_FORMAT", FORMAT_VERSION + 1)


@pytest.fixture
def shop() -> Shop:
    return Shop()


@pytest.fixture
async def engine(shop: Shop) -> AsyncIterator[Engine]:
    async with Engine(shop.services) as engine:
        yield engine
        await engine.advance("100d")
        assert tables_with_rows(engine) == set()


async def test_failures_are_listed_for_30_days_and_successes_for_one(shop: Shop, engine: Engine) -> None:
    await engine.send(shop.place["o"])
    await engine.send(shop.pay, True)
    await engine.call(shop.pay)
    await engine.advance("29d")
    assert (await failed(engine), len([each async for each in engine.invocations()])) == (["o", "pay"], 2)
    await engine.advance("25h")
    assert await failed(engine) == []


async def test_state_is_invisible_after_a_day_and_returns_with_a_reset(shop: Shop, engine: Engine) -> None:
    await engine.send(shop.place["o"])
    await engine.advance("23h")
    assert await engine.call(shop.look["o"]) == ["", 1, ["book"], 7]
    await engine.advance("3d")
    await engine.crash("node")
    assert await engine.call(shop.look["o"]) == [None, None, [], None]
    for request in (engine.attach(shop.place["o"]), engine.signal(shop.place["o"], "late", 1)):
        with pytest.raises(IngressError) as caught:
            await request
        assert caught.value.code == 404
    shop.is_fixed = True
    await engine.reset(shop.place["o"])
    assert await engine.attach(shop.place["o"]) == ["", None, ["book"], 7]


async def test_a_late_reset_rolls_back_the_kept_state(shop: Shop, engine: Engine) -> None:
    await engine.send(shop.place["o"])
    await engine.advance("3d")
    with pytest.raises(IngressError, match="the list 'lines'"):
        await engine.reset(shop.place["o"], from_step=1)
    shop.is_fixed = True
    await engine.reset(shop.place["o"], from_step=1, force=True)
    assert await engine.attach(shop.place["o"]) == ["", 1, ["book", "book"], 7]


async def test_a_run_whose_state_was_too_large_to_keep_is_not_reset(shop: Shop, engine: Engine, monkeypatch) -> None:
    monkeypatch.setattr(kept_state, "kept_failures", SimpleNamespace(BYTES_MAX=2))
    await engine.send(shop.place["o"])
    await engine.advance("3d")
    with pytest.raises(IngressError, match="state and promises were deleted"):
        await engine.reset(shop.place["o"])


@pytest.mark.parametrize("how", ["send", "signal", "rerun"])
async def test_a_key_that_is_used_again_leaves_a_copy(how: str, shop: Shop, engine: Engine) -> None:
    old = await engine.send(shop.place["o"])
    await engine.advance("1h" if how == "rerun" else "2d")
    shop.is_fixed = True
    if how == "signal":
        await engine.signal(shop.place["o"].or_start(shop.place), "hello", 1)
    else:
        await engine.options(rerun_failed=how == "rerun").send(shop.place["o"])
    assert await engine.attach(shop.place["o"]) == ["", 1, ["book"], 7]
    await engine.advance("20d")
    where = {"where": "earlier_run_of IS NOT NULL"} if how == "rerun" else {}
    [copy] = [each async for each in engine.invocations(status="failed", **where) if each.unconsumed is None]
    assert (copy.earlier_run_of, copy.is_record, copy.error and copy.error.message) == (old.id, True, "unknown country")
    with pytest.raises(IngressError) as caught:
        await engine.reset(copy.id, force=True)
    assert caught.value.code == 409


async def test_an_idempotency_key_is_free_after_a_day(shop: Shop, engine: Engine) -> None:
    await engine.send(shop.pay, True, idempotency_key="k")
    await engine.advance("25h")
    await engine.call(shop.pay, False, idempotency_key="k")
    assert (len(shop.charges), await failed(engine), await unconsumed(engine)) == (2, ["pay"], [])


@pytest.mark.parametrize(
    ("options", "hours"),
    [
        ({"journal_retention": "1h"}, 24),
        ({"journal_retention": "1d"}, 24),
        ({"workflow_completion_retention": "1h"}, 24),
        ({"workflow_completion_retention": "1d"}, 24),
        ({"journal_retention": "3d"}, 72),
        ({"workflow_completion_retention": "3d"}, 72),
        ({"journal_retention": "40d"}, 960),
    ],
)
async def test_explicit_retentions_win(options: dict[str, str], hours: int) -> None:
    shop = Shop(**options)
    async with Engine(shop.services) as engine:
        await engine.send(shop.place["o"])
        await engine.advance(hours * 3600 - 60)
        assert await failed(engine) == ["o"]
        if hours > 24:
            await engine.reset(shop.place["o"], dry_run=True)
        await engine.advance("2m")
        assert await failed(engine) == []


@pytest.mark.parametrize(
    ("how", "key_retention", "later", "is_safe"),
    [
        ("call", None, "23h", True),
        ("call", None, "25h", False),
        ("call", "1h", "2h", False),
        ("call", "7d", "3d", True),
        ("event", None, "25h", False),
    ],
)
async def test_a_reset_that_would_repeat_an_expired_key_needs_force(
    how: str, key_retention: str | None, later: str, is_safe: bool
) -> None:
    shop = Shop(key_retention=key_retention)
    async with Engine(shop.services) as engine:
        await engine.send(shop.place["o"], how)
        await engine.advance(later)
        await engine.reset(shop.place["o"])  # This keeps the call, and gives its entries a new time.
        await engine.settle()
        shop.is_fixed = True
        if not is_safe:
            with pytest.raises(IngressError, match="has expired"):
                await engine.reset(shop.place["o"], from_step="begin")
        await engine.reset(shop.place["o"], from_step="begin", force=not is_safe)
        await engine.attach(shop.place["o"])
        assert len(shop.charges) == (0 if how == "event" else 1 if is_safe else 2)


@pytest.mark.parametrize("drops_call", [False, True])
async def test_a_failed_callee_goes_on_with_its_caller(drops_call: bool, shop: Shop, engine: Engine) -> None:
    await engine.send(shop.place["o"], "failing callee")
    await engine.advance("3d")
    shop.is_fixed = True
    await engine.reset(shop.place["o"], from_step="begin" if drops_call else None, force=drops_call)
    await engine.attach(shop.place["o"])
    assert len(shop.charges) == 1


async def test_the_cap_drops_the_oldest_and_frees_no_key_early(shop: Shop, engine: Engine, monkeypatch) -> None:
    await engine.send(shop.place["a"])
    await engine.advance("2d")
    monkeypatch.setattr(kept_failures, "BYTES_MAX", kept_failures.total_bytes(engine._driver.node.storage) * 5 // 2)
    for key in "bcd":
        await engine.send(shop.place[key])
        await engine.advance("1h")
    assert await failed(engine) == ["b", "c", "d"]
    assert await engine.call(shop.look["b"]) == ["", 1, ["book"], 7]
    await engine.advance("1d")
    assert await failed(engine) == ["c", "d"]
    assert t.KEPT_STATE.name in tables_with_rows(engine)


async def test_a_filling_disk_drops_the_oldest(shop: Shop, engine: Engine, monkeypatch) -> None:
    for key in "abc":
        await engine.send(shop.place[key])
        await engine.advance("20h")
    processor = engine._driver.node.processors[0]
    monkeypatch.setattr("holdfast_partition_processor.leader.maintenance.failure_maintenance.SPARED_BYTES", 0)
    with monkeypatch.context() as low:
        low.setattr(type(processor.log), "is_space_short", True)
        low.setattr(type(processor), "is_space_low", True)
        await engine.call(shop.look["a"])
        assert await failed(engine) == ["b", "c"]
