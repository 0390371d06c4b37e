"""`eager` runs each job in its sender."""

import asyncio
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing
from datetime import UTC, date, datetime, timedelta
from threading import get_ident

import pytest

import holdfast
from holdfast import IngressError, InvalidValue, Service, SyncClient, UsageError, needs, transaction_step
from holdfast.testing import SyncEngine, eager


@pytest.fixture
def jobs(tmp_path, monkeypatch):
    """A service in an eager block. Its client is closed, so a send that escapes the block fails."""
    monkeypatch.delitem(sys.modules, "django.apps", raising=False)  # Another test may have set Django up.
    client = SyncClient(f"unix:{tmp_path}/absent")
    client.close()
    with eager():
        yield Service("jobs", client=client)


def by_send(task):
    job = task.send()
    return job.id, job.result()


def by_asend(task):
    async def send():
        job = await task.asend()
        return job.id, await job.result()

    return asyncio.run(send())


def by_send_on_a_loop(task):
    async def send():
        return by_send(task)

    return asyncio.run(send())


each_sender = pytest.mark.parametrize("send", [by_send, by_asend, by_send_on_a_loop])


@each_sender
def test_a_job_is_a_step_in_the_senders_thread(jobs, send):
    def report():
        holdfast.heartbeat()
        holdfast.emit("item")
        holdfast.set_step_details(rows=1)
        holdfast.record_progress(holdfast.last_progress(int, 0) + 5)
        return [holdfast.invocation_id(), holdfast.step_attempt(), holdfast.last_progress(int), get_ident()]

    @jobs.task(timeout=60, raises=TimeoutError)
    def blocking():
        asyncio.run(asyncio.sleep(0))
        return report()

    @jobs.task
    async def waiting():
        await asyncio.sleep(0)
        assert blocking.send().result()[0] != holdfast.invocation_id()
        return report()

    for task in (blocking, waiting):
        job_id, result = send(task)
        assert result == [job_id, 1, 5, get_ident()]
    assert holdfast.invocation_id() is None


@each_sender
def test_resources_are_opened_replaced_and_closed(jobs, send):
    closed = []

    @asynccontextmanager
    async def pool():
        yield "pool"
        closed.append("pool")

    def session():
        yield "session"
        closed.append("session")

    @jobs.task
    def blocking(a=needs(pool), b=needs(session), **fields):
        return [a, b, *closed]

    @jobs.task
    async def waiting(a=needs(pool), b=needs(session)):
        return [a, b]

    assert send(blocking)[1] == ["pool", "session"]
    assert closed == ["session", "pool"]
    with eager(resources={pool: lambda: "fake"}):
        assert send(waiting)[1] == ["fake", "session"]


@each_sender
def test_a_send_raises_the_jobs_exception(jobs, send):
    @jobs.task
    def broken():
        raise LookupError("no row")

    with pytest.raises(LookupError):
        send(broken.options(idempotency_key="k"))
    with pytest.raises(IngressError) as refused:
        send(broken.options(idempotency_key="k"))
    assert refused.value.code == 409


def test_arguments_results_and_options_are_really_encoded(jobs):
    @jobs.task
    def extend(days: list[date], *more: date, **fields) -> tuple[list[date], dict]:
        days += more
        return days, fields

    days = [date.min]
    assert extend.send(days, date.max, priority=7).result() == ([date.min, date.max], {"priority": 7})
    assert days == [date.min]
    with pytest.raises(InvalidValue):
        extend.send([], unhinted=date.min)
    with pytest.raises(ValueError, match="priority"):
        extend.options(priority=9).send([])


def test_an_idempotency_key_starts_one_job(jobs):
    runs = []

    @jobs.task
    def note(fields: dict) -> None:
        runs.append(fields)

    once = note.options(idempotency_key="k")
    first, second = once.send({"b": 1, "a": 2}), once.send({"a": 2, "b": 1})
    assert (second.id, second.previously_accepted, len(runs)) == (first.id, True, 1)
    with pytest.raises(IngressError) as raised:
        once.send({})
    assert raised.value.code == 422


@pytest.mark.parametrize("delay", ["1h", datetime.now(UTC) + timedelta(days=7)], ids=["duration", "time"])
def test_only_a_delayed_send_to_a_running_task_stays_scheduled(jobs, delay):
    pages, later = [], []

    @jobs.task
    def poll(page: int) -> None:
        pages.append(page)
        poll.send(page + 1) if page < 2 else plan.options(delay=5).send()

    @jobs.task
    async def plan() -> None:
        later.append(poll.options(delay=delay).send(0))

    first = poll.options(delay="1h").send(0)
    [waiting] = later
    assert (pages, waiting.status().status) == ([0, 1, 2], "scheduled")
    for needs_engine in (waiting.result, waiting.pause, lambda: list(waiting.stream())):
        with pytest.raises(UsageError, match="Engine"):
            needs_engine()
    first.cancel()
    waiting.cancel()
    assert (first.status().status, waiting.status().status) == ("succeeded", "failed")


def test_the_latest_block_or_engine_takes_the_sends_of_all_threads(jobs):
    @jobs.task
    def thread() -> int:
        return get_ident()

    def is_eager():
        return thread.send().result() == get_ident()

    with SyncEngine([jobs]):
        with eager():
            assert is_eager()
        assert not is_eager()
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(is_eager).result()


def test_a_job_calls_transaction_steps(jobs, tmp_path):
    @transaction_step(lambda: sqlite3.connect(tmp_path / "db"))
    def insert(db, number: int) -> None:
        db.execute("INSERT INTO numbers VALUES (?)", (number,))
        if number == 2:
            insert(3)

    @jobs.task
    def load() -> None:
        insert(1)
        insert(2)

    with closing(sqlite3.connect(tmp_path / "db")) as db:
        db.execute("CREATE TABLE numbers (number)")
        with pytest.raises(UsageError):
            load.send()
        jobs.task(insert).send(4)
        assert db.execute("SELECT * FROM numbers").fetchall() == [(1,), (4,)]


@pytest.mark.slow
def test_a_job_calls_async_transaction_steps_concurrently(jobs):
    aiosqlite, both = pytest.importorskip("aiosqlite"), asyncio.Barrier(2)

    @transaction_step(lambda: aiosqlite.connect(":memory:"), identity=lambda number: number)
    async def echo(db, number: int) -> int:
        await both.wait()
        return number

    @jobs.task
    async def load() -> list[int]:
        return list(await asyncio.gather(echo(1), echo(2)))

    assert load.send().result() == [1, 2]


DJANGO_TEST = """
import unittest, django
from django.conf import settings
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    INSTALLED_APPS=["django.contrib.contenttypes"],
)
django.setup()
from django.contrib.contenttypes.models import ContentType as Row
from django.test import TestCase
from holdfast import Service, needs
from holdfast.testing import eager

with django.db.connection.schema_editor() as editor:
    editor.create_model(Row)
jobs = Service("jobs")

@jobs.task
def count(zero=needs(int)):
    return Row.objects.count() + zero

@jobs.task
async def thrice():
    return await Row.objects.acount() + count.send().result() + await (await count.asend()).result()

class Test(TestCase):
    def setUp(self):
        self.enterContext(eager())
        Row.objects.create()

    def test_blocking(self):
        assert (count.send().result(), thrice.send().result()) == (1, 3)

    async def test_async(self):
        self.test_blocking()
        assert await (await thrice.asend()).result() == 3

unittest.main()
"""


@pytest.mark.slow
def test_every_kind_of_job_sees_the_transaction_of_djangos_test_case():
    done = subprocess.run([sys.executable, "-c", DJANGO_TEST], capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    assert "Ran 2 tests" in done.stderr
