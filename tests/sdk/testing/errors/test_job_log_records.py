"""The exact log records for each way in which a job can fail. Operators' alerts match their level and text."""

from __future__ import annotations

import asyncio
import logging
import threading
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import pytest

from holdfast import RetryPolicy, Service, TerminalError
from holdfast._handler.diagnostics import job_errors
from holdfast._handler.steps.attempt import proposals
from holdfast.replaying import replay
from holdfast.serde import BytesSerde
from holdfast.testing import Engine
from tests.sdk.testing.step_tools import detail_of
from tests.waiting import SECONDS_MAX, until

RESULT_BYTES_MAX = 10_000
ONE_ATTEMPT = {"retry": RetryPolicy(max_attempts=1), "on_max_attempts": "fail"}
TWO_ATTEMPTS = {"retry": RetryPolicy(max_attempts=2), "on_max_attempts": "fail"}


class Record(NamedTuple):
    level: str
    text: str  # With "ID" for the job's id.
    exception: str = ""  # The name of the class in `exc_info`.


@dataclass(frozen=True, kw_only=True)
class Case:
    records: list[Record]
    options: dict[str, Any] = field(default_factory=dict)
    argument: Any = 7
    raises: type[Exception] | None = None
    returns: Any = None
    hangs: bool = False
    interruption: str = ""  # "cancel", "kill" or "crash", once the function hangs.


class BrokenSerde(BytesSerde):
    def serialize(self, value: bytes) -> bytes:
        raise OverflowError("too big")


def summary(record: logging.LogRecord, job_id: str) -> Record:
    exception = record.exc_info[0].__name__ if record.exc_info else ""
    return Record(record.levelname, record.getMessage().replace(job_id, "ID"), exception)


def gives_up(exception: str) -> Record:
    return Record("ERROR", "step work of jobs/work (ID) failed and gives up", exception)


def has_failed(reason: str, exception: str) -> Record:
    return Record("ERROR", f"task jobs/work (ID) has failed: {reason}", exception)


def is_unknown(reason: str, exception: str) -> Record:
    return has_failed(f"the outcome of step 'work' is unknown: {reason}, and it runs at most once", exception)


RETRIED = Record("WARNING", "step work of jobs/work (ID) failed and will be tried again", "KeyError")
CRASHED = "the app crashed or was cut off while its step 'work' ran: the app crashed"
UNSERIALISABLE = (
    "result of step 'work' can't be serialised: a value of type _thread.lock can't be recorded: use JSON values, "
    "dataclasses, Pydantic models, enums, or common types of the standard library such as datetime and Decimal"
)
PLACEHOLDER = (
    f"jobs/work: {UNSERIALISABLE}. The step has succeeded, and the handler gets a placeholder for that part, which "
    "raises this error when it is used. Return only what the handler needs, or None"
)
REFUSED_BY_SERDE = (
    "result of step 'work' can't be serialised: OverflowError: too big. Return a value that fits the declared type, "
    "such as a dataclass or an id."
)
OVERSIZED = (
    "result of step 'work' has 10,004 bytes, the limit is 10,000 (step_result_bytes_max of the endpoint): store it "
    "elsewhere, and return a reference; see docs/handlers/types.md#large-payloads-and-files on passing large data as "
    "a Blob"
)
INVALID_INPUT = (
    "jobs/work (ID) has failed with 400, because its input is not valid, and nobody waits for that answer. The "
    "invocation's recorded failure says what does not fit"
)

CASES = {
    "terminal error": Case(raises=TerminalError, records=[]),
    "foreseen exception": Case(options={"raises": KeyError}, raises=KeyError, records=[]),
    "unforeseen exception": Case(options={"raises": Exception}, raises=KeyError, records=[gives_up("KeyError")]),
    "retries used up": Case(options=TWO_ATTEMPTS, raises=KeyError, records=[RETRIED, gives_up("KeyError")]),
    "killed after its retries": Case(
        options={**ONE_ATTEMPT, "on_max_attempts": "kill"}, raises=KeyError, records=[gives_up("KeyError")]
    ),
    "exception at most once": Case(options={"at_most_once": True}, raises=KeyError, records=[gives_up("KeyError")]),
    "declared timeout": Case(
        options={"timeout": 0.05, "raises": TimeoutError}, hangs=True, records=[gives_up("TimeoutError")]
    ),
    "timeout of the last attempt": Case(
        options={"timeout": 0.05, **ONE_ATTEMPT}, hangs=True, records=[gives_up("TimeoutError")]
    ),
    "timeout at most once": Case(
        options={"timeout": 0.05, "at_most_once": True},
        hangs=True,
        records=[is_unknown("it took longer than 0.05 s", "TimeoutError")],
    ),
    "cancel": Case(hangs=True, raises=ConnectionError, interruption="cancel", records=[]),
    "kill": Case(hangs=True, interruption="kill", records=[]),
    "crash of the last attempt": Case(
        options=ONE_ATTEMPT, hangs=True, interruption="crash", records=[has_failed(CRASHED, "Cancelled")]
    ),
    "crash at most once": Case(
        options={"at_most_once": True},
        hangs=True,
        interruption="crash",
        records=[is_unknown("an earlier attempt has started it", "OutcomeUnknown")],
    ),
    "unserialisable result": Case(
        returns=[threading.Lock()],
        records=[Record("WARNING", PLACEHOLDER), has_failed(UNSERIALISABLE, "TerminalError")],
    ),
    "result that its serde refuses": Case(
        options={"output_serde": BrokenSerde()}, returns=b"", records=[has_failed(REFUSED_BY_SERDE, "OverflowError")]
    ),
    "oversized result": Case(returns=["x" * RESULT_BYTES_MAX], records=[has_failed(OVERSIZED, "Oversized")]),
    "unreadable input": Case(argument="seven", records=[Record("ERROR", INVALID_INPUT)]),
}


class Work:
    """A task's function, as ``def`` or ``async def``, that does what a case says."""

    def __init__(self, case: Case) -> None:
        self.case, self.has_begun, self.is_released = case, threading.Event(), threading.Event()

    def plain(self):
        def work(user: int) -> list[str]:
            self.has_begun.set()
            if self.case.hangs:
                self.is_released.wait(SECONDS_MAX)
            return self._end()

        return work

    def coroutine(self):
        async def work(user: int) -> list[str]:
            self.has_begun.set()
            if self.case.hangs:
                await asyncio.Event().wait()
            return self._end()

        return work

    def _end(self):
        if self.case.raises is not None:
            raise self.case.raises("no")
        return self.case.returns


@pytest.mark.parametrize("has_on_failure", [False, True], ids=["alone", "on_failure"])
@pytest.mark.parametrize("is_async", [False, True], ids=["def", "async def"])
@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
async def test_a_failed_job_leaves_exactly_these_records(caplog, monkeypatch, case, is_async, has_on_failure):
    monkeypatch.setattr(proposals, "_warned", set())  # A process announces a function's placeholder once.
    jobs, work, reported = Service("jobs"), Work(case), []

    @jobs.task
    def report(user: Any, error: TerminalError) -> None:
        reported.append(user)

    options = {**case.options, "on_failure": report} if has_on_failure else case.options
    jobs.task(**options)(work.coroutine() if is_async else work.plain())
    async with Engine([jobs]) as engine:
        engine._driver.app.steps.result_bytes_max = RESULT_BYTES_MAX
        job = await engine.send_by_name("jobs", "work", case.argument)
        try:
            if case.interruption:
                await until(work.has_begun.is_set)
                await {"cancel": job.cancel, "kill": job.kill, "crash": engine.crash}[case.interruption]()
                work.is_released.set()
            with pytest.raises(TerminalError):
                await job.result()
        finally:
            work.is_released.set()
        await engine.settle()
    logged = [each for each in caplog.records if each.levelno >= logging.WARNING]
    assert all(each.name == "holdfast" for each in logged)
    assert [summary(each, job.id) for each in logged] == case.records
    assert reported == ([case.argument] if has_on_failure else [])


async def test_a_replay_does_not_report_a_recorded_failure_again(caplog, monkeypatch):
    monkeypatch.setattr(job_errors, "logger", logging.getLogger(__name__))  # `replay` disables that of the SDK.
    jobs = Service("jobs")
    task = jobs.task(Work(CASES["unserialisable result"]).coroutine())
    async with Engine([jobs]) as engine:
        job = await engine.send(task, 7)
        with pytest.raises(TerminalError):
            await job.result()
        recording = detail_of(engine, job.id)
    await asyncio.to_thread(replay, [jobs], recording)
    errors = [summary(each, job.id) for each in caplog.records if each.levelno >= logging.ERROR]
    assert errors == [has_failed(UNSERIALISABLE, "TerminalError")]
