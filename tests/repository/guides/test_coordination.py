"""The handlers in the pages about objects, workflows, calls, messages and limits do what the pages say."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from holdfast import Context, TerminalError
from holdfast.testing import Engine
from tests.repository.documents import load


async def test_objects() -> None:
    page = load("handlers/objects.md")
    async with Engine([page.account, page.room]) as engine:
        await asyncio.gather(*(engine.call(page.deposit["ada"], 1) for _ in range(10)))
        assert await engine.call(page.balance["ada"]) == 10
        assert await engine.call(page.post["lobby"], "hello") == ["hello"]


async def test_calls(capsys: pytest.CaptureFixture[str]) -> None:
    page = load("handlers/calls.md")

    @page.orders.handler
    async def hurry(ctx: Context) -> None:
        await ctx.options(deadline="10m").call(page.notify, "urgent")

    async with Engine([page.orders]) as engine:
        await engine.call(page.place)
        await engine.advance("8d")
        await engine.call(hurry)
    assert capsys.readouterr().out.splitlines() == ["confirmed", "shipped", "how was it?", "urgent"]


async def test_time() -> None:
    page = load("handlers/calls.md")
    async with Engine([page.orders]) as engine:
        started = engine.now
        await engine.call(page.remind, "Ada")
        assert engine.now - started >= timedelta(days=3)


async def test_awakeables(capsys: pytest.CaptureFixture[str]) -> None:
    page = load("handlers/signals.md")
    async with Engine([page.orders]) as engine:
        waiting = await engine.send(page.confirm)
        await engine.settle()
        await engine.resolve_awakeable(capsys.readouterr().out.split()[-1], "yes")
        assert await waiting.result() == "yes"
        assert await engine.call(page.confirm) == "no answer"
        collecting = await engine.send(page.collect)
        for item in ("tea", "that's all"):
            await engine.signal(collecting.id, "items", item)
        assert await collecting.result() == ["tea"]


async def test_events() -> None:
    page = load("handlers/events.md")
    async with Engine([page.emails, page.orders]) as engine:
        order = await engine.send(page.fulfil["o-17"])
        published = await engine.publish(page.paid["o-17"], page.Payment(1200))
        assert list(published.handlers) == ["emails/receipt"]
        assert await order.result() == "shipped for 1200 cents"


async def test_batching() -> None:
    page = load("handlers/limits.md")
    async with Engine([page.search]) as engine:
        first = await engine.send(page.index, "home", "Hel")
        assert await engine.call(page.index, "home", "Hello") == "indexed Hello"
        with pytest.raises(TerminalError) as superseded:
            await first.result()
        assert superseded.value.code == 409
        assert await engine.call(page.measure, "one") == 3


async def test_long_lives() -> None:
    page = load("handlers/workflows.md")
    async with Engine([page.agents]) as engine:
        agent = await engine.send(page.remember, [])
        for fact in ("bees", "kelp", "tides", "enough"):
            await engine.signal(agent.id, "facts", fact)
        assert await agent.result() == ["Bees", "Kelp", "Tides"]


async def test_schedules() -> None:
    page = load("handlers/schedules.md")
    async with Engine([page.reports], start=datetime(2026, 3, 27, tzinfo=UTC)) as engine:
        await engine.advance("12h")
        (run,) = [each async for each in engine.invocations(service=page.reports)]
        assert await engine.attach(run.id) == "eu: report for 2026-03-27T06:00:00Z"


async def test_limits() -> None:
    page = load("handlers/limits.md")

    @page.agents.handler
    async def answer_politely(ctx: Context, question: str) -> str:
        return await ctx.step(limit=page.model, retry_after=True, pause_limit=True)(page.ask, question)

    async with Engine([page.agents, page.devices]) as engine:
        assert await engine.call(page.research, {"tenant": "ada", "topic": "kelp"}) == "all about kelp"
        assert await engine.call(page.answer, "why?") == "because"
        assert await engine.call(answer_politely, "why?") == "because"
        started = engine.now
        flashing = [await engine.send(page.flash, image) for image in "abcd"]
        assert {await each.result() for each in flashing} == {f"tested on bench {bench}" for bench in range(3)}
        assert engine.now - started >= timedelta(minutes=20)


async def test_versions(capsys: pytest.CaptureFixture[str]) -> None:
    page = load("handlers/versions.md")
    async with Engine([page.orders]) as engine:
        await engine.call(page.fulfil, "o-17")
    assert capsys.readouterr().out == "checking o-17\n"
