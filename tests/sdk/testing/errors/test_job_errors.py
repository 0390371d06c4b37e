"""What the log and Sentry learn of a job that fails, or that finishes after its timeout."""

from __future__ import annotations

import asyncio
import logging
import threading
from contextlib import nullcontext

import pytest
import sentry_sdk
from sentry_sdk.integrations.dedupe import DedupeIntegration
from sentry_sdk.integrations.logging import LoggingIntegration

from holdfast import (
    Context,
    RetryPolicy,
    Service,
    TerminalError,
    emit,
    record_progress,
    set_step_details,
    settle_weight,
    step_attempt,
    step_cancelled,
)
from holdfast._handler.steps.process import retry_rules
from holdfast.testing import Engine
from tests.waiting import SECONDS_MAX, until

RESULT_BYTES_MAX = 10_000
RETRIED = {"retry": RetryPolicy()}
ONE_ATTEMPT = {"retry": RetryPolicy(max_attempts=1), "on_max_attempts": "fail"}


@pytest.fixture
def jobs():
    return Service("jobs")


@pytest.fixture
def errors_of(caplog):
    """Return a job's error records, after checking that each has its exception and is one event in Sentry."""
    events = []
    sentry_sdk.init(
        before_send=lambda event, _: events.append(event),
        integrations=[LoggingIntegration(event_level=None, level=None), DedupeIntegration()],
        default_integrations=False,
        auto_enabling_integrations=False,
    )

    def errors_of(job) -> list[logging.LogRecord]:
        records = [each for each in caplog.records if each.levelno >= logging.ERROR]
        assert all(each.exc_info and job.id in each.getMessage() for each in records)
        assert [event["tags"]["holdfast.id"] for event in events] == [job.id] * len(records)
        return records

    yield errors_of
    sentry_sdk.get_global_scope().set_client(None)


async def run_to_failure(jobs, task):
    async with Engine([jobs]) as engine:
        engine._driver.app.steps.result_bytes_max = RESULT_BYTES_MAX
        job = await engine.send(task)
        with pytest.raises(TerminalError):
            await job.result()
    return job


@pytest.mark.parametrize(
    ("options", "kind", "is_logged"),
    [
        ({"raises": Exception}, KeyError, True),
        ({"raises": Exception, "retry_if": lambda error: isinstance(error, OSError)}, KeyError, True),
        ({"raises": Exception, "retry_if": lambda error: True, **ONE_ATTEMPT}, KeyError, True),
        ({"raises": Exception, "at_most_once": True}, KeyError, True),
        ({"raises": (ValueError, Exception)}, KeyError, True),
        ({"raises": TimeoutError}, TimeoutError, True),
        ({"at_most_once": True}, KeyError, True),
        (ONE_ATTEMPT, KeyError, True),
        ({}, KeyError, True),
        ({"raises": (LookupError, Exception)}, KeyError, False),
        ({"raises": KeyError, "at_most_once": True}, KeyError, False),
        ({"raises": Exception}, TerminalError, False),
    ],
)
async def test_an_exception_is_logged_once_unless_the_task_has_foreseen_it(
    jobs, errors_of, caplog, options, kind, is_logged
):
    @jobs.task(**options)
    def deliver() -> None:
        raise kind("url")

    errors = errors_of(await run_to_failure(jobs, deliver))
    assert [each.exc_info[0] for each in errors] == [kind] * is_logged
    assert ('raise kind("url")' in caplog.text) == is_logged


@pytest.mark.parametrize("options", [{"raises": TimeoutError}, {"raises": OSError}, {"at_most_once": True}])
@pytest.mark.parametrize("is_task", [True, False])
async def test_a_final_timeout_is_logged_unless_a_handler_could_catch_it(jobs, errors_of, options, is_task):
    async def hang() -> None:
        await asyncio.Event().wait()

    @jobs.handler
    async def handler(ctx: Context) -> None:
        await ctx.step(timeout=0.01, **options)(hang)

    job = await run_to_failure(jobs, jobs.task(timeout=0.01, **options)(hang) if is_task else handler)
    assert [each.exc_info[0] for each in errors_of(job)] == [TimeoutError] * is_task


async def test_a_crash_of_a_job_that_runs_at_most_once_is_logged(jobs, errors_of):
    @jobs.task(at_most_once=True)
    async def charge() -> None:
        engine._driver.app.crash()
        await asyncio.Event().wait()

    async with Engine([jobs]) as engine:
        job = await engine.send(charge)
        with pytest.raises(TerminalError):
            await job.result()
    assert len(errors_of(job)) == 1


@pytest.mark.parametrize("ending", ["crash", "cancellation"])
async def test_a_crash_that_uses_up_the_last_attempt_is_logged_but_not_a_cancellation(jobs, errors_of, ending):
    has_begun = asyncio.Event()

    @jobs.task(**ONE_ATTEMPT)
    async def export() -> None:
        has_begun.set()
        if ending == "crash":
            engine._driver.app.crash()
        await asyncio.Event().wait()

    async with Engine([jobs]) as engine:
        job = await engine.send(export)
        await has_begun.wait()
        if ending == "cancellation":
            await job.cancel()
        with pytest.raises(TerminalError):
            await job.result()
    assert len(errors_of(job)) == (ending == "crash")


@pytest.mark.parametrize("result", [[threading.Lock()], ["x" * RESULT_BYTES_MAX]])
async def test_a_result_that_cannot_be_stored_is_logged_once(jobs, errors_of, result):
    @jobs.task
    def export() -> list[str]:
        return result

    assert len(errors_of(await run_to_failure(jobs, export))) == 1


class SlowOnce:
    """A function whose first execution waits for `proceed`. Its retry fails the job."""

    def __init__(self, ending=lambda: None) -> None:
        self.ending, self.proceed = ending, threading.Event()

    def task_of(self, jobs, **options):
        @jobs.task(**options)
        def export() -> None:
            if step_attempt() > 1:
                raise TerminalError("retried")
            self.proceed.wait(SECONDS_MAX)
            self.ending()

        return export

    async def finish(self, engine) -> None:
        self.proceed.set()
        await until(lambda: not engine._driver.app.steps.abandoned.threads)


@pytest.mark.parametrize(
    ("option", "ending", "counts"),
    [
        ("timeout", lambda: None, True),
        ("heartbeat_timeout", lambda: None, True),
        ("timeout", lambda: record_progress(1), True),
        ("timeout", lambda: emit(1), True),
        ("timeout", lambda: set_step_details(rows=1), True),
        ("timeout", lambda: settle_weight(1), True),
        ("timeout", step_cancelled, False),
        ("timeout", lambda: 1 / 0, False),
    ],
)
async def test_a_late_success_counts_unless_the_task_knew_of_its_timeout(jobs, errors_of, option, ending, counts):
    slow = SlowOnce(ending)
    export = slow.task_of(jobs, retry=RetryPolicy(), **{option: 0.05})
    async with Engine([jobs]) as engine:
        job = await engine.send(export)
        await until(lambda: engine._driver.app.steps.abandoned.threads)
        await slow.finish(engine)
        with nullcontext() if counts else pytest.raises(TerminalError, match="retried"):
            await job.result()
    assert errors_of(job) == []


@pytest.mark.parametrize("options", [RETRIED, {}, {"raises": TimeoutError}, {"at_most_once": True}, ONE_ATTEMPT])
async def test_a_thread_that_outlives_its_job_is_logged_only_if_it_was_retried(jobs, errors_of, monkeypatch, options):
    monkeypatch.setattr(retry_rules, "THREAD_WAIT_SECONDS_MAX", 0.01)
    slow = SlowOnce()
    export = slow.task_of(jobs, timeout=0.05, **options)
    async with Engine([jobs]) as engine:
        job = await engine.send(export)
        with pytest.raises(TerminalError):
            await job.result()
        await slow.finish(engine)
    assert ["raises=TimeoutError" in each.getMessage() for each in errors_of(job)] == [options is RETRIED]
