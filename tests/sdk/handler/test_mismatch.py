"""Code that changed under a running invocation is detected, and the error names the difference and the remedies."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from holdfast import Context, Service
from holdfast._handler.journal.mismatch import same
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M
from tests.sdk import programs as p
from tests.sdk.driver import Driver, DriverStream, MakeDriver


def named(function: Callable[..., Any]) -> tuple[Service, Any]:
    made = Service("shop")
    return made, made.handler(name="checkout")(function)


async def before(ctx: Context) -> str:
    a = await ctx.run(p.double, 1)
    await ctx.call(p.steps, a)
    return "done"


async def other_step(ctx: Context) -> str:
    await ctx.run(p.triple, 1)
    return "done"


async def sends_instead(ctx: Context) -> str:
    a = await ctx.run(p.double, 1)
    ctx.send(p.steps, a)
    return "done"


async def other_argument(ctx: Context) -> str:
    a = await ctx.run(p.double, 1)
    await ctx.call(p.steps, a + 40)
    return "done"


async def ends_early(ctx: Context) -> str:
    await ctx.run(p.double, 1)
    return "done"


async def waits_instead(ctx: Context) -> str:
    await ctx.run(p.double, 1)
    await ctx.awakeable(str)
    return "done"


async def fewer_first(ctx: Context) -> str:
    await ctx.awakeable(str)
    return "done"


async def other_result(ctx: Context) -> str:
    a = await ctx.run(p.double, 1)
    await ctx.call(p.steps, a)
    return "something else"


async def replayed(make_driver: MakeDriver, old: Any, new: Any) -> tuple[list[tuple[int, bytes]], Driver]:
    """Replay the journal of ``old`` with the code of ``new``, and return the frames that the attempt sends."""
    service, handler = named(old)
    driver = make_driver(service, p.things)
    record = driver.begin(handler)
    await driver.result(record)
    service, handler = named(new)
    record.definition = handler.definition
    stream = DriverStream(driver, None)
    attempt = driver.attempt(record, record.journal, stream)
    attempt.advance()
    for _ in range(100):
        if stream.over:
            break
        await asyncio.sleep(0.001)
    return stream.sent, driver


async def mismatch(make_driver: MakeDriver, old: Any, new: Any) -> tuple[pb.ErrorMessage, Driver]:
    sent, driver = await replayed(make_driver, old, new)
    ((code, body),) = sent
    assert code == M.ERROR
    return pb.ErrorMessage.FromString(body), driver


@pytest.mark.parametrize(
    ("new", "index", "recorded", "now"),
    [
        (other_step, 1, 'run "double"', 'run "triple"'),
        (sends_instead, 2, "call things/steps", "send things/steps"),
        (other_argument, 2, "call things/steps", "parameter: recorded 2, now 42"),
        (ends_early, 2, "call things/steps", "now:      the result"),
        (waits_instead, 2, "command 2, call things/steps", "but the code now waits without it"),
        (other_result, 3, "the result", "recorded done"),
    ],
)
async def test_the_first_difference_is_explained(
    make_driver: MakeDriver, new: Any, index: int, recorded: str, now: str
) -> None:
    error, _ = await mismatch(make_driver, before, new)

    assert error.code == 570
    assert error.related_command_index == index
    assert recorded in error.message
    assert now in error.message.replace('"', "") or now in error.message
    assert "serve the new code as a new\ndeployment" in error.message
    if index < 3 and new not in (waits_instead, ends_early):
        assert f"test_mismatch.py:{new.__code__.co_firstlineno + (1 if index == 1 else 2)}" in error.message


async def test_mismatch_names_the_recorded_and_the_current_location(make_driver: MakeDriver) -> None:
    error, _ = await mismatch(make_driver, before, sends_instead)
    recorded, now = error.message.splitlines()[1:3]
    assert recorded.endswith(f"tests/sdk/handler/test_mismatch.py:{before.__code__.co_firstlineno + 2}, in before)")
    assert now.endswith(f"{__file__}:{sends_instead.__code__.co_firstlineno + 2}, in sends_instead)")


async def test_command_on_another_line_still_matches(make_driver: MakeDriver) -> None:
    async def moved(ctx: Context) -> str:
        number = 1
        a = await ctx.run(p.double, number)
        await ctx.call(p.steps, a)
        return "done"

    sent, _ = await replayed(make_driver, before, moved)
    assert [code for code, _ in sent] == [M.END]


async def test_recorded_result_without_its_command_is_a_mismatch(make_driver: MakeDriver) -> None:
    error, _ = await mismatch(make_driver, before, fewer_first)
    assert error.code == 570
    place = f"tests/sdk/handler/test_mismatch.py:{before.__code__.co_firstlineno + 1}, in before"
    assert f'command 1, run "double"  ({place}), but the code now waits without it' in error.message


async def test_a_mismatch_can_not_be_swallowed(make_driver: MakeDriver) -> None:
    async def swallows(ctx: Context) -> str:
        try:
            await ctx.run(p.triple, 1)
        except Exception:  # noqa: BLE001 - as people do
            return "swallowed"
        return "done"

    error, _ = await mismatch(make_driver, before, swallows)
    assert error.code == 570


async def test_nondeterministic_handler_is_detected(make_driver: MakeDriver) -> None:
    runs = 0

    async def nondeterministic(ctx: Context) -> None:
        nonlocal runs
        runs += 1
        await ctx.step(name=f"step {runs}")(p.double, 1)

    service, handler = named(nondeterministic)
    driver = make_driver(service, replay=True)
    record = driver.begin(handler)
    with pytest.raises(Exception, match='recorded: run "step 1"'):
        await driver.result(record)


@pytest.mark.parametrize(("now", "fits"), [(b"2", True), (b"3", False), (b"", False), (b'"2"', False)])
def test_value_matches_the_json_spelling_of_an_earlier_release(now: bytes, fits: bool) -> None:
    def commands(content: bytes) -> list[tuple[M, Any]]:
        value = pb.Value(content=content)
        return [
            (M.CALL, pb.CallCommandMessage(service_name="a", parameter=content)),
            (M.ONE_WAY_CALL, pb.OneWayCallCommandMessage(service_name="a", parameter=content)),
            (M.SET_STATE, pb.SetStateCommandMessage(key=b"a", value=value)),
            (M.COMPLETE_PROMISE, pb.CompletePromiseCommandMessage(key="a", completion_value=value)),
            (M.SEND_SIGNAL, pb.SendSignalCommandMessage(idx=17, value=value)),
            (M.COMPLETE_AWAKEABLE, pb.CompleteAwakeableCommandMessage(awakeable_id="a", value=value)),
        ]

    for (code, recorded), (_, command) in zip(commands(b"2.0"), commands(now), strict=True):
        assert same(code, recorded.SerializeToString(), code, command) is fits
        command.name = "other"
        assert not same(code, recorded.SerializeToString(), code, command)


@pytest.mark.parametrize(
    ("recorded", "now", "fits"),
    [
        ((500, ""), (500, "TerminalError"), True),
        ((500, "gone"), (404, "gone"), True),
        ((500, ""), (500, "gone"), False),
        ((409, "gone"), (404, "gone"), False),
    ],
)
def test_failure_matches_the_encoding_of_an_earlier_release(recorded, now, fits) -> None:
    def commands(code: int, message: str) -> list[tuple[M, Any]]:
        failure = pb.Failure(code=code, message=message)
        return [
            (M.COMPLETE_PROMISE, pb.CompletePromiseCommandMessage(key="a", completion_failure=failure)),
            (M.SEND_SIGNAL, pb.SendSignalCommandMessage(name="a", failure=failure)),
            (M.COMPLETE_AWAKEABLE, pb.CompleteAwakeableCommandMessage(awakeable_id="a", failure=failure)),
        ]

    for (code, before), (_, command) in zip(commands(*recorded), commands(*now), strict=True):
        assert same(code, before.SerializeToString(), code, command) is fits
