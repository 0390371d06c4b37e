"""An infinite timeout is no timeout, and an infinite sleep lasts until it is cancelled."""

import asyncio
import sys
from math import inf

import anyio
import pytest

from holdfast import CallTimeout, Context, Event, Limit, TerminalError
from holdfast.testing import Engine, _driver
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M
from tests.sdk.driver import START_MS, MakeDriver, check_every_prefix
from tests.sdk.inline_handlers import service


async def under_wait_for(future, seconds):
    await asyncio.wait_for(future, seconds)


async def under_wait(future, seconds):
    await asyncio.wait([future], timeout=seconds)


async def under_timeout(future, seconds):
    async with asyncio.timeout(seconds):
        await future


async def under_anyio(future, seconds):
    with anyio.fail_after(seconds):
        await future


@pytest.mark.parametrize("wait", [under_wait_for, under_wait, under_timeout, under_anyio])
@pytest.mark.parametrize("seconds", [inf, sys.float_info.max, sys.maxsize, 2**64 // 1000 - 10])
async def test_a_timeout_that_cannot_expire_records_nothing(make_driver: MakeDriver, wait, seconds: float) -> None:
    async def handler(ctx: Context) -> int:
        await wait(step := ctx.run(asyncio.sleep, 0, 7), seconds)
        return step.result()

    made, target = service(handler)
    driver = make_driver(made)
    record = driver.begin(target)
    assert await driver.result(record) == b"7"
    assert [code for code, _ in record.commands()] == [M.INPUT, M.RUN, M.OUTPUT]
    await check_every_prefix(driver, record)


async def test_a_huge_timeout_that_fits_the_journal_is_recorded(make_driver: MakeDriver) -> None:
    async def handler(ctx: Context) -> None:
        await asyncio.wait_for(ctx.run(asyncio.sleep, 0), 1.8e16)

    made, target = service(handler)
    driver = make_driver(made)
    await driver.result(record := driver.begin(target))
    assert pb.SleepCommandMessage.FromString(dict(record.journal)[M.SLEEP]).wake_up_time == START_MS + 18 * 10**18


@pytest.mark.parametrize(("seconds", "expected"), [(60, 60), (-inf, 0)])
async def test_an_infinite_timeout_can_be_brought_forward(seconds: float, expected: int) -> None:
    async def handler(ctx: Context) -> float:
        with pytest.raises(TimeoutError):  # noqa: PT012
            async with asyncio.timeout(inf) as limit:
                limit.reschedule(seconds)
                await asyncio.sleep(inf)
        await asyncio.wait([ctx.sleep(inf)], timeout=-inf)
        return asyncio.get_running_loop().time()

    made, target = service(handler)
    async with Engine([made]) as engine:
        assert await engine.call(target) == expected


@pytest.mark.parametrize("way", ["asyncio", "anyio", "ctx", "def"])
async def test_an_infinite_sleep_ends_only_by_a_cancellation(way: str, monkeypatch) -> None:
    async def handler(ctx: Context) -> None:
        await {"asyncio": asyncio.sleep, "anyio": anyio.sleep, "ctx": ctx.sleep}[way](inf)

    def blocking(ctx: Context) -> None:
        ctx.sleep(inf).result()

    made, target = service(blocking if way == "def" else handler)
    async with Engine([made]) as engine:
        run = await engine.send(target)
        await engine.advance("3650d")
        with monkeypatch.context() as patch:
            patch.setattr(_driver, "IDLE_SECONDS_MAX", 0.01)
            with pytest.raises(CallTimeout, match="no timer is pending"):
                await run.result()
        await run.cancel()
        with pytest.raises(TerminalError) as ended:
            await run.result()
        assert ended.value.code == 409


async def test_the_context_and_the_client_take_infinite_timeouts() -> None:
    paid = Event("paid", int)

    def handler(ctx: Context) -> int:
        with ctx.hold(Limit(1, "printers"), timeout=inf):
            ctx.step(timeout=inf, heartbeat_timeout=inf)(int).result()
        return ctx.wait_for(paid["order"], timeout=inf).result()

    made, target = service(handler)
    async with Engine([made], timeout=inf) as engine:
        run = await engine.send(target)
        await engine.advance("3650d")
        await engine.publish(paid["order"], 7)
        assert await run.result(timeout=inf) == 7
        assert [each.status async for each in engine.invocations()] == ["succeeded"]
