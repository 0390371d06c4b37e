"""A backfill runs the due times that had no run, also after the invocations of the others are gone."""

import asyncio
from datetime import UTC, datetime

import pytest

from holdfast import Context, Service
from holdfast.testing import Engine
from holdfast_cluster.admin.schedules.management import ScheduleAdmin
from holdfast_proto import admin_pb2 as pb

NAME = "reports/daily"


def day_ms(day: int) -> int:
    return int(datetime(2026, 3, day, tzinfo=UTC).timestamp() * 1000)


class Daily:
    """A schedule that was created at noon on day 5, and is due at midnight. No invocation is retained."""

    def __init__(self) -> None:
        self.ran: list[int] = []
        self.stuck_day = 0
        reports = Service("reports", idempotency_retention=0, journal_retention=0)

        @reports.handler
        async def daily(ctx: Context) -> None:
            day = datetime.fromisoformat(ctx.headers["holdfast-due"]).day
            await ctx.run(self.ran.append, day)
            await ctx.sleep("80h" if day == self.stuck_day else "1s")

        reports.schedule(daily, every="1d")
        self.engine = Engine([reports], start=datetime(2026, 3, 5, 12, tzinfo=UTC))

    async def administer(self, work):
        node = self.engine._driver.node
        admin, tasks = ScheduleAdmin({0: node._processor}, 1, lambda: node._catalog), []

        async def run():
            return await work(admin)

        node.process.run(lambda: tasks.append(node.process.loop.create_task(run())))
        await self.engine.advance("1m")
        return tasks[0].result()

    async def backfill(self, first: int, **fields) -> list[int]:
        """Backfill until now, and return the days that ran."""
        self.ran.clear()
        await self.administer(
            lambda admin: admin.run(pb.RunScheduleRequest(name=NAME, from_ms=day_ms(first), **fields))
        )
        return self.ran


@pytest.fixture
async def daily():
    schedule = Daily()
    async with schedule.engine:
        yield schedule


async def test_a_backfill_repeats_no_run_unless_it_is_asked_to(daily):
    await daily.engine.advance("3d")
    assert await daily.backfill(4) == [4, 5]
    assert await daily.backfill(3) == [3]
    assert await daily.backfill(3) == []
    assert await daily.backfill(7, again=True) == [7, 8]


async def test_the_times_of_a_pause_are_made_up_once(daily):
    await daily.engine.advance("1d")
    await daily.administer(lambda admin: admin.pause(NAME, True))
    await daily.engine.advance("1d")
    assert await daily.backfill(6) == [7]
    await daily.engine.advance("2d")
    await daily.administer(lambda admin: admin.pause(NAME, False))
    await daily.engine.advance("2d")
    assert await daily.backfill(6) == [8, 9]


async def test_the_runs_that_a_stuck_one_has_displaced_are_shown_until_they_are_made_up(daily):
    async def skipped(admin):
        state = admin.get(NAME, 0)
        return state.skipped_from_ms, state.skipped_until_ms

    daily.stuck_day = 7
    await daily.engine.advance("7d")
    assert daily.ran == [6, 7, 11, 12]
    assert await daily.administer(skipped) == (day_ms(8), day_ms(10))
    assert await daily.backfill(6) == [8, 9, 10]
    assert await daily.administer(skipped) == (0, 0)


async def test_concurrent_backfills_run_each_time_once(daily):
    request = pb.RunScheduleRequest(name=NAME, from_ms=day_ms(3))
    await daily.administer(lambda admin: asyncio.gather(admin.run(request), admin.run(request)))
    assert daily.ran == [3, 4, 5]
