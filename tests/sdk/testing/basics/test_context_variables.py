"""Context variables behave in handlers as in plain asyncio, also in an app that has set none before it serves."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import sys
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import wraps
from typing import Any

import pytest

from holdfast import (
    Context,
    Event,
    HandlerCall,
    Interceptor,
    Proceed,
    Service,
    StepCall,
    TerminalError,
    Workflow,
    WorkflowContext,
    saga,
)
from holdfast._handler.capacity.threads import WorkerThreads
from holdfast._handler.journal import journal
from holdfast._handler.runners import async_runner
from holdfast.testing import Engine, SyncEngine
from holdfast_proto.protocol_pb2 import IssuedAt

TENANT: ContextVar[str] = ContextVar("tenant", default="nobody")
confirmed = Event("confirmed", int)
WAITS: dict[str, Callable[[Context], Any]] = {
    "signal": lambda ctx: ctx.signal("go", int),
    "event": lambda ctx: ctx.wait_for(confirmed["order"]),
}


@pytest.fixture(params=["always", "never"])
def replay(request: pytest.FixtureRequest) -> str:
    return request.param


def tenant() -> str:
    return TENANT.get()


def engine_without_variables(services: list[Any], **options: Any) -> Engine:
    """Under pytest some variables are always set, such as the context of `decimal`."""
    return contextvars.Context().run(Engine, services, **options)


async def result_after_waking(service: Service, handler: Any, replay: Any, **options: Any) -> Any:
    async with engine_without_variables([service], replay=replay, **options) as engine:
        run = await engine.send(handler)
        await engine.settle()
        await engine.signal(run.id, "go", 1)
        await engine.publish(confirmed["order"], 1)
        return await run.result()


@pytest.mark.parametrize("wait", WAITS)
async def test_a_variable_that_is_set_after_a_wait_lasts(wait: str, replay: str) -> None:
    shop = Service("shop")

    @shop.handler
    async def order(ctx: Context) -> list[str]:
        await WAITS[wait](ctx)
        token = TENANT.set("acme")
        seen = [await ctx.run(tenant), await ctx.run(tenant), tenant()]
        TENANT.reset(token)
        return [*seen, tenant()]

    assert await result_after_waking(shop, order, replay) == ["acme", "acme", "acme", "nobody"]


@pytest.mark.parametrize("wait", WAITS)
async def test_a_saga_that_begins_after_a_wait_commits(wait: str, replay: str) -> None:
    shop, effects = Service("shop"), list[str]()

    def note(effect: str) -> None:
        effects.append(effect)

    @shop.handler
    async def order(ctx: Context) -> None:
        await WAITS[wait](ctx)
        async with saga(ctx) as steps:
            steps.undo(note, "refunded")
            await ctx.run(note, "charged")
            await steps.commit(note, "shipped")

    await result_after_waking(shop, order, replay)
    assert effects == ["charged", "shipped"]


async def test_an_invocation_of_an_earlier_sdk_replays_its_loss_and_has_no_further_one(
    replay: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, effects = Service("shop"), list[str]()

    @shop.handler
    async def note(ctx: Context, effect: str) -> None:
        effects.append(effect)

    @shop.handler
    async def order(ctx: Context) -> None:
        await ctx.sleep(0)
        for name in ("first", "second", "third"):
            await ctx.signal("go", int)
            token = TENANT.set(name)
            await ctx.sleep(0)
            await ctx.call(note, tenant())
            if tenant() == name:
                TENANT.reset(token)
        await ctx.signal("go", int)
        async with saga(ctx) as steps:
            await ctx.sleep(0)
            await ctx.signal("go", int)
            await steps.commit(note, "shipped")

    async def upgrade_after(signals: int) -> list[str]:
        effects.clear()
        async with engine_without_variables([shop], replay=replay) as engine:
            with monkeypatch.context() as earlier:
                earlier.setattr(journal, "CURRENT_RULES", 2)
                earlier.setattr(journal, "RULES_FIELD", IssuedAt(rules=2).SerializeToString())
                earlier.setattr(async_runner, "_has_lost_variables", lambda *_: True)
                run = await engine.send(order)
                for _ in range(signals):
                    await engine.signal(run.id, "go", 1)
                await engine.advance(1)
            await engine.crash()
            for _ in range(5 - signals):
                await engine.signal(run.id, "go", 1)
            await run.result()
        return effects

    assert await upgrade_after(1) == ["nobody", "second", "third", "shipped"]
    assert await upgrade_after(4) == ["nobody", "nobody", "nobody", "shipped"]


@dataclass
class Order:
    """Notes the tenant for which it is decoded."""

    reader: str = field(default_factory=tenant)


async def test_the_app_sees_only_the_variables_from_before_its_start(replay: Any) -> None:
    shop = Service("shop")

    @shop.handler
    async def variables(ctx: Context, order: Order) -> list[str]:
        await ctx.sleep(1)
        return [order.reader, tenant()]

    TENANT.set("before")
    async with Engine([shop], replay=replay) as engine:
        TENANT.set("after")
        await engine.settle()
        run = await engine.send_by_name("shop", "variables", {})
        await engine.advance(2)
        assert await run.result() == ["before", "before"]


def test_a_step_of_a_sync_engine_sees_the_variables_from_before_its_start() -> None:
    shop, variables = Service("shop"), contextvars.Context()

    @shop.handler
    def order(ctx: Context) -> str:
        return ctx.run(tenant).result()

    variables.run(TENANT.set, "before")
    with variables.run(SyncEngine, [shop]) as engine:
        assert engine.call(order) == "before"


async def test_a_thread_passes_no_variables_to_the_callbacks_of_other_work() -> None:
    threads, seen = WorkerThreads(asyncio.get_running_loop(), "test", 1), asyncio.Future[str]()

    def block_as_tenant() -> None:
        TENANT.set("acme")
        threads.on_loop(lambda: seen.set_result(TENANT.get()))

    await asyncio.to_thread(block_as_tenant)
    assert await seen == "nobody"


async def test_an_interceptor_can_set_a_variable_after_a_wait(replay: str) -> None:
    shop, seen_by_steps = Service("shop"), list[str]()

    class Tenants(Interceptor):
        async def handler(self, ctx: Context, call: HandlerCall, proceed: Proceed) -> Any:
            await ctx.signal("go", int)
            TENANT.set("acme")
            return await proceed()

        async def step(self, step: StepCall, proceed: Proceed) -> Any:
            seen_by_steps.append(TENANT.get())
            return await proceed()

    @shop.handler
    async def in_task(ctx: Context) -> list[str]:
        return [await ctx.run(tenant), await ctx.run(tenant), tenant()]

    @shop.handler
    def in_thread(ctx: Context) -> list[str]:
        return [ctx.run(tenant).result(), ctx.run(tenant).result(), tenant()]

    for handler in (in_task, in_thread):
        assert await result_after_waking(shop, handler, replay, interceptors=[Tenants()]) == ["acme"] * 3
    assert seen_by_steps == ["acme"] * 4


async def test_an_undo_sees_the_variables_at_the_end_of_its_block(replay: str) -> None:
    shop, refunded = Service("shop"), list[str]()

    def refund() -> None:
        refunded.append(TENANT.get())

    @shop.handler
    async def order(ctx: Context) -> None:
        await ctx.signal("go", int)
        async with saga(ctx) as steps:
            steps.undo(refund)
            TENANT.set("acme")
            await ctx.run(tenant)
            raise TerminalError("sold out")

    with pytest.raises(TerminalError, match="sold out"):
        await result_after_waking(shop, order, replay)
    assert refunded == ["acme"]


async def test_a_callback_runs_in_the_context_that_it_was_given(replay: str) -> None:
    shop = Service("shop")

    @shop.handler
    async def order(ctx: Context) -> list[str]:
        TENANT.set("acme")
        seen: list[str] = []
        signal = ctx.signal("go", int)
        signal.add_done_callback(lambda _: seen.append(tenant()))
        signal.add_done_callback(lambda _: seen.append(tenant()), context=contextvars.Context())
        TENANT.set("later")
        await signal
        return seen

    assert await result_after_waking(shop, order, replay) == ["acme", "nobody"]


async def test_each_update_gets_its_own_copy_of_the_variables_of_its_run(replay: Any) -> None:
    orders = Workflow("orders")

    @orders.main
    async def run(ctx: WorkflowContext) -> str:
        await ctx.signal("go", int)
        TENANT.set("acme")
        await ctx.sleep(1)
        seen: list[str] = []
        await ctx.handle_updates(seen, until=lambda: len(seen) == 2)
        return " ".join([*seen, tenant()])

    @orders.update
    async def note(ctx: WorkflowContext, seen: Any) -> None:
        seen.append(await ctx.run(tenant))
        TENANT.set("intruder")

    async with engine_without_variables([orders], replay=replay) as engine:
        started = await engine.send(run["o"])
        await engine.signal(started.id, "go", 1)
        for _ in range(2):
            await engine.call(note["o"])
        assert await started.result() == "acme acme acme"


@pytest.mark.skipif(sys.version_info < (3, 12), reason="inspect.markcoroutinefunction is new in Python 3.12")
async def test_a_plain_decorator_can_set_a_variable_for_an_async_handler(replay: str) -> None:
    shop = Service("shop")

    async def read(ctx: Context) -> str:
        await ctx.signal("go", int)
        return tenant()

    @shop.handler
    @inspect.markcoroutinefunction
    @wraps(read)
    def as_acme(ctx: Context) -> Any:
        TENANT.set("acme")
        return read(ctx)

    assert await result_after_waking(shop, as_acme, replay) == "acme"
