"""An exception fails a task's job, unless somebody has asked for retries."""

import asyncio
import sqlite3
import threading
import time
from contextlib import closing

import pytest

import holdfast
from holdfast import (
    Context,
    Interceptor,
    RetryableError,
    RetryPolicy,
    Service,
    TerminalError,
    needs,
    saga,
    transaction_step,
)
from holdfast._handler.journal import journal
from holdfast._handler.journal.rules import FAILING_JOB_RULES, rules_field
from holdfast._handler.steps.model.step import Step
from holdfast._handler.steps.process import retry_rules
from holdfast.testing import Engine
from holdfast_cluster.core.config.config import Config, ServicesConfig
from holdfast_cluster.embedding.in_memory import node as in_memory_node
from holdfast_cluster.node.node import _defaults
from holdfast_partition_processor.model.command import HandlerOptions
from tests.waiting import SECONDS_MAX, until


class Mailer:
    """Raises its errors in turn, each after it has sent a mail."""

    def __init__(self, *errors: Exception) -> None:
        self.errors, self.mails = list(errors), 0

    def send(self) -> str:
        self.mails += 1
        if self.errors:
            raise self.errors.pop(0)
        return "sent"

    def task_of(self, service: Service, **options):
        @service.task(**options)
        def welcome() -> str:
            return self.send()

        return welcome


@pytest.fixture
def jobs():
    return Service("jobs")


async def status_of(service: Service, task, **options) -> str:
    async with Engine([service], **options) as engine:
        job = await engine.send(task)
        await engine.advance("1h")
        return (await job.status()).status


@pytest.mark.parametrize("form", ["def", "async def", "keywords", "timeout"])
async def test_a_job_fails_at_its_first_exception_and_a_reset_runs_it_again(jobs, form):
    mailer = Mailer(KeyError("name"))

    async def on_loop(user: int) -> str:
        return mailer.send()

    def with_keywords(**fields: int) -> str:
        return mailer.send()

    def plain(user: int) -> str:
        return mailer.send()

    function = {"async def": on_loop, "keywords": with_keywords}.get(form, plain)
    welcome = jobs.task(timeout="1h" if form == "timeout" else None)(function)
    async with Engine([jobs]) as engine:
        job = await welcome.asend(user=7)
        with pytest.raises(TerminalError, match=r"KeyError: 'name'.*retry=RetryPolicy.*RetryableError"):
            await job.result()
        await engine.advance("2d")
        assert mailer.mails == 1
        await job.reset()
        assert (await job.result(), mailer.mails) == ("sent", 2)


@pytest.mark.parametrize(
    ("of_service", "of_task", "error", "mails"),
    [
        ({"retry": RetryPolicy(initial_interval=1)}, {}, OSError(), 2),
        ({}, {"retry": RetryPolicy()}, OSError(), 2),
        ({}, {}, RetryableError(), 2),
        ({}, {}, ExceptionGroup("", [RetryableError()]), 2),
        ({}, {}, ExceptionGroup("", [RetryableError(), OSError()]), 1),
        ({}, {"raises": OSError, "retry_if": lambda _: True}, OSError(), 2),
        ({}, {"raises": OSError, "retry_if": lambda _: True}, KeyError(), 1),
        ({}, {"retry_after": lambda _: 5}, OSError(), 2),
        ({}, {"retry_after": lambda _: None}, OSError(), 1),
        ({"on_max_attempts": "fail"}, {}, OSError(), 1),
    ],
)
async def test_what_asks_for_a_retry(of_service, of_task, error, mails):
    jobs, mailer = Service("jobs", **of_service), Mailer(error)
    status = await status_of(jobs, mailer.task_of(jobs, **of_task))
    assert (status, mailer.mails) == ("succeeded" if mails > 1 else "failed", mails)


@pytest.mark.parametrize(
    ("on_nodes", "override", "mails"),
    [
        ({}, {}, 1),
        ({"retry_max_attempts": 70}, {}, 2),
        ({}, {"retry_max_attempts": 70}, 2),
        ({"retry_initial_interval_ms": 1}, {"retry_max_interval_ms": 1}, 1),
    ],
)
async def test_an_operator_asks_for_retries_by_setting_the_attempts(jobs, monkeypatch, on_nodes, override, mails):
    settings = _defaults(Config(services=ServicesConfig(**on_nodes))).overridden_by(HandlerOptions(**override))
    monkeypatch.setattr(in_memory_node, "Settings", lambda **_: settings)
    mailer = Mailer(OSError())
    await status_of(jobs, mailer.task_of(jobs))
    assert mailer.mails == mails


async def test_a_job_that_its_platform_cuts_off_runs_again(jobs, monkeypatch):
    """AWS Lambda ends a request after a fixed time, which is no timeout of the task's."""
    mailer, running = Mailer(), []
    begin = Step.begin
    monkeypatch.setattr(Step, "begin", lambda step, now_ms: running.append(step) or begin(step, now_ms))

    @jobs.task(timeout="1h")
    async def export() -> None:
        mailer.send()
        if mailer.mails == 1:
            running[0].execution.expire("the request is out of time")
            await asyncio.Event().wait()

    assert (await status_of(jobs, export), mailer.mails) == ("succeeded", 2)


async def test_a_retryable_error_asks_for_only_one_retry(jobs):
    mailer = Mailer(RetryableError(), KeyError())
    assert (await status_of(jobs, mailer.task_of(jobs)), mailer.mails) == ("failed", 2)


async def test_a_job_that_began_under_earlier_rules_keeps_its_retries(jobs, monkeypatch):
    mailer = Mailer(RetryableError(after="1m"), KeyError())
    welcome = mailer.task_of(jobs)
    async with Engine([jobs]) as engine:
        with monkeypatch.context() as earlier:
            earlier.setattr(journal, "CURRENT_RULES", FAILING_JOB_RULES - 1)
            earlier.setattr(journal, "RULES_FIELD", rules_field(FAILING_JOB_RULES - 1))
            job = await engine.send(welcome)
            await engine.settle()
        assert (await job.result(), mailer.mails) == ("sent", 3)


@pytest.mark.parametrize("is_shared", [True, False])
async def test_the_error_of_a_provider_is_retried(jobs, is_shared):
    opening = Mailer(ConnectionError())

    def connect():
        yield opening.send()

    @jobs.task
    def export(db: str = needs(opening.send if is_shared else connect)) -> None: ...

    assert (await status_of(jobs, export), opening.mails) == ("succeeded", 2)


async def test_a_transaction_is_retried_only_until_its_function_begins(jobs, tmp_path):
    opening, mailer = Mailer(sqlite3.OperationalError()), Mailer(KeyError())
    with closing(sqlite3.connect(tmp_path / "db")) as db:
        db.executescript(holdfast.transactions.schema("sqlite"))

    def connect() -> sqlite3.Connection:
        opening.send()
        return sqlite3.connect(tmp_path / "db")

    @jobs.task
    @transaction_step(connect)
    def credit(db: sqlite3.Connection) -> None:
        mailer.send()

    assert (await status_of(jobs, credit), mailer.mails) == ("failed", 1)


async def test_the_step_of_an_interceptor_keeps_its_retries(jobs):
    audit = Mailer(OSError())

    class Audited(Interceptor):
        async def handler(self, ctx, call, proceed):
            await ctx.run(audit.send)
            return await proceed()

    assert (await status_of(jobs, Mailer().task_of(jobs), interceptors=[Audited()]), audit.mails) == ("succeeded", 2)


@pytest.mark.parametrize(
    ("retry", "key", "jobs_sent"), [(None, None, 1), (RetryPolicy(), None, 2), (RetryPolicy(), "k", 1)]
)
async def test_only_a_retry_that_was_asked_for_repeats_a_send_without_a_key(jobs, retry, key, jobs_sent):
    """The second send may be needed: each execution may have changed what the other job reads."""
    importer, indexer = Mailer(OSError()), Mailer()
    reindex = indexer.task_of(jobs)

    @jobs.task(**{"retry": retry} if retry else {})
    def import_rows() -> None:
        reindex.options(idempotency_key=key).send()
        importer.send()

    await status_of(jobs, import_rows)
    assert indexer.mails == jobs_sent


async def test_a_crash_repeats_a_job(jobs):
    mailer = Mailer()
    assert (await status_of(jobs, mailer.task_of(jobs), crash_rate=1), mailer.mails) == ("succeeded", 2)


async def test_a_job_that_always_crashes_its_worker_is_paused(jobs):
    @jobs.task
    async def export() -> None:
        engine._driver.app.crash()
        await asyncio.Event().wait()

    async with Engine([jobs]) as engine:
        job = await engine.send(export)
        await engine.advance("1d")
        assert (await job.status()).status == "paused"


async def test_a_cancelled_job_that_raises_ends_as_cancelled(jobs, caplog):
    has_begun = threading.Event()

    @jobs.task
    def export() -> None:
        has_begun.set()
        while not holdfast.step_cancelled():
            time.sleep(0.005)
        raise OSError

    async with Engine([jobs]) as engine:
        job = await engine.send(export)
        await until(has_begun.is_set)
        await job.cancel()
        with pytest.raises(TerminalError, match=r"^cancelled$"):
            await job.result()
    assert "ERROR" not in [each.levelname for each in caplog.records]


@pytest.mark.parametrize(
    ("role", "mails"),
    [("call", 1), ("after a commit", 1), ("undo", 2), ("sent undo", 2), ("commit", 2), ("below a commit", 2)],
)
async def test_a_saga_retries_only_its_undos_and_commits(jobs, role, mails):
    mailer = Mailer(OSError())
    welcome = mailer.task_of(jobs)

    @jobs.handler
    async def relay(ctx: Context) -> None:
        if role == "below a commit":
            await ctx.call(welcome)

    @jobs.handler
    async def order(ctx: Context) -> None:
        async with saga(ctx) as steps:
            if role == "undo":
                steps.undo(welcome)
            elif role == "sent undo":
                steps.undo(ctx.send, welcome)
            elif role != "call":
                await steps.commit(welcome if role == "commit" else relay)
            if role in ("call", "after a commit"):
                await ctx.call(welcome)
            raise TerminalError("sold out")

    assert (await status_of(jobs, order), mailer.mails) == ("failed", mails)


async def test_a_failure_handler_learns_of_the_exception_and_is_retried(jobs):
    mailer, alarm, messages = Mailer(KeyError("name")), Mailer(OSError()), []

    @jobs.task
    def report(*, error: TerminalError) -> None:
        alarm.send()
        messages.append(error.message)

    assert await status_of(jobs, mailer.task_of(jobs, on_failure=report)) == "failed"
    assert (mailer.mails, alarm.mails, ["KeyError: 'name'" in each for each in messages]) == (1, 2, [True])


async def test_a_failed_job_does_not_stop_its_schedule(jobs):
    mailer = Mailer(*(KeyError() for _ in range(100)))
    jobs.schedule(mailer.task_of(jobs), every="1h")
    async with Engine([jobs]) as engine:
        await engine.advance("3h")
    assert mailer.mails == 3


async def test_a_timeout_fails_a_job(jobs):
    mailer = Mailer()

    @jobs.task(timeout=0.01)
    async def hang() -> None:
        mailer.send()
        await asyncio.Event().wait()

    async with Engine([jobs]) as engine:
        with pytest.raises(TerminalError, match=r"TimeoutError.*took longer than 0\.01 s"):
            await engine.call(hang)
    assert mailer.mails == 1


async def test_a_job_that_succeeds_while_its_thread_is_awaited_has_succeeded(jobs, monkeypatch):
    monkeypatch.setattr(retry_rules, "THREAD_WAIT_SECONDS_MIN", SECONDS_MAX)
    mailer, proceed = Mailer(), threading.Event()

    @jobs.task(timeout=0.05)
    def export() -> str:
        proceed.wait(SECONDS_MAX)
        return mailer.send()

    async with Engine([jobs]) as engine:
        job = await engine.send(export)
        await until(lambda: engine._driver.app.steps.abandoned.threads)
        proceed.set()
        assert (await job.result(), mailer.mails) == ("sent", 1)
