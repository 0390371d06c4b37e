"""The limits of a step: its timeout, its concurrency, and the size of its result."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextvars import copy_context
from typing import Any
from unittest.mock import Mock

import pytest

from holdfast import Context, Endpoint, Limit, RetryPolicy, Service, TerminalError, asgi, needs
from holdfast._handler.steps.attempt.attempt_steps import AttemptSteps
from holdfast._handler.steps.model.step import Step, StepPolicy
from holdfast._handler.steps.process import retry_rules
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.journal.framing import HEADER_BYTES
from tests.sdk.driver import MakeDriver

SOON = 0.02
"""A timeout in seconds for steps that never end by themselves."""
POLICY = RetryPolicy(initial_interval=0.001, max_attempts=2)


def handler(function: Callable[[Context], Any]) -> tuple[Service, Any]:
    service = Service("service")
    return service, service.handler(name="handler")(function)


async def test_timed_out_async_step_is_cancelled_and_retried(make_driver: MakeDriver) -> None:
    ended: list[str] = []

    async def hangs() -> str:
        if ended:
            return "second try"
        try:
            await asyncio.Event().wait()
        finally:
            ended.append("cancelled")
        return "never"

    made, target = handler(lambda ctx: ctx.step(timeout=SOON, retry=POLICY)(hangs).result())
    driver = make_driver(made, retries=1)
    assert await driver.call(target) == "second try"
    assert ended == ["cancelled"]
    [error] = next(iter(driver.records.values())).errors
    assert error.message == "TimeoutError: step 'hangs' took longer than 0.02 s"


async def test_timed_out_plain_step_is_abandoned_and_retried(
    make_driver: MakeDriver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retry_rules, "THREAD_WAIT_SECONDS_MAX", 0.01)
    began, proceed = threading.Semaphore(0), threading.Event()  # A thread that starts after the timeout does nothing.

    def hangs() -> None:
        began.release()
        proceed.wait(30)

    async def run(ctx: Context) -> str:
        try:
            await ctx.step(timeout=0.4, retry=POLICY)(hangs)
        except TerminalError as error:
            return str(error)
        return "never"

    made, target = handler(run)
    message = await make_driver(made, retries=1).call(target)
    proceed.set()
    assert message == (
        "step 'hangs' failed 2 times, the last time with TimeoutError: step 'hangs' took longer than 0.4 s"
    )
    for _ in range(2):
        assert await asyncio.to_thread(began.acquire, timeout=30)


async def test_timeout_does_not_affect_a_step_that_ends_in_time(make_driver: MakeDriver) -> None:
    async def late() -> str:
        raise TimeoutError("of the step's own")

    def given(number: int = needs(lambda: 7)) -> int:
        return number

    async def run(ctx: Context) -> list[Any]:
        step = ctx.step(timeout=60, retry=POLICY)
        results: list[Any] = [await step(given), await step(lambda: asyncio.sleep(0, "awaited"))]
        try:
            await step(late)
        except TerminalError as error:
            results.append(str(error).partition("with ")[2])
        return results

    made, target = handler(run)
    assert await make_driver(made, retries=1).call(target) == [7, "awaited", "TimeoutError: of the step's own"]


async def test_concurrent_steps_never_exceed_their_limit(make_driver: MakeDriver) -> None:
    limit, lock = Limit(2), threading.Lock()
    running, most = 0, 0

    def enter(by: int) -> None:
        nonlocal running, most
        with lock:
            running += by
            most = max(most, running)

    async def on_loop(n: int) -> int:
        enter(1)
        await asyncio.sleep(0.001)
        enter(-1)
        return n

    def in_thread(n: int) -> int:
        enter(1)
        threading.Event().wait(0.001)
        enter(-1)
        return n

    async def run(ctx: Context) -> list[int]:
        step = ctx.step(limit=limit)
        calls = [step(on_loop, n) for n in range(6)] + [step(in_thread, n) for n in range(6, 12)]
        return [*await asyncio.gather(*calls)]

    made, target = handler(run)
    driver = make_driver(made)
    for results in await asyncio.gather(driver.call(target), driver.call(target)):
        assert results == list(range(12))
    assert most == 2


async def test_abandoned_thread_holds_its_permit_until_it_ends(make_driver: MakeDriver) -> None:
    limit, proceed, order = Limit(1), threading.Event(), list[str]()

    def hangs() -> None:
        proceed.wait(30)
        order.append("given up")

    def next_one() -> None:
        order.append("next")

    async def run(ctx: Context) -> None:
        try:
            await ctx.step(limit=limit, timeout=SOON, retry=RetryPolicy(max_attempts=1))(hangs)
        except TerminalError:
            after = ctx.step(limit=limit)(next_one)
            await ctx.run(proceed.set)
            await after

    made, target = handler(run)
    await make_driver(made).call(target)
    assert order == ["given up", "next"]


async def test_a_result_over_the_limit_is_a_terminal_error_that_names_it(make_driver: MakeDriver) -> None:
    made, target = handler(lambda ctx: ctx.step(name="read")("x".__mul__, 2_000).result())
    driver = make_driver(made)
    driver.steps.result_bytes_max = 1_000
    with pytest.raises(TerminalError, match=r"'read' has 2,002 bytes, the limit is 1,000 \(step_result_bytes_max") as e:
        await driver.call(target)
    assert e.value.code == 413


def test_step_limit_of_zero_is_refused() -> None:
    with pytest.raises(ValueError, match="at_once must be at least 1, not 0"):
        Limit(0)


def test_numeric_string_is_not_silently_used_as_a_limit_name() -> None:
    """Environment variables produce such strings. A limit with only a name would be unlimited."""
    with pytest.raises(TypeError, match="'5'"):
        Limit("5")  # type: ignore[arg-type]
    with pytest.warns(UserWarning, match="write 5, without quotes"):
        Service("some", limit="5")


def test_limit_accepts_a_numeric_name_and_a_fractional_count() -> None:
    assert Limit(name="4711").name == "4711"
    assert [Limit(cores / 2).at_once for cores in (8, 3)] == [4, 2]  # type: ignore[arg-type]


def test_step_abandoned_while_waiting_for_a_permit_releases_it() -> None:
    """Otherwise its compensation could wait forever for that permit."""
    owner, executor = Mock(failures=Mock(max_attempts=0)), Mock(result_bytes_max=1_000, now_ms=lambda: 0)
    executor.is_draining = owner.failures.uses_up_attempts.return_value = False
    owner.failures.is_last_failure.return_value = False
    owner.failures.describe.return_value.SerializeToString.return_value = b"failure"
    executor.detached.owners = {}
    steps = AttemptSteps(owner, executor, Mock(), 1_000, Mock())

    def step(number: int, **more: Any) -> Step:
        future = Mock(done=lambda: is_abandoned, is_stopping=False)
        return Step(number, Mock(), print, (), {}, copy_context(), future, Mock(notes=None), **more)

    def acquisitions() -> list[bool]:
        sent = [frame for call in owner.out.send_frames.call_args_list for frame in call.args[0]]
        return [bool(ep.StepLimit.FromString(frame[HEADER_BYTES:]).limit) for frame in sent]

    is_abandoned = False
    executor.start.side_effect = lambda step, holder: step.queue(holder, Mock(thread_runs=False))
    executor.cancel.side_effect = Step.cancel
    limited, beside = step(1, policy=StepPolicy(limit=Limit(1, "bank"))), step(2)
    steps.start([limited, beside])
    steps.gate.admitted(1)
    limited.finish(None, OSError("busy"))
    steps.retries.release(1)
    assert acquisitions() == [True, False, True]
    is_abandoned, undo = True, step(3, after=frozenset({1}))
    steps.start([undo])
    assert acquisitions() == [True, False, True, False]
    assert executor.start.call_args.args[0] is undo


@pytest.mark.parametrize("serving", [Endpoint, asgi.app])
@pytest.mark.parametrize(("mebibytes", "warns"), [(32, False), (33, True)])
def test_a_limit_on_results_that_no_node_would_take_is_reported(serving, mebibytes, warns, caplog) -> None:
    made, _ = handler(lambda ctx: None)
    serving([made], step_result_bytes_max=mebibytes * 2**20)
    assert ("step_result_bytes_max" in caplog.text) == warns
