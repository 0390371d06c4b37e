"""A sales report each working day at seven, Berlin time, across daylight saving changes and outages.

``holdfast dev examples.reports.app:services`` serves it; ``python -m examples.reports`` shows a week of it.
"""

from __future__ import annotations

from datetime import datetime
from zoneinfo import ZoneInfo

from holdfast import Context, Service

BERLIN = ZoneInfo("Europe/Berlin")
reports = Service("reports")
sent: list[str] = []
"""A stand-in for the outgoing mail."""


@reports.handler
async def daily(ctx: Context, region: str) -> str:
    # Use the due time, because the run may start later, and a backfill starts much later.
    due = datetime.fromisoformat(ctx.headers["holdfast-due"]).astimezone(BERLIN)
    total = await ctx.run(sales_before, due, region)
    return await ctx.run(mail, f"{due:%a %d %b %H:%M} {region}: {total} sold")


def sales_before(day: datetime, region: str) -> int:
    return day.toordinal() % 90 + len(region)


def mail(text: str) -> str:
    sent.append(text)
    return text


reports.schedule(daily, "0 7 * * mon-fri", time_zone="Europe/Berlin", input="eu", missed="all")

services = [reports]
