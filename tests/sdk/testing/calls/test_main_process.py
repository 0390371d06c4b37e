"""Before `serve`, a supervised process refuses to send what its main process has sent already."""

import os
import sqlite3
from contextlib import closing

import pytest

from holdfast import (
    Context,
    Event,
    ObjectContext,
    Service,
    UsageError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    _main_process,
    is_main_process,
    outbox,
)
from holdfast.testing import Engine

jobs, counter, launch = Service("jobs"), VirtualObject("counter"), Workflow("launch")
released = Event("released", str)


@jobs.task
def announce(version: int) -> None: ...


@jobs.handler
async def settings(ctx: Context) -> str:
    return "blue"


@counter.handler
async def add(ctx: ObjectContext) -> None: ...


@launch.main
async def run(ctx: WorkflowContext) -> None:
    await ctx.signal("go", str)


@pytest.fixture(autouse=True)
def supervised(monkeypatch):
    monkeypatch.setattr(_main_process, "_SUPERVISOR_PID", str(os.getppid()))
    monkeypatch.setattr(_main_process, "_repeats_main_block", True)


async def write_row(write):
    with closing(sqlite3.connect(":memory:")) as database:
        database.executescript(outbox.schema("sqlite"))
        write(database)


SENDS = {
    "task": lambda client, **key: announce.options(**key).asend(1),
    "handler": lambda client, **key: client.send(settings, **key),
    "object": lambda client, **key: client.send(add["a"], **key),
    "by name": lambda client, **key: client.send_by_name("jobs", "settings", **key),
    "publish": lambda client, **key: client.publish(released["a"], "1.0", **key),
    "signal": lambda client, **key: client.signal(run["a"], "other", "now", **key),
    "outbox": lambda client, **key: write_row(lambda database: outbox.options(**key).send(database, settings)),
    "outbox by name": lambda client, **key: write_row(lambda db: outbox.send_by_name(db, "jobs", "settings", **key)),
}


@pytest.mark.parametrize("kind", SENDS)
async def test_a_send_needs_a_key_until_the_process_serves(kind):
    async with Engine([jobs, counter, launch]) as engine:
        await engine.send(run["a"])  # A workflow's key makes it run once.
        with pytest.raises(UsageError, match="is_main_process") as refused:
            await SENDS[kind](engine)
        assert "idempotency_key" not in str(refused.value), "a fixed key would drop the job of each later start"
        await SENDS[kind](engine, idempotency_key="start")
        _main_process.end_main_block()
        await SENDS[kind](engine)
        assert not is_main_process()


async def test_send_each_sends_nothing_and_a_call_gets_its_result():
    async with Engine([jobs]) as engine:
        with pytest.raises(UsageError, match="is_main_process"):
            await announce.asend_each([1, 2])
        assert [each async for each in engine.invocations()] == []
        assert await engine.call(settings) == "blue"


async def test_a_pool_that_was_forked_before_serve_may_send(monkeypatch):
    monkeypatch.setattr(_main_process, "_SUPERVISOR_PID", "0")
    async with Engine([jobs]):
        await announce.asend(1)
