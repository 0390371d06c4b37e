"""``pass_headers`` with the header that sets a call's priority."""

from __future__ import annotations

from typing import Any

import pytest

from holdfast import Context, DefinitionError, Event, Service, Workflow, WorkflowContext
from holdfast.testing import Engine

PRIORITY = "x-holdfast-priority"
PASSING: dict[str, Any] = {"pass_headers": ["X-Holdfast-Priority"]}
back = Service("back")


@back.handler
async def leaf(ctx: Context) -> str | None:
    return ctx.headers.get(PRIORITY)


@back.handler(priority=2)
async def middle(ctx: Context) -> str | None:
    return await ctx.call(leaf)


def front(of_service: dict[str, Any], of_handler: dict[str, Any]) -> Service:
    service = Service("front", **of_service)

    @service.handler(**of_handler)
    async def run(ctx: Context) -> list[str | None]:
        before = await ctx.call(middle)
        assert await ctx.call(leaf, headers={PRIORITY: "1"}) == "1"
        await ctx.sleep("1h")
        return [before, await ctx.call(middle)]

    return service


@pytest.mark.parametrize(
    ("of_service", "of_handler", "headers", "expected"),
    [
        ({}, {"priority": "low", **PASSING}, {}, "low"),
        ({"priority": 4}, PASSING, {}, "4"),
        ({"priority": 4, **PASSING}, {"priority": "low"}, {}, "low"),
        (PASSING, {"priority": "low"}, {PRIORITY: "high"}, "high"),
        (PASSING, {}, {}, None),
        ({"pass_headers": ["x-tenant"]}, {"priority": "low"}, {PRIORITY: "high"}, None),
    ],
)
async def test_the_received_or_declared_priority_is_passed_only_on_request(
    of_service: dict[str, Any], of_handler: dict[str, Any], headers: dict[str, str], expected: str | None
) -> None:
    async with Engine([front(of_service, of_handler), back]) as engine:
        assert await engine.options(headers=headers).call_by_name("front", "run") == [expected, expected]


@pytest.mark.parametrize(("old", "new"), [(None, "low"), ("low", None), ("low", "high")])
async def test_a_journal_replays_after_the_passed_priority_has_changed(old: str | None, new: str | None) -> None:
    first, second = (front({}, {"priority": each, **PASSING} if each else {}) for each in (old, new))
    async with Engine([first, back]) as engine:
        run = await engine.send_by_name("front", "run")
        await engine.settle()
        await engine.deploy([second, back], take_over=True)
        assert await run.result() == [old, new]


async def test_sends_and_events_of_a_low_job_wait_behind_others_whatever_their_handler_declares() -> None:
    service, due, started = Service("jobs"), Event("due", str), []

    @service.handler(rate="1/m", priority="high", on=due)
    async def render(ctx: Context, name: str) -> None:
        await ctx.run(lambda: started.append(name))

    @service.handler(priority="low", **PASSING)
    async def nightly(ctx: Context) -> None:
        ctx.send(render, "bulk")
        ctx.publish(due["k"], "bulk")

    async with Engine([service]) as engine:
        await engine.send(render, "first")
        await engine.send(nightly)
        await engine.settle()
        await engine.send(render, "user", headers={PRIORITY: "normal"})
        await engine.advance("1h")
    assert started == ["first", "user", "bulk", "bulk"]


async def test_an_update_passes_its_callers_priority_or_else_the_declared_one() -> None:
    desk, caller = Workflow("desk"), Service("caller", priority=2, **PASSING)

    @desk.main(priority="low", **PASSING)
    async def run(ctx: WorkflowContext) -> list[str | None]:
        seen: list[str | None] = []
        await ctx.handle_updates(seen, until=lambda: len(seen) == 2)
        return seen

    @desk.update
    async def ask(ctx: WorkflowContext, seen: list[str | None]) -> None:
        seen.append(await ctx.call(leaf))

    @caller.handler
    async def update(ctx: Context) -> None:
        await ctx.call(ask["k"])

    async with Engine([desk, caller, back]) as engine:
        handle = await engine.send(run["k"], headers={PRIORITY: "high"})
        await engine.call(update)
        await engine.call(ask["k"])
        assert await handle.result() == ["2", "low"]


def test_the_fairness_key_cannot_be_passed_on() -> None:
    with pytest.raises(DefinitionError, match="pass_headers"):
        Service("front", pass_headers=["x-holdfast-fair"])
