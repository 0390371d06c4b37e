"""``priority``, ``expires`` and ``delay=None`` in each ``options(...)``, and the id that a job learns."""

import json
import sqlite3
from contextlib import closing
from enum import Enum

import pytest

from holdfast import Context, Service, TerminalError, invocation_id, outbox
from holdfast.testing import Engine

jobs = Service("jobs")
HEADERS = {"x-holdfast-priority": "high", "x-holdfast-expires": "60000ms"}


@jobs.task(rate="1/h")
def hourly() -> str | None:
    return invocation_id()


@jobs.task
def ticket(**fields) -> dict:
    return fields


@jobs.handler
async def headers(ctx: Context) -> dict[str, str]:
    return {name: value for name, value in ctx.headers.items() if name.lower() in HEADERS}


@jobs.handler
async def forward(ctx: Context) -> list[dict]:
    assert await ctx.run(invocation_id) == ctx.id
    urgent = ctx.options(priority="high", expires=60, headers={"X-Holdfast-Priority": "low"})
    return [await urgent.call(headers), await ctx.call(ticket, priority="a", expires="b")]


async def test_a_job_learns_its_id():
    async with Engine([jobs]):
        job = await hourly.asend()
        assert await job.result() == job.id
    assert len(job.id) == 38
    assert hourly() is None


async def test_an_urgent_job_overtakes_and_a_stale_one_expires():
    async with Engine([jobs]) as engine:
        await engine.call(hourly)
        plain = await hourly.asend()
        stale = await hourly.options(expires="1m", deadline="9h").asend()
        urgent = await hourly.options(priority="high").options(headers={"a": "b"}).asend()
        await urgent.result()
        assert not (await plain.status()).completed
        with pytest.raises(TerminalError) as raised:
            await stale.output()
        assert raised.value.code == 408


async def test_options_become_headers_and_keywords_stay_arguments():
    fields = {"priority": "a", "expires": "b"}
    async with Engine([jobs]) as engine:
        assert await engine.call(forward) == [HEADERS, fields]
        assert await engine.call(ticket, **fields) == fields
        async with engine.options(priority="high", expires="1m", delay=None).ingest("file") as producer:
            await producer.send(headers, offset=0)
        assert [await engine.attach(each.id) async for each in engine.invocations(handler=headers)] == [HEADERS] * 2


async def test_none_withdraws_an_option():
    async with Engine([jobs]) as engine:
        caller = engine.options(delay="1h", priority=1, expires=1).options(delay=None, priority=None, expires=None)
        assert await caller.call(headers) == {}
        assert (await ticket.options(delay=None).asend()).execution_time_ms == 0


def test_an_outbox_row_has_the_options():
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript(outbox.schema("sqlite"))
        outbox.options(priority="high", expires=60, delay=None).send(db, ticket, priority="a")
        [(body, stored)] = db.execute("SELECT body, headers FROM holdfast_outbox")
    assert json.loads(body) == {"priority": "a"}
    assert json.loads(stored).items() >= HEADERS.items()


@pytest.mark.parametrize(("name", "value"), [("priority", 0), ("priority", 2.5), ("priority", "top"), ("expires", 0)])
def test_an_invalid_value_is_refused_before_anything_is_written(name, value):
    with pytest.raises(ValueError, match=name):
        outbox.options(**{name: value}).send(None, ticket)


@pytest.mark.parametrize(("priority", "text"), [(2.0, "2"), (Enum("Urgency", {"LOW": "low"}, type=str).LOW, "low")])
async def test_a_value_that_equals_a_priority_stands_for_it(priority, text):
    parents = Service("parents", priority=priority, pass_headers=["x-holdfast-priority"])

    @parents.handler
    async def parent(ctx: Context) -> dict[str, str]:
        return await ctx.call(headers)

    async with Engine([jobs, parents]) as engine:
        assert await engine.call(parent) == {"x-holdfast-priority": text}
        assert await engine.options(priority=priority).call(headers) == {"x-holdfast-priority": text}
