"""Context variables behave in handlers as in plain asyncio, also in an app that has set none before it serves."""

from __future__ import annotations

import contextvars
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

import pytest

from holdfast import Context, Event, Service, saga
from holdfast.testing import Engine

TENANT: ContextVar[str] = ContextVar("tenant", default="nobody")
confirmed = Event("confirmed", int)
WAITS: dict[str, Callable[[Context], Any]] = {
    "signal": lambda ctx: ctx.signal("go", int),
    "event": lambda ctx: ctx.wait_for(confirmed["order"]),
}

pytestmark = pytest.mark.parametrize("replay", ["always", "never"])


async def result_after_waking(service: Service, handler: Any, replay: Any) -> Any:
    async with contextvars.Context().run(Engine, [service], replay=replay) as engine:
        run = await engine.send(handler)
        await engine.settle()
        await engine.signal(run.id, "go", 1)
        await engine.publish(confirmed["order"], 1)
        return await run.result()


@pytest.mark.parametrize("wait", WAITS)
async def test_a_variable_that_is_set_after_a_wait_lasts(wait: str, replay: str) -> None:
    shop = Service("shop")

    def tenant() -> str:
        return TENANT.get()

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
