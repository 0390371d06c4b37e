"""A plain ``def`` step that has timed out waits for its thread, for a limited time, and a success still counts."""

from __future__ import annotations

import asyncio
import logging
import re
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from holdfast import Context, RetryPolicy, Service, TerminalError
from holdfast._handler.steps.process import retry_rules
from holdfast.testing import Engine, HandlerFailed


class Bank(logging.Handler):
    """Its first ``slow_calls`` calls hang until it `answers`. It also receives the SDK's warnings about them."""

    def __init__(self) -> None:
        super().__init__()
        self.calls = self.charges = self.waits = 0
        self.slow_calls, self.loses_answer = 1, False
        self.answers = threading.Event()
        self.is_awaited = asyncio.Event()

    def emit(self, record: logging.LogRecord) -> None:
        if "for its thread to end" in record.getMessage():
            self.waits += 1
            self.is_awaited.set()

    def charge(self) -> str:
        self.calls += 1
        if self.charges:
            return "already charged"
        if self.calls <= self.slow_calls:
            self.answers.wait(60)
        self.charges += 1
        if self.loses_answer:
            raise ConnectionResetError
        return "charged"

    async def answer_when_awaited(self) -> None:
        await self.is_awaited.wait()
        await asyncio.sleep(0.05)  # A retry that did not wait would begin now.
        self.answers.set()


@pytest.fixture
def bank() -> Iterator[Bank]:
    bank = Bank()
    logging.getLogger("holdfast").addHandler(bank)
    yield bank
    logging.getLogger("holdfast").removeHandler(bank)
    bank.answers.set()


def paying(charge: Callable[[], str], step: dict[str, Any], **options: Any) -> tuple[Service, Any]:
    service = Service("shop")

    @service.handler(**options)
    async def pay(ctx: Context) -> str:
        try:
            return await ctx.step(**{"timeout": 0.1} | step)(charge)
        except TimeoutError as error:
            raise TerminalError(str(error)) from error

    return service, pay


@pytest.mark.parametrize("replay", [{}, {"replay": "never"}], ids=["replayed", "live"])
@pytest.mark.parametrize(
    "step",
    [{}, {"timeout": None, "heartbeat_timeout": 0.1}, {"retry": RetryPolicy(initial_interval=30, max_attempts=2)}],
    ids=["timeout", "heartbeat", "long back-off"],
)
@pytest.mark.parametrize("loses_answer", [False, True])
async def test_a_late_success_counts_and_a_late_error_is_retried(
    bank: Bank, step: Any, replay: Any, loses_answer: bool
) -> None:
    bank.loses_answer = loses_answer
    service, pay = paying(bank.charge, step)
    answer = asyncio.create_task(bank.answer_when_awaited())
    async with Engine([service], **replay) as engine:
        assert await engine.call(pay) == ("already charged" if loses_answer else "charged")
    await answer
    assert (bank.charges, bank.calls) == (1, 1 + loses_answer)


async def test_the_wait_survives_a_restart_of_the_node(bank: Bank) -> None:
    service, pay = paying(bank.charge, {})
    async with Engine([service], replay="never") as engine:
        run = await engine.send(pay)
        await asyncio.wait_for(bank.is_awaited.wait(), 10)
        await asyncio.gather(engine.crash("node"), bank.answer_when_awaited())
        assert await run.result() == "charged"
    assert bank.calls == 1


async def test_the_wait_for_threads_that_never_end_doubles_up_to_its_limit(
    bank: Bank, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(retry_rules, "THREAD_WAIT_TIMEOUTS", 0)
    monkeypatch.setattr(retry_rules, "THREAD_WAIT_SECONDS_MIN", 0.01)
    monkeypatch.setattr(retry_rules, "THREAD_WAIT_SECONDS_MAX", 0.03)
    bank.slow_calls = 3
    service, pay = paying(bank.charge, {})
    async with Engine([service]) as engine:
        assert await engine.call(pay) == "charged"
    assert re.findall(r"waits up to (\S+) s", caplog.text) == ["0.01", "0.02", "0.03"]
    assert "is retried although" in caplog.text


async def test_the_wait_leaves_time_for_a_retry_within_max_duration(
    bank: Bank, caplog: pytest.LogCaptureFixture
) -> None:
    service, pay = paying(bank.charge, {"retry": RetryPolicy(max_duration=0.4)})
    async with Engine([service]) as engine:
        assert await engine.call(pay) == "charged"
    assert "up to 0.2 s" in caplog.text


@pytest.mark.parametrize(
    ("step", "options"),
    [
        ({"retry": RetryPolicy(max_attempts=1)}, {}),
        ({"at_most_once": True}, {}),
        ({"raises": [TimeoutError]}, {}),
        ({}, {"retry": RetryPolicy(max_attempts=1), "on_max_attempts": "fail"}),
        ({}, {"retry": RetryPolicy(max_attempts=1), "on_max_attempts": "kill"}),
    ],
)
async def test_a_step_that_is_not_retried_fails_on_time(bank: Bank, step: Any, options: Any) -> None:
    service, pay = paying(bank.charge, step, **options)
    async with Engine([service]) as engine:
        with pytest.raises((TerminalError, HandlerFailed), match="took longer"):
            await engine.call(pay)
    assert (bank.waits, bank.charges) == (0, 0)
