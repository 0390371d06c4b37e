"""Cancellation and suspension of handlers that are waiting."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable
from typing import Any

import pytest

from holdfast import (
    Cancelled,
    Context,
    Service,
    TerminalError,
)
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M
from tests.sdk import programs as p
from tests.sdk.driver import AttemptFailed, Driver, DriverStream, MakeDriver, Record, check_every_prefix
from tests.sdk.inline_handlers import service, settle
from tests.waiting import until

# -------------------------------------------------------------------- cancellation


async def cancelled(driver: Driver, record: Record) -> str:
    await settle()
    driver.signal(record, 1)
    try:
        return (await driver.result(record)).decode()
    except TerminalError as error:
        return f"{error.code} {error.message}"


@pytest.mark.parametrize("replay", [False, True])
async def test_cancelling_reaches_the_child_and_lets_the_handler_compensate(
    make_driver: MakeDriver, replay: bool
) -> None:
    driver = make_driver(p.things, replay=replay)
    record = driver.begin(p.compensates)

    assert await cancelled(driver, record) == "409 cancelled"

    child = next(r for r in driver.records.values() if r.definition.name == "waits_long")
    with pytest.raises(TerminalError, match="cancelled"):
        await driver.result(child)
    codes = [code for code, _ in record.commands()]
    assert codes == [M.INPUT, M.CALL, M.SEND_SIGNAL, M.SLEEP, M.RUN, M.OUTPUT]
    await check_every_prefix(driver, record)


async def test_the_step_in_which_a_cancellation_waits_is_the_same_in_each_attempt(make_driver: MakeDriver) -> None:
    shop, is_released = Service("shop"), asyncio.Event()

    @shop.handler
    async def pack(ctx: Context) -> None:
        await ctx.step(name="wait")(lambda: is_released.wait())

    driver = make_driver(shop, replay=False)
    record = driver.begin(pack)
    assert await cancelled(driver, record) == "409 cancelled"
    is_released.set()
    await check_every_prefix(driver, record)


async def waits_in_sleep(ctx: Context) -> str:
    await asyncio.sleep(1000)
    return "never"


async def waits_in_gather(ctx: Context) -> str:
    await asyncio.gather(ctx.sleep(1000), ctx.sleep(2000))
    return "never"


async def waits_in_group(ctx: Context) -> str:
    async with asyncio.TaskGroup() as group:
        group.create_task(ctx.sleep(1000))
        group.create_task(ctx.sleep(1000))
    return "never"


async def waits_in_timeout(ctx: Context) -> str:
    async with asyncio.timeout(10_000):
        await ctx.sleep(2000)
    return "never"


async def waits_for_an_event(ctx: Context) -> str:
    event = asyncio.Event()

    async def later() -> None:
        await ctx.sleep(1000)
        event.set()

    task = asyncio.create_task(later())
    await event.wait()
    await task
    return "never"


def waits_in_a_thread(ctx: Context) -> str:
    ctx.sleep(1000).result()
    return "never"


@pytest.mark.parametrize("replay", [False, True])
@pytest.mark.parametrize(
    "function",
    [waits_in_sleep, waits_in_gather, waits_in_group, waits_in_timeout, waits_for_an_event, waits_in_a_thread],
)
async def test_cancelling_ends_every_kind_of_wait(
    make_driver: MakeDriver, function: Callable[..., Any], replay: bool
) -> None:
    made, target = service(function)
    driver = make_driver(made, replay=replay)
    record = driver.begin(target)
    await asyncio.sleep(0.02)
    assert await cancelled(driver, record) == "409 cancelled"
    await check_every_prefix(driver, record)


async def test_handler_may_continue_after_cancellation(make_driver: MakeDriver) -> None:
    async def handler(ctx: Context) -> str:
        try:
            await ctx.sleep(1000)
        except Cancelled as error:
            await ctx.sleep(1)
            return f"kept going after {error.code}"
        return "never"

    made, target = service(handler)
    driver = make_driver(made)
    assert await cancelled(driver, driver.begin(target)) == '"kept going after 409"'


async def test_handler_that_fails_before_receiving_its_cancellation_ends_as_cancelled(make_driver: MakeDriver) -> None:
    """Otherwise an invocation that always fails could not be cancelled."""

    async def handler(ctx: Context) -> None:
        await ctx.run(str, 1)
        raise ValueError("as always")

    made, target = service(handler)
    driver = make_driver(made)
    record = driver.begin(target)
    with pytest.raises(AttemptFailed):
        await driver.result(record)
    signal = pb.Notification(signal_id=1, void=pb.Void()).SerializeToString()
    stream = DriverStream(driver, None)
    driver.attempt(record, [*record.journal, (M.SIGNAL, signal)], stream).advance()
    output = pb.OutputCommandMessage.FromString(next(body for code, body in stream.sent if code == M.OUTPUT))
    assert (output.failure.code, output.failure.message) == (409, "cancelled")


async def test_handler_that_fails_during_cleanup_is_retried(make_driver: MakeDriver) -> None:
    """The handler has received its cancellation, and must be allowed to finish compensating."""
    tries = 0

    async def handler(ctx: Context) -> None:
        nonlocal tries
        try:
            await ctx.sleep(1000)
        except Cancelled:
            tries += 1
            if tries < 3:
                raise ValueError("the other side is down") from None
            await ctx.run(str, "undone")
            raise

    made, target = service(handler)
    driver = make_driver(made, retries=5)
    record = driver.begin(target)
    assert await cancelled(driver, record) == "409 cancelled"
    assert tries >= 3
    assert any(code == M.RUN for code, _ in record.commands())


async def test_replay_does_not_restart_an_abandoned_step(make_driver: MakeDriver) -> None:
    started = attempts = 0

    async def slow() -> None:
        nonlocal started
        started += 1
        await asyncio.sleep(3600)

    async def handler(ctx: Context) -> str:
        nonlocal attempts
        attempts += 1
        try:
            async with asyncio.timeout(1):
                await ctx.run(slow)
        except TimeoutError:
            pass
        if attempts == 1:
            raise ValueError("fails once")
        return "went on"

    made, target = service(handler)
    assert await make_driver(made, retries=1).call(target) == "went on"
    assert (attempts, started) == (2, 1)


# -------------------------------------------------------------------- suspension


async def test_suspension_lists_all_awaited_results_and_the_cancel_signal(make_driver: MakeDriver) -> None:
    async def handler(ctx: Context) -> None:
        _ = ctx.sleep(500)  # never awaited
        await asyncio.gather(ctx.awakeable(str), ctx.sleep(1000), ctx.call(p.waits_long))

    made, target = service(handler)
    driver = make_driver(made, p.things)
    record = driver.begin(target)
    await settle()
    driver.half_close(record)

    (suspension,) = record.suspensions
    assert list(suspension.waiting_signals) == [1, 17]
    assert list(suspension.waiting_completions) == [2, 4]


async def test_awaited_signals_are_reported_only_when_they_change(make_driver: MakeDriver) -> None:
    async def handler(ctx: Context) -> None:
        await ctx.sleep(1)
        await asyncio.gather(ctx.awakeable(str), ctx.sleep(1))
        await ctx.run(str, 1)

    made, target = service(handler)
    driver = make_driver(made)
    record = driver.begin(target)
    await until(lambda: len(record.awaited) == 1)
    driver.signal(record, 17, value=pb.Value(content=b'"a"'))
    await driver.result(record)
    assert [list(each.waiting_signals) for each in record.awaited] == [[17], []]


async def test_unwinding_a_suspended_handler_has_no_effects(make_driver: MakeDriver) -> None:
    seen: list[str] = []

    async def handler(ctx: Context) -> str:
        try:
            await ctx.sleep(10)
        except Exception:  # noqa: BLE001 - as people do
            seen.append("except")
        finally:
            ctx.send(p.greet, "from finally")
            await ctx.run(p.double, 1)
            seen.append("finally")
        return "done"

    made, target = service(handler)
    driver = make_driver(made, p.things, replay=True)
    assert await driver.call(target) == "done"
    assert seen == ["finally"]
    record = next(iter(driver.records.values()))
    assert [code for code, _ in record.commands()] == [M.INPUT, M.SLEEP, M.ONE_WAY_CALL, M.RUN, M.OUTPUT]


async def test_running_step_finishes_before_the_handler_suspends(make_driver: MakeDriver) -> None:
    may_end = asyncio.Event()

    async def slow() -> str:
        await may_end.wait()
        return "done"

    async def handler(ctx: Context) -> str:
        return await ctx.run(slow)

    made, target = service(handler)
    driver = make_driver(made)
    record = driver.begin(target)
    await settle()
    driver.half_close(record)
    await settle()
    assert record.running is not None
    assert not record.suspensions
    may_end.set()
    assert await driver.result(record) == b'"done"'


async def test_blocked_handlers_release_their_threads(make_driver: MakeDriver) -> None:
    made = Service("made")

    @made.handler
    def inner(ctx: Context, n: int) -> int:
        return ctx.run(p.double, n).result()

    @made.handler
    def outer(ctx: Context, n: int) -> int:
        return ctx.call(inner, n).result()

    driver = make_driver(made, handler_threads=2)
    results = await asyncio.gather(*(driver.call(outer, n) for n in range(10)))
    assert results == [2 * n for n in range(10)]
    suspended = [r for r in driver.records.values() if r.suspensions]
    assert suspended, "two threads can't hold ten handlers that wait"


@pytest.mark.parametrize("wrappers", [0, 1, 2])
async def test_unwinding_runs_no_tasks_and_emits_no_warnings(
    make_driver: MakeDriver, caplog: pytest.LogCaptureFixture, recwarn: pytest.WarningsRecorder, wrappers: int
) -> None:
    """A `finally` block runs when its handler suspends. A task created there must not cause asyncio warnings."""

    async def handler(ctx: Context) -> str:
        async def work() -> None:
            await ctx.run(str, 1)

        try:
            await ctx.sleep(1)
        finally:
            cleanup = work()
            for _ in range(wrappers):
                cleanup = asyncio.wait_for(cleanup, 60)
            await asyncio.create_task(cleanup)
        return "done"

    made, target = service(handler)
    driver = make_driver(made, replay=True)
    record = driver.begin(target)
    assert await driver.result(record) == b'"done"'
    assert record.suspensions
    gc.collect()
    assert [str(warning.message) for warning in recwarn] == []
    assert caplog.text == ""


async def test_handler_does_not_suspend_while_a_step_result_is_being_recorded(
    make_driver: MakeDriver,
) -> None:
    """Otherwise it would be replayed after each of its steps."""

    async def handler(ctx: Context) -> int:
        total = 0
        for number in range(20):
            total += await ctx.run(same, number)
        await ctx.sleep(0.001)
        return total

    made, target = service(handler)
    driver = make_driver(made)
    record = driver.begin(target)
    while record.running is None:  # noqa: ASYNC110
        await asyncio.sleep(0)
    driver.half_close(record)
    assert await driver.result(record) == b"190"
    assert record.attempts == 2, "one until it sleeps, and one after it"


def same(number: int) -> int:
    return number
