"""A send whose key names failed work is refused, and each way that the error names runs the work."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator

import pytest

from holdfast import Context, IngressError, Service, TerminalError, Workflow, WorkflowContext
from holdfast.testing import Engine, eager
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.model.command import FORMAT_VERSION, PEER_FORMAT_MIN

backfills, shop = Workflow("backfills"), Service("shop")
exported: list[int] = []
is_down: list[bool] = []


def export(hour: int) -> None:
    if is_down and hour:
        raise TerminalError("the bucket is full")
    exported.append(hour)


@backfills.main
async def backfill(ctx: WorkflowContext, hours: int) -> None:
    for hour in range(hours):
        await ctx.run(export, hour)
        await ctx.sleep("1m")


@backfills.update
def extend(ctx: WorkflowContext, notes: list[str], hours: int) -> None:
    return


@shop.task
def export_one(hour: int) -> None:
    export(hour)


@shop.handler(debounce="1m", per="all")
async def index(ctx: Context, version: int) -> None:
    await ctx.run(exported.append, version)


@shop.handler
async def relay(ctx: Context) -> None:
    ctx.options(idempotency_key="k").send(export_one, 1)


@shop.task
def export_all() -> None:
    for hour in (1, 0):
        export_one.options(idempotency_key=str(hour)).send(hour)


@shop.task
async def export_all_async() -> None:
    for hour in (1, 0):
        await export_one.options(idempotency_key=str(hour)).asend(hour)


@pytest.fixture
async def engine() -> AsyncIterator[Engine]:
    exported.clear()
    is_down.clear()
    async with Engine([backfills, shop]) as engine:
        yield engine


async def end_first_run(engine: Engine, ending: str) -> str:
    is_down[:] = [True] * (ending == "has failed")
    first = await engine.send(backfill["june"], 2)
    await engine.advance("30s")
    if ending != "has failed":
        await (engine.cancel if ending == "was cancelled" else engine.kill)(first.id)
    await engine.advance("1h")
    is_down.clear()
    return first.id


@pytest.mark.parametrize("ending", ["has failed", "was cancelled", "was killed"])
@pytest.mark.parametrize(("way", "hours"), [("reset", [0, 1]), ("rerun_failed", [0, 0, 1]), ("new key", [0, 0, 1])])
async def test_a_workflow(engine: Engine, ending: str, way: str, hours: list[int]) -> None:
    first = await end_first_run(engine, ending)
    with pytest.raises(IngressError, match=ending) as refused:
        await engine.send(backfill["june"], 2)
    error = refused.value
    assert (error.code, error.invocation_id, error.may_have_started, exported) == (409, first, False, [0])
    assert way in error.message
    if way == "reset":
        await engine.reset(*re.findall(r'client\.reset\("(\w+)"\)', error.message))
        assert (await engine.send(backfill["june"], 2)).previously_accepted
    elif way == "new key":
        await engine.send(backfill["june, again"], 2)
    elif ending == "was killed":  # Its step stands.
        with pytest.raises(IngressError, match="rerun_failed started nothing"):
            await engine.send(backfill["june"], 2, rerun_failed=True)
        return
    else:
        await engine.send(backfill["june"], 2, rerun_failed=True)
    await engine.advance("1h")
    assert exported == hours


async def test_an_update_that_would_start_the_run(engine: Engine) -> None:
    first = await end_first_run(engine, "was cancelled")
    with pytest.raises(IngressError) as refused:
        await engine.send(extend["june"].or_start(backfill, 2), 1)
    assert (refused.value.code, refused.value.invocation_id) == (409, first)


async def test_a_job(engine: Engine) -> None:
    is_down.append(True)
    sender = export_one.options(idempotency_key="k")
    first = await sender.asend(1)
    await engine.advance("1m")
    with pytest.raises(IngressError) as refused:
        await sender.asend(1)
    assert (refused.value.code, "rerun_failed" in refused.value.message) == (409, False)
    with pytest.raises(TerminalError, match="the bucket is full"):
        await engine.call(export_one, 1, idempotency_key="k")
    is_down.clear()
    await engine.reset(*re.findall(r'client\.reset\("(\w+)"\)', refused.value.message))
    await first.result()
    assert (await sender.asend(1)).previously_accepted
    assert exported == [1]


async def test_a_superseded_call_has_not_failed(engine: Engine) -> None:
    for version in (1, 2, 1):
        await engine.send(index, version, idempotency_key=f"v{version}")
        await engine.advance("1s")
    await engine.advance("1h")
    assert exported == [2]


async def test_an_import_lists_such_records_and_goes_on(engine: Engine, caplog: pytest.LogCaptureFixture) -> None:
    first = await end_first_run(engine, "was cancelled")
    for expected in ({1: first}, {}):  # The second import only repeats the records.
        async with engine.ingest("months") as producer:
            for offset, month in enumerate(("may", "june", "july")):
                await producer.send(backfill[month], 1, offset=offset)
        assert producer.failed_keys == expected
    await engine.advance("1h")
    assert exported == [0, 0, 0]
    assert caplog.text.count(first) == 1


async def with_dropped_starts(engine: Engine) -> list[str]:
    await engine.call(relay)
    await engine.advance("1m")
    return [each.id async for each in engine.invocations(where="dropped_start_at IS NOT NULL")]


async def test_only_the_report_waits_for_the_end_of_an_upgrade(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(PartitionProcessor.__init__.__kwdefaults__, "format_min", PEER_FORMAT_MIN)
    is_down[:] = [True]
    async with Engine([shop]) as engine:
        for _ in range(2):
            assert await with_dropped_starts(engine) == []
        with pytest.raises(IngressError) as refused:
            await engine.send(export_one, 1, idempotency_key="k")
        engine._driver.node._processor.raise_format(FORMAT_VERSION)
        assert await with_dropped_starts(engine) == [refused.value.invocation_id]


@pytest.mark.parametrize("job", [export_all, export_all_async])
async def test_a_job_that_repeats_its_sends_gets_past_one_that_has_failed(engine: Engine, job) -> None:
    is_down.append(True)
    await engine.options(idempotency_key="1").send(export_one, 1)
    await engine.advance("1s")
    await engine.call(job)
    await engine.advance("1s")
    assert exported == [0]


def test_so_does_an_eager_job() -> None:
    is_down[:], exported[:] = [True], []
    with eager():
        with pytest.raises(TerminalError):
            export_one.options(idempotency_key="1").send(1)
        export_all.send().result()
    assert exported == [0]
