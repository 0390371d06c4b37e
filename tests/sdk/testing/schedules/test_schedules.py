"""Schedules on virtual time: their due times, their inputs, and the effect of a new deployment."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from holdfast import (
    Context,
    DefinitionError,
    IngressError,
    ObjectContext,
    Service,
    TerminalError,
    VirtualObject,
    Workflow,
)
from holdfast import WorkflowContext as W
from holdfast.testing import Engine, HandlerFailed, _driver

START = datetime(2026, 3, 27, 12, tzinfo=UTC)  # a Friday, two days before clocks in Berlin go forward
ran: list[str] = []


@pytest.fixture(autouse=True)
def reset_runs() -> None:
    ran.clear()


def note(ctx: Context, what: object = "") -> None:
    ran.append(f"{ctx.headers['holdfast-due']} {what}".strip())


def reports_of(cron: str, region: str = "eu") -> Service:
    reports = Service("reports")

    @reports.handler
    async def daily(ctx: Context, region: str) -> None:
        note(ctx, region)

    reports.schedule(daily, cron=cron, time_zone="Europe/Berlin", input=region)
    return reports


async def test_cron_follows_the_clock_changes_of_its_time_zone() -> None:
    async with Engine([reports_of("30 2 * * *")], start=START) as engine:
        await engine.advance("4 d")
    assert ran == [
        "2026-03-28T01:30:00Z eu",
        "2026-03-29T01:00:00Z eu",  # there was no 2:30
        "2026-03-30T00:30:00Z eu",
        "2026-03-31T00:30:00Z eu",
    ]


async def test_objects_and_workflows_can_be_scheduled() -> None:
    cache, closing = VirtualObject("cache"), Workflow("closing")

    @cache.handler
    async def refresh(ctx: ObjectContext, source: str, days: int = 1) -> None:
        ctx.set("times", await ctx.get("times", int, 0) + 1)
        note(ctx, f"{ctx.key} {source} {days} {await ctx.get('times', int, 0)}")

    @closing.main
    async def close(ctx: W) -> None:
        ran.append(f"closed {ctx.key}")

    cache.schedule(refresh["prices"], every="12 h", input={"source": "bank", "days": 7})
    closing.schedule(close, "@daily")
    async with Engine([cache, closing], start=START) as engine:
        await engine.advance("1 d")
    assert sorted(ran) == [
        "2026-03-28T00:00:00Z prices bank 7 1",
        "2026-03-28T12:00:00Z prices bank 7 2",
        "closed 2026-03-28T00:00:00Z",
    ]


async def test_new_deployment_replaces_the_schedules() -> None:
    async with Engine([reports_of("0 9 * * *")], start=START) as engine:
        await engine.advance("1 d")
        await engine.deploy([reports_of("0 10 * * *", "us")])
        await engine.advance("1 d")
        without = Service("reports")
        without.handler(reports_of("@daily").handlers["daily"].function)
        await engine.deploy([without])
        await engine.advance("3 d")
    assert ran == ["2026-03-28T08:00:00Z eu", "2026-03-29T08:00:00Z us"]


async def test_runs_missed_during_an_outage_follow_the_missed_option() -> None:
    jobs = Service("jobs")

    @jobs.handler
    async def work(ctx: Context, how: str) -> None:
        note(ctx, how)

    for how in ("once", "all", "none"):
        jobs.schedule(work, every="1 h", name=how, input=how, missed=how)  # type: ignore[arg-type]
    async with Engine([jobs], start=START) as engine:
        await engine.advance("1 s")
        engine._driver.node.end()  # an outage of three and a half hours
        engine._driver.clock.advance_to(
            engine._driver.clock.now_ms() + round(timedelta(hours=3.5).total_seconds() * 1000)
        )
        engine._driver._start_node()
        await engine.advance("1 h")
    times = {how: [line.split()[0][11:16] for line in ran if line.endswith(how)] for how in ("once", "all", "none")}
    assert times == {"once": ["15:00", "16:00"], "all": ["13:00", "14:00", "15:00", "16:00"], "none": ["16:00"]}


@pytest.mark.parametrize(
    ("overlap", "expected"),
    [("skip", ["0 ok", "2 ok"]), ("queue", ["0 ok", "1 ok"]), ("parallel", ["0 ok", "1 ok", "2 ok"])],
)
async def test_overlapping_runs_follow_the_overlap_option(overlap: str, expected: list[str]) -> None:
    jobs = Service("jobs")

    @jobs.handler
    async def work(ctx: Context) -> None:
        started = ctx.headers["holdfast-due"]
        await ctx.sleep("90 min")
        ran.append(f"{int(started[11:13]) - 13} ok")

    jobs.schedule(work, every="1 h", overlap=overlap)  # type: ignore[arg-type]
    async with Engine([jobs], start=START) as engine:
        await engine.advance("4 h 45 min")
    assert ran == expected


async def test_overlap_cancel_cancels_the_previous_run() -> None:
    jobs = Service("jobs")

    @jobs.handler
    async def work(ctx: Context) -> None:
        try:
            await ctx.sleep("90 min")
            note(ctx, "ended")
        except TerminalError:
            note(ctx, "cancelled")
            raise

    jobs.schedule(work, every="1 h", overlap="cancel", end=START + timedelta(hours=2))
    async with Engine([jobs], start=START) as engine:
        await engine.advance("5 h")
    assert ran == ["2026-03-27T13:00:00Z cancelled", "2026-03-27T14:00:00Z ended"]


async def test_crash_of_node_or_app_duplicates_no_run() -> None:
    async with Engine([reports_of("*/10 * * * *")], start=START) as engine:
        for part in ("node", "app", "node"):
            await engine.advance("10 min")
            await engine.crash(part)  # type: ignore[arg-type]
        await engine.advance("10 min")
    assert sorted(ran) == [f"2026-03-27T12:{minute}:00Z eu" for minute in (10, 20, 30, 40)]


async def test_failing_call_is_reported_while_a_schedule_keeps_firing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_driver, "TIMERS_MAX", 100)
    jobs = reports_of("* * * * *")

    @jobs.handler
    async def broken(ctx: Context) -> None:
        await ctx.run(fails)

    def fails() -> None:
        raise RuntimeError("the printer burns")

    async with Engine([jobs], start=START) as engine:
        with pytest.raises(HandlerFailed, match="the printer burns"):
            await engine.call(broken)
    assert ran, "time went on"


async def test_clients_create_replace_and_delete_schedules() -> None:
    reminder = VirtualObject("reminder")

    @reminder.handler
    async def remind(ctx: ObjectContext, text: str) -> None:
        note(ctx, f"{ctx.key} {text}")

    async with Engine([reminder], start=START) as engine:
        for customer, zone in (("ada", "Asia/Tokyo"), ("bob", "UTC")):
            first = await engine.schedule(customer, remind[customer], "0 7 * * *", time_zone=zone, input="tea")
        assert first == datetime(2026, 3, 28, 7, tzinfo=UTC)
        await engine.advance("1 d")
        await engine.schedule("bob", remind["bob"], "0 8 * * *", input="coffee")
        await engine.unschedule("ada")
        await engine.unschedule("ada")
        await engine.advance("1 d")
        with pytest.raises(DefinitionError, match="did you mean Europe/Berlin"):
            await engine.schedule("cy", remind["cy"], "@daily", time_zone="Berlin", input="x")
        with pytest.raises(IngressError, match="no slash"):
            await engine.schedule("a/b", remind["cy"], "@daily", input="x")
    assert ran == [
        "2026-03-27T22:00:00Z ada tea",
        "2026-03-28T07:00:00Z bob tea",
        "2026-03-29T08:00:00Z bob coffee",
    ]


def test_invalid_schedule_is_refused_at_definition() -> None:
    service, other = Service("service"), VirtualObject("other")

    @service.handler
    async def take(ctx: Context, n: int) -> None: ...

    @other.handler
    async def keyed(ctx: ObjectContext) -> None: ...

    service.schedule(take, "@daily", input=1)
    for wrong, text in [
        (lambda: service.schedule(take, "@daily"), "has a schedule 'take' already"),
        (lambda: service.schedule(take, "0 7 * *", name="a"), "service/a: the cron line '0 7 \\* \\*' has 4 fields"),
        (lambda: service.schedule(take, "@daily", name="a", time_zone="Berlin"), "did you mean Europe/Berlin"),
        (lambda: service.schedule(take, every="5 minuets", name="a"), "not a duration"),
        (lambda: service.schedule(take, "@daily", name="a", overlap="wait"), "overlap must be one of skip, queue"),  # type: ignore[arg-type]
        (lambda: service.schedule(take, timedelta(hours=1), name="a"), "for an interval, pass every="),  # type: ignore[arg-type]
        (lambda: service.schedule(take, "@daily", name=7), "the name of a schedule must be a string, got 7"),  # type: ignore[arg-type]
        (
            lambda: service.schedule(take, "@daily", name="a", start="2026-12-24"),
            "a datetime with a time zone, got '20",
        ),  # type: ignore[arg-type]
        (lambda: service.schedule(other, "@daily"), "expected a handler made by @service.handler"),  # type: ignore[arg-type]
        (lambda: service.schedule(keyed, "@daily"), "belongs to another service"),
        (lambda: other.schedule(keyed, "@daily"), "needs a key, as in keyed\\['key'\\]"),
    ]:
        with pytest.raises(DefinitionError, match=text):
            wrong()


async def test_invalid_schedule_input_is_refused_when_served() -> None:
    service = Service("service")

    @service.handler
    async def take(ctx: Context, n: int) -> None: ...

    service.schedule(take, "@daily")
    with pytest.raises(DefinitionError, match="schedule service/take: its input does not fit"):
        Engine([service])
    await asyncio.sleep(0)


async def test_each_schedule_of_a_workflow_has_its_own_runs() -> None:
    invoice = Workflow("invoice")

    @invoice.main
    async def run(ctx: W, customer: str) -> None:
        ran.append(f"{customer} {ctx.key}")

    for region in ("eu", "us"):
        invoice.schedule(run, "@daily", name=region, input=region)
    async with Engine([invoice], start=START) as engine:
        for customer in ("ada", "bob"):
            await engine.schedule(customer, run, "@daily", input=customer)
        await engine.advance("1 d")
    assert sorted(ran) == [
        "ada ada@2026-03-28T00:00:00Z",
        "bob bob@2026-03-28T00:00:00Z",
        "eu invoice/eu@2026-03-28T00:00:00Z",
        "us invoice/us@2026-03-28T00:00:00Z",
    ]
