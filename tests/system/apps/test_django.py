"""`holdfast.django` with a real node, worker, outbox reader and PostgreSQL. The test process acts as the web server."""

from __future__ import annotations

import asyncio
import json
import sqlite3
import subprocess
import sys
import threading
from contextlib import ExitStack, closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from importlib import import_module
from io import StringIO
from pathlib import Path
from traceback import format_exception
from types import SimpleNamespace
from uuid import uuid4

import django
import pytest
from django.conf import settings
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import connections, transaction
from django.test import override_settings
from django.utils import timezone, translation

from benchmarks.harness.processes import Process, wait_until_healthy
from holdfast import Context, RetryPolicy, Service, SyncClient, TerminalError, last_progress, record_progress
from holdfast.discovery import manifest
from holdfast.django import outbox
from holdfast.django.connections import DatabaseConnections
from holdfast.serde import serde_for
from holdfast.testing import Engine
from holdfast_proto.journal.journal_commands import RUNNING_STEPS_WAIT
from tests.agents.journals import step_names
from tests.cluster.real_node import RealNode, start_node
from tests.cluster.workers.helpers import listed
from tests.repository.documents import blocks
from tests.repository.sources import ROOT
from tests.sdk.testing.steps.test_stopping import Process as StoppingProcess
from tests.shared_nodes import shared
from tests.system.harness.site import create
from tests.system.sources import postgres
from tests.waiting import eventually, until

pytestmark = pytest.mark.slow

PROJECT = "tests.system.apps.django_project"
STEP_THREADS = 3
MANAGE = [sys.executable, "-m", "django"]


@pytest.fixture(scope="session")
def database(tmp_path_factory):
    """Set Django up, which is possible once in a process, and yield the database's URL."""
    with postgres.running() as url, pytest.MonkeyPatch.context() as patch:
        environment = {
            "DJANGO_SETTINGS_MODULE": f"{PROJECT}.settings",
            "SHOP_POSTGRES": url.partition("?host=")[2],
            "SHOP_SQLITE": str(tmp_path_factory.mktemp("django") / "archive.db"),
        }
        for name, value in environment.items():
            patch.setenv(name, value)
        patch.setattr("time.tzset", lambda: None)  # Django would change the time zone of all later tests.
        patch.setenv("TZ", "UTC")
        django.setup()
        for alias in ("default", "archive"):
            call_command("migrate", database=alias, run_syncdb=True, verbosity=0)
        patch.undo()
        connections.close_all()
        yield SimpleNamespace(url=url, environment=environment)
        connections.close_all()


@pytest.fixture(scope="module")
def shop(database, tmp_path_factory):
    with create(tmp_path_factory.mktemp("site")) as site:
        address = f"127.0.0.1:{site.port + 1}"
        worker = [*MANAGE, "holdfast_worker", "--connect", address, "--step-threads", str(STEP_THREADS)]
        reader = [str(Path(sys.executable).with_name("holdfast")), "outbox", database.url, "--address", address]
        site.endpoints += [
            Process("worker", worker, site.directory / "worker.log", {**database.environment, "SHOP_NAME": "worker"}),
            Process("outbox", reader, site.directory / "outbox.log"),
        ]
        for process in (site.node, *site.endpoints):
            process.start()
        wait_until_healthy(site.node, site.port, services=5)
        node = RealNode(site.directory, site.node, grpc=site.port + 1)
        eventually(lambda: node.json("sources", "list")["sources"], "the outbox's reader has reported")
        with SyncClient(address, codec=settings.HOLDFAST_CODEC()) as client:
            yield shared(
                SimpleNamespace(
                    client=client,
                    site=site,
                    worker=site.endpoints[0],
                    node=node,
                    services=import_module(f"{PROJECT}.shop.services"),
                    tasks=import_module(f"{PROJECT}.shop.tasks"),
                ),
                address,
            )


@pytest.fixture
def plain_rows(database):
    """Write to the outbox without the project's codec, so that the test can read the rows."""
    with override_settings(HOLDFAST_CODEC=None):
        yield


def query(statement, *values, using="default"):
    with connections[using].cursor() as cursor:
        cursor.execute(statement, values)
        return [row[0] for row in cursor.fetchall()]


def notes(prefix):
    return query("SELECT text FROM shop_note WHERE starts_with(text, %s) ORDER BY id", prefix)


def wait_until_sent():
    eventually(lambda: not query("SELECT id FROM holdfast_outbox"), "the outbox is empty")


def reaches(result, status):
    eventually(lambda: result.refresh() or result.status == status, f"the task is {status}")
    return result


def restart(database):
    postgres.restart(database.url)
    connections.close_all()


@pytest.mark.usefixtures("plain_rows")
def test_only_committed_sends_start_invocations(shop):
    add = shop.services.add
    with transaction.atomic():
        outbox.send(add, "sent: rolled back")
        transaction.set_rollback(True)
    with transaction.atomic():
        outbox.send(add, "sent: before")
        with transaction.atomic():
            outbox.send(add, "sent: savepoint rolled back")
            transaction.set_rollback(True)
        outbox.send(add, "sent: after")
        assert len(query("SELECT id FROM holdfast_outbox WHERE body LIKE %s", '"sent:%')) == 2
        assert query("SELECT id FROM holdfast_outbox WHERE body LIKE %s", '"sent:%', using="persistent") == []
    eventually(lambda: sorted(notes("sent:")) == ["sent: after", "sent: before"], "both committed sends have run")


@pytest.mark.usefixtures("plain_rows")
def test_using_selects_the_database_and_its_transaction(shop):
    with transaction.atomic():
        outbox.options(using="archive").send(shop.services.add, "archived")
        transaction.set_rollback(True)
    assert query("SELECT body FROM holdfast_outbox", using="archive") == ['"archived"']


def test_rows_and_calls_with_one_idempotency_key_share_an_invocation(shop):
    for number in range(8):
        outbox.options(idempotency_key="once").send(shop.services.add, f"keyed: {number}")
    wait_until_sent()
    shop.client.call(shop.services.add, "keyed: 0", idempotency_key="once")
    assert notes("keyed:") == ["keyed: 0"]


@pytest.mark.discards_work
def test_a_delayed_row_becomes_a_scheduled_invocation(shop):
    due = datetime(2099, 1, 1, tzinfo=UTC)
    outbox.options(delay=due, idempotency_key="later").send(shop.services.add, "delayed")
    wait_until_sent()
    handle = shop.client.send(shop.services.add, "delayed", idempotency_key="later")
    assert (handle.previously_accepted, handle.execution_time_ms) == (True, due.timestamp() * 1000)


def test_plain_and_async_steps_leave_no_connection_open(shop):
    shop.client.call(shop.services.add_many, "many")
    assert len(notes("many")) == 8
    sessions = "SELECT pid FROM pg_stat_activity WHERE application_name = 'worker'"
    eventually(lambda: not query(sessions), "the worker has closed its connections")


def test_a_step_that_times_out_in_a_query_closes_its_connection_afterwards(shop):
    with transaction.atomic():
        query("SELECT pg_advisory_xact_lock(7)")
        with pytest.raises(TerminalError, match="took longer"):
            shop.client.call(shop.services.time_out)
    sessions = "SELECT pid FROM pg_stat_activity WHERE application_name = 'worker'"
    eventually(lambda: not query(sessions), "the worker has closed its connections")


def test_persistent_connections_are_reused(shop):
    calls = STEP_THREADS + 1
    assert len({shop.client.call(shop.services.session) for _ in range(calls)}) < calls


def test_a_workflow_continues_after_a_database_restart_without_a_failed_step(shop, database):
    for _ in range(2 * STEP_THREADS):  # Each thread gets a persistent connection, which the restart breaks.
        shop.client.call(shop.services.session)
    handle = shop.client.send(shop.services.fulfil["7"])
    eventually(lambda: notes("order:") == ["order: reserved", "order: charged"], "the workflow waits")
    restart(database)
    shop.client.call(shop.services.pay["7"])
    handle.result()
    assert notes("order:") == ["order: reserved", "order: charged", "order: packed", "order: shipped"]


@pytest.mark.parametrize("handler", ["in_def", "in_async_def", "awaited"])
def test_the_orm_is_refused_in_a_handler(shop, handler):
    with pytest.raises(TerminalError, match=r"ORM.*ctx\.run") as raised:
        shop.client.call(getattr(shop.services, handler))
    assert "shop/services.py:" in raised.value.message
    assert notes("misuse") == []


def test_a_task_returns_its_result(shop):
    result = shop.tasks.write.enqueue("task\0é", times=2)
    assert (result.status, result.started_at) == ("READY", None)
    reaches(result, "SUCCESSFUL")
    assert (result.return_value, result.attempts, result.errors) == ({"text": "task\0étask\0é"}, 1, [])
    assert result.enqueued_at <= result.started_at <= result.finished_at
    found = shop.tasks.write.get_result(result.id)
    assert (found.args, found.kwargs) == (["task\0é"], {"times": 2})
    assert reaches(shop.tasks.write_async.enqueue("async task"), "SUCCESSFUL").return_value == "async task"


def test_a_rolled_back_task_does_not_exist(shop):
    from holdfast.django.tasks._api import exceptions

    with transaction.atomic():
        result = shop.tasks.write.enqueue("never")
        transaction.set_rollback(True)
    for result_id in (result.id, "no id"):
        with pytest.raises(exceptions.TaskResultDoesNotExist):
            shop.tasks.write.get_result(result_id)
    with pytest.raises(TypeError, match="Unsupported type"):
        shop.tasks.write.enqueue(object())


def test_a_failed_task_has_its_error(shop):
    (error,) = reaches(shop.tasks.divide.enqueue(1, 0), "FAILED").errors
    assert error.exception_class is ZeroDivisionError
    assert "dividend / divisor" in error.traceback
    assert reaches(shop.tasks.unserialisable.enqueue(), "FAILED").errors[0].exception_class is TypeError


@pytest.mark.discards_work
def test_tasks_are_retried_by_the_policy_and_purged_after_the_retention(shop):
    from holdfast.django.tasks._api import exceptions

    third, fourth, terminal = (shop.tasks.succeed_at.enqueue(attempt) for attempt in (3, 4, 0))
    assert (reaches(third, "SUCCESSFUL").return_value, len(third.errors)) == (3, 2)
    assert (reaches(fourth, "FAILED").attempts, len(fourth.errors)) == (3, 3)
    assert reaches(terminal, "FAILED").attempts == 1
    waiting = shop.tasks.succeed_at.using(run_after=datetime(2099, 1, 1, tzinfo=UTC)).enqueue(1)
    retained = reaches(shop.tasks.divide.enqueue(1, 1), "SUCCESSFUL")
    query("UPDATE holdfast_taskrecord SET finished_at = finished_at - interval '2 days' RETURNING id")
    shop.client.call_by_name("django-tasks.retrying", "purge")
    with pytest.raises(exceptions.TaskResultDoesNotExist):
        third.refresh()
    reaches(waiting, "READY")
    reaches(retained, "SUCCESSFUL")


def test_a_task_does_not_start_before_run_after(shop):
    due = datetime.now(UTC) + timedelta(seconds=0.5)
    result = reaches(shop.tasks.divide.using(run_after=due).enqueue(1, 2), "SUCCESSFUL")
    assert result.started_at >= due - timedelta(milliseconds=1)


def test_a_full_queue_starts_higher_priorities_first_and_blocks_no_other_queue(shop, tmp_path):
    blocker = reaches(shop.tasks.wait_for.using(queue_name="série").enqueue(str(tmp_path / "go")), "RUNNING")
    low, high = (shop.tasks.divide.using(queue_name="série", priority=each).enqueue(1, 1) for each in (-80, 80))

    def waiting():
        return {limit["name"]: limit["waiting"] for limit in shop.node.json("limits", "list")["limits"]}

    eventually(lambda: waiting().get("django-tasks.default:série") == 2, "both tasks wait for the queue's limit")
    reaches(shop.tasks.divide.enqueue(1, 1), "SUCCESSFUL")
    (tmp_path / "go").touch()
    assert reaches(high, "SUCCESSFUL").started_at < reaches(low, "SUCCESSFUL").started_at
    reaches(blocker, "SUCCESSFUL")


def test_a_task_that_spans_a_database_restart_runs_once(shop, database, tmp_path):
    result = reaches(shop.tasks.wait_for.enqueue(str(tmp_path / "go")), "RUNNING")
    restart(database)
    (tmp_path / "go").touch()
    assert (reaches(result, "SUCCESSFUL").return_value, result.attempts) == ("released", 1)


@pytest.mark.discards_work
def test_a_task_whose_worker_is_replaced_runs_again_on_the_new_version(shop, tmp_path):
    result = reaches(shop.tasks.wait_for.enqueue(str(tmp_path / "go")), "RUNNING")
    shop.worker.kill()
    (tmp_path / "go").touch()
    successor = replace(shop.worker, environment={**shop.worker.environment, "HOLDFAST_VERSION": "next"})
    successor.start()
    try:
        assert reaches(result, "SUCCESSFUL").attempts == 2
    finally:
        successor.kill()
        shop.worker.start()


@pytest.mark.discards_work
def test_cancelling_a_running_task_twice_fails_it(shop, tmp_path):
    result = reaches(shop.tasks.wait_for.enqueue(str(tmp_path / "go")), "RUNNING")
    (invocation,) = shop.client.find(task_id=result.id)
    shop.client.cancel(invocation.id)  # This one waits for the task.
    shop.client.cancel(invocation.id)
    try:
        assert issubclass(reaches(result, "FAILED").errors[0].exception_class, TerminalError)
    finally:
        (tmp_path / "go").touch()


@pytest.mark.discards_work
def test_a_task_that_is_cancelled_before_it_starts_fails_at_the_next_check(shop):
    deferred = shop.tasks.divide.using(run_after=datetime(2099, 1, 1, tzinfo=UTC))
    cancelled, waiting = deferred.enqueue(1, 1), deferred.enqueue(1, 1)
    wait_until_sent()
    (invocation,) = shop.client.find(task_id=cancelled.id)
    shop.client.cancel(invocation.id)
    with pytest.raises(TerminalError):
        shop.client.attach(invocation.id)
    shop.client.call_by_name("django-tasks.default", "reconcile")
    assert (reaches(cancelled, "FAILED").attempts, len(cancelled.errors)) == (0, 1)
    reaches(waiting, "READY")


def test_a_running_task_holds_no_connection_that_it_has_not_used(shop):
    assert reaches(shop.tasks.open_connections.enqueue(), "SUCCESSFUL").return_value == []


@pytest.mark.discards_work
def test_only_the_workers_of_its_group_serve_a_queue(shop):
    environment = {**shop.worker.environment, "HOLDFAST_VERSION": "release"}
    command = [*MANAGE, "holdfast_worker", "--connect", shop.node.address, "--group", "gpu", "--processes", "1"]
    gpu = Process("gpu", command, shop.site.directory / "gpu.log", environment)
    render = shop.tasks.divide.using(queue_name="render")
    early = render.enqueue(1, 1)
    ordinary = reaches(shop.tasks.divide.enqueue(1, 1), "SUCCESSFUL")
    reaches(early, "READY")
    gpu.start()
    try:
        assert reaches(early, "SUCCESSFUL").worker_ids != ordinary.worker_ids
        assert "serving django-tasks.default.gpu as a worker of version release+gpu\n" in gpu.log.read_text()
        assert reaches(shop.tasks.divide.enqueue(1, 1), "SUCCESSFUL").worker_ids == ordinary.worker_ids
    finally:
        gpu.stop()
    cancelled = render.using(run_after=datetime(2099, 1, 1, tzinfo=UTC)).enqueue(1, 1)
    wait_until_sent()
    (invocation,) = shop.client.find(task_id=cancelled.id)
    shop.client.cancel(invocation.id)
    with pytest.raises(TerminalError):
        shop.client.attach(invocation.id)
    shop.client.call_by_name("django-tasks.default", "reconcile_group", {"group": "gpu"})
    reaches(cancelled, "FAILED")


def test_a_second_project_is_refused_and_a_renamed_service_keeps_its_tasks(tmp_path):
    node, running = start_node(tmp_path, "--set", "workers.grace=1s", "--set", "node.partitions=1"), ExitStack()

    def manage(project, options, *arguments):
        (tmp_path / "project.py").write_text(
            f"SECRET_KEY = 'x'\nINSTALLED_APPS = ['holdfast.django']\n"
            f"DATABASES = {{'default': {{'ENGINE': 'django.db.backends.sqlite3', 'NAME': '{tmp_path / project}'}}}}\n"
            f"TASKS = {{'default': {{'BACKEND': 'holdfast.django.tasks.Backend', 'OPTIONS': {options}}}}}\n"
        )
        return [sys.executable, "-B", *MANAGE[1:], *arguments, "--pythonpath", str(tmp_path), "--settings", "project"]

    def start(version, project, **options):
        command = manage(project, options, "holdfast_worker", "--connect", node.address)
        process = Process(version, command, tmp_path / f"{version}.log", {"HOLDFAST_VERSION": version})
        process.start()
        running.callback(process.kill)
        eventually(lambda: listed(node, version) or "SERVICE" in process.log.read_text(), "it has tried to register")
        return process

    with running:
        running.callback(node.process.kill)
        for project in ("shop", "blog"):
            subprocess.run(manage(project, {}, "migrate"), check=True, capture_output=True, timeout=120)
        first = start("shop-1", "shop")
        assert "from another database" in start("blog-1", "blog").log.read_text()
        assert not listed(node, "blog-1")
        with SyncClient(node.address) as client:
            delayed = client.options(delay="1h", headers={"x-django-queue": "default"})
            sent = delayed.send_by_name("django-tasks.default", "run", {"id": str(uuid4())})
        renamed = start("shop-2", "shop", SERVICE="shop")
        eventually(lambda: "FORMER_SERVICES" in renamed.log.read_text(), "the worker warns")
        first.kill()
        eventually(lambda: f"{sent.id} of django-tasks.default/run is stranded" in node.cli("status").out, "it shows")
        start("shop-3", "shop", SERVICE="shop", FORMER_SERVICES=["django-tasks.default"])
        eventually(lambda: node.cli("status").code == 0, "nothing is stranded")


def test_an_unknown_group_is_refused(database):
    with pytest.raises(CommandError, match="'tpu'"):
        call_command("holdfast_worker", group="tpu")


def test_a_ui_port_without_a_data_dir_is_refused(database):
    with pytest.raises(CommandError, match="--ui-port needs --data-dir"):
        call_command("holdfast_worker", "--ui-port", "0")


class Archive:
    """Tasks in the database that has no outbox reader. The test delivers them to an engine on virtual time."""

    def __init__(self):
        from holdfast.django.models import TaskRecord
        from holdfast.django.tasks import task_services

        self.tasks = import_module(f"{PROJECT}.shop.tasks")
        self.services = task_services
        self.records = TaskRecord.objects.using("archive")

    def engine(self):
        return Engine(self.services(), interceptors=[DatabaseConnections()])

    async def write(self, task, *args):
        """Enqueue a task, and return its result and a function that delivers it, as the outbox reader would."""
        result = await in_thread(lambda: task.enqueue(*args))
        (stored,) = await in_thread(lambda: query("DELETE FROM holdfast_outbox RETURNING headers", using="archive"))
        headers = {name: value for name, value in json.loads(stored).items() if name.startswith("x-")}

        def deliver(engine):
            sender = engine.options(headers=headers, idempotency_key=result.id)
            return sender.send_by_name("django-tasks.default", "run", {"id": result.id})

        return result, deliver

    async def enqueue(self, engine, task, *args):
        result, deliver = await self.write(task, *args)
        return result, await deliver(engine)

    async def status(self, result):
        return await in_thread(lambda: self.records.get(id=result.id).status)

    async def delete(self, result):
        await in_thread(self.records.filter(id=result.id).delete)


async def in_thread(function):
    def call():
        try:
            return function()
        finally:
            connections.close_all()

    return await asyncio.to_thread(call)


def backend(queues=("default", "new"), **options):
    options = {"DATABASE": "archive", "CONCURRENCY": 1, **options}
    entry = {"BACKEND": "holdfast.django.tasks.Backend", "QUEUES": queues, "OPTIONS": options}
    return override_settings(TASKS={"default": entry})


@pytest.fixture
def archive(plain_rows):
    import_module(f"{PROJECT}.shop.tasks")
    query("DELETE FROM holdfast_outbox RETURNING id", using="archive")
    with backend():
        yield Archive()


@pytest.mark.parametrize("lacking", ["task", "queue", "parameter", "database"])
async def test_a_task_waits_for_a_worker_that_can_run_it(archive, lacking, caplog):
    tasks = archive.tasks
    async with archive.engine() as engine:
        task = tasks.divide.using(queue_name="new")
        with ExitStack() as old_worker:
            patch = old_worker.enter_context(pytest.MonkeyPatch.context())
            result, deliver = await archive.write(task, 6, 3)
            match lacking:
                case "task":
                    patch.delattr(tasks, "divide")
                case "queue":
                    old_worker.enter_context(backend(queues=["default"]))
                case "parameter":
                    patch.setattr(tasks, "divide", tasks.wait_for)
                case "database":
                    old_worker.enter_context(override_settings(SECRET_KEY="of another project"))
                    patch.setattr("holdfast.django.tasks.runner.TaskRunner._records", lambda _: archive.records.none())
            handle = await deliver(engine)
            await engine.advance("5s")
            assert await archive.status(result) == "READY"
        await handle.result()
        await in_thread(result.refresh)
        assert (result.return_value, result.attempts, result.errors) == (2, 1, [])
    levels = {record.levelname for record in caplog.records if "WrongWorker" in record.getMessage()}
    assert levels == {"WARNING"}  # A rollout must not alarm an error monitor.


async def test_a_waiting_task_blocks_no_other_and_continues_on_the_new_version(archive, monkeypatch):
    from holdfast.django.tasks.runner import TaskRunner, WrongWorker

    class OldRunner(TaskRunner):
        def _check_runnable(self, record, origin):
            if record.task_path.endswith("divide"):
                raise WrongWorker("unknown")

    with monkeypatch.context() as patch:
        patch.setattr("holdfast.django.tasks.runner.TaskRunner", OldRunner)
        engine = archive.engine()
    async with engine:
        unknown, waiting = await archive.enqueue(engine, archive.tasks.divide, 1, 1)
        _, other = await archive.enqueue(engine, archive.tasks.open_connections)
        await other.result()
        await engine.deploy(archive.services())  # The old version keeps running.
        await waiting.result()
        assert await archive.status(unknown) == "SUCCESSFUL"


async def test_a_task_of_a_former_service_runs(archive):
    result, deliver = await archive.write(archive.tasks.divide, 6, 3)
    with backend(SERVICE="shop", FORMER_SERVICES=["django-tasks.default"]):
        async with archive.engine() as engine:
            await (await deliver(engine)).result()
    assert await archive.status(result) == "SUCCESSFUL"


async def test_a_task_that_no_worker_knows_fails_in_the_end(archive, monkeypatch):
    monkeypatch.setattr("holdfast.django.tasks.runner.WAITING", RetryPolicy("1m", max_duration="2m"))
    result, deliver = await archive.write(archive.tasks.divide, 1, 1)
    monkeypatch.delattr(archive.tasks, "divide")
    async with archive.engine() as engine:
        with pytest.raises(TerminalError, match=r"no worker could run.*divide"):
            await (await deliver(engine)).result()
    assert await archive.status(result) == "FAILED"


def test_a_worker_keeps_its_version_name_across_an_upgrade(archive):
    """Nodes compare a worker's handlers and their schemas with those that an earlier release has registered."""
    (service,) = manifest(archive.services()).services
    schemas = {handler.name: handler.input.json_schema for handler in service.handlers}
    assert schemas.keys() == {"run", "reconcile", "purge"}
    assert ("TaskRequest" in schemas["run"], "attempt" in schemas["run"]) == (True, False)


async def test_a_task_that_waits_between_its_attempts_keeps_their_count(archive, monkeypatch):
    with backend(RETRY=RetryPolicy("1m", factor=1, max_attempts=3)):
        async with archive.engine() as engine:
            result, handle = await archive.enqueue(engine, archive.tasks.divide, 1, 0)
            await engine.advance("30s")
            with monkeypatch.context() as patch:
                patch.delattr(archive.tasks, "divide")
                await engine.advance("35s")
            with pytest.raises(TerminalError, match="ZeroDivisionError"):
                await handle.result()
        await in_thread(result.refresh)
    assert (result.status, result.attempts, len(result.errors)) == ("FAILED", 3, 3)


async def test_arguments_that_never_fitted_fail_at_once(archive):
    async with archive.engine() as engine:
        _, handle = await archive.enqueue(engine, archive.tasks.divide, 1)
        with pytest.raises(TerminalError, match=r"^TypeError"):
            await handle.result()


async def fails(engine, invocation_id, match=None):
    with pytest.raises(TerminalError, match=match):
        await engine.attach(invocation_id)


async def restart_task(engine, result):
    """Send the task's input under a new id, as a restart does."""
    sender = engine.options(headers={"x-django-queue": "default"})
    return (await sender.send_by_name("django-tasks.default", "run", {"id": result.id})).id


async def state_of(result):
    await in_thread(result.refresh)
    return result.status, result.attempts, len(result.errors)


async def written(text):
    statement = "SELECT id FROM shop_note WHERE text LIKE %s"
    return len(await in_thread(lambda: query(statement, f"{text}%", using="archive")))


@pytest.fixture
def hanging_mail(archive, monkeypatch):
    """Make the mail server answer only once ``released`` is set."""
    mail = SimpleNamespace(started=threading.Event(), released=threading.Event())
    monkeypatch.setattr(archive.tasks, "send_mail", lambda: mail.started.set() or mail.released.wait(60))
    yield mail
    mail.released.set()


async def test_a_task_that_is_handed_over_uses_no_attempt(archive, hanging_mail, monkeypatch):
    send_mail, batches = archive.tasks.send_mail, []

    def export():
        for batch in range(last_progress(int, 0), 2):
            batches.append((batch, process.name))
            send_mail()
            record_progress(batch + 1)

    monkeypatch.setattr(archive.tasks, "send_mail", export)
    async with Engine(archive.services(), interceptors=[DatabaseConnections()], replay="never") as engine:
        process = StoppingProcess(engine)
        result, handle = await archive.enqueue(engine, archive.tasks.note_and_mail, str(uuid4()))
        await asyncio.to_thread(hanging_mail.started.wait, 60)
        process.stop()
        hanging_mail.released.set()
        await process.replace()
        await handle.result()
    await in_thread(result.refresh)
    assert (batches, result.status, result.attempts, result.errors) == ([(0, "old"), (1, "new")], "SUCCESSFUL", 1, [])


async def test_a_task_that_succeeds_after_its_timeout_is_not_retried(archive, hanging_mail, caplog):
    text = str(uuid4())
    with backend(RETRY=RetryPolicy(max_attempts=2), TIMEOUT="1s"):
        async with archive.engine() as engine:
            result, handle = await archive.enqueue(engine, archive.tasks.note_and_mail, text)
            await until(lambda: hanging_mail.started.is_set() and "for its thread to end" in caplog.text)
            hanging_mail.released.set()
            await engine.attach(handle.id)
    assert (await state_of(result), await written(text)) == (("SUCCESSFUL", 1, 0), 2)


async def test_a_task_that_fails_after_its_timeout_is_retried_only_then(archive, monkeypatch, caplog):
    mails, may_fail = [], threading.Event()

    def send_mail():
        mails.append("began")
        if len(mails) == 1:
            may_fail.wait(60)
            mails.append("failed")
            raise ConnectionError

    monkeypatch.setattr(archive.tasks, "send_mail", send_mail)
    with backend(RETRY=RetryPolicy(0.01), TIMEOUT="1s"):
        async with archive.engine() as engine:
            _, handle = await archive.enqueue(engine, archive.tasks.note_and_mail, str(uuid4()))
            await until(lambda: mails and "for its thread to end" in caplog.text)
            may_fail.set()
            await engine.attach(handle.id)
    assert mails[:3] == ["began", "failed", "began"]


async def test_each_failed_attempt_of_a_task_is_one_warning_of_the_backend(archive, caplog):
    with backend(RETRY=RetryPolicy(max_attempts=2)):
        async with archive.engine() as engine:
            result, handle = await archive.enqueue(engine, archive.tasks.divide, 1, 0)
            await fails(engine, handle.id)
    own = [each for each in caplog.records if each.name in ("holdfast", "holdfast.django.tasks")]
    warning = ("holdfast.django.tasks", "WARNING", f"task {result.task.module_path} ({result.id}) raised an exception")
    assert [(each.name, each.levelname, each.getMessage()) for each in own if each.levelname != "INFO"] == [warning] * 2


async def test_a_failed_task_runs_again_by_a_reset_and_not_by_a_restart(archive, monkeypatch):
    from holdfast.django.tasks._api import signals

    text, finished = str(uuid4()), []

    def receiver(task_result, **_):
        finished.append(task_result.status)

    signals.task_finished.connect(receiver)
    async with archive.engine() as engine:
        result, handle = await archive.enqueue(engine, archive.tasks.note_and_mail, text)
        for attempts in (1, 2):
            await fails(engine, handle.id, "ConnectionError")
            restarted = await restart_task(engine, result)
            await fails(engine, restarted, f"invocations reset {handle.id}")
            await engine.reset(restarted, from_step=1, force=True)
            await fails(engine, restarted, f"invocations reset {handle.id}")
            assert await state_of(result) == ("FAILED", attempts, attempts)
            if attempts == 2:
                monkeypatch.setattr(archive.tasks, "send_mail", lambda: "sent")
            await engine.reset(handle.id)
        await engine.attach(handle.id)
        await engine.attach(await restart_task(engine, result))
    assert (await state_of(result), result.return_value) == (("SUCCESSFUL", 3, 2), "sent")
    assert (await written(text), finished) == (2, ["FAILED", "FAILED", "SUCCESSFUL"])


@pytest.mark.parametrize(("before", "after"), [(2, 2), (1, 3), (3, 1)])
@pytest.mark.parametrize("times_out", [False, True])
async def test_a_reset_gives_a_task_all_attempts_of_the_current_options(archive, monkeypatch, before, after, times_out):
    def execute(*_):
        raise TimeoutError

    with backend(RETRY=RetryPolicy(max_attempts=before), TIMEOUT="1h"), monkeypatch.context() as patch:
        if times_out:
            patch.setattr("holdfast.django.tasks.runner.TaskRunner._check_runnable", execute)
        async with archive.engine() as engine:
            result, handle = await archive.enqueue(engine, archive.tasks.divide, 1, 0)
            await fails(engine, handle.id)
            patch.undo()
            with backend(RETRY=RetryPolicy(max_attempts=after)):
                await engine.deploy(archive.services())
                await engine.reset(handle.id)
                await fails(engine, handle.id, "ZeroDivisionError")
    assert await state_of(result) == ("FAILED", after if times_out else before + after, before + after)


@pytest.mark.parametrize("ending", ["cancel", "kill"])
async def test_a_reset_runs_a_stopped_task_again_only_by_force(archive, hanging_mail, ending):
    text = str(uuid4())
    async with archive.engine() as engine:
        result, handle = await archive.enqueue(engine, archive.tasks.note_and_mail, text)
        await asyncio.to_thread(hanging_mail.started.wait, 60)
        await getattr(engine, ending)(handle.id)
        await fails(engine, handle.id)
        hanging_mail.released.set()
        await engine.call_by_name("django-tasks.default", "reconcile")
        assert await state_of(result) == ("FAILED", 1, 1)
        with pytest.raises(Exception, match="may be unsafe"):
            await engine.reset(handle.id)
        await engine.reset(handle.id, force=True)
        await engine.attach(handle.id)
    assert ((await state_of(result))[:2], await written(text)) == (("SUCCESSFUL", 2), 2)


async def test_a_task_whose_thread_ran_on_is_reset_only_by_force(archive, hanging_mail, monkeypatch):
    with backend(TIMEOUT="1s"):
        async with archive.engine() as engine:
            result, handle = await archive.enqueue(engine, archive.tasks.note_and_mail, str(uuid4()))
            await fails(engine, handle.id, "TimeoutError")
            hanging_mail.released.set()
            with pytest.raises(Exception, match=r"execute \(entry \d+\) was left running and may have acted"):
                await engine.reset(handle.id)
            with backend(TIMEOUT="1h"):  # A stall must not make the further runs time out.
                await engine.deploy(archive.services())
                monkeypatch.setattr(archive.tasks, "send_mail", lambda: 1 / 0)
                await engine.reset(handle.id, force=True)
                await fails(engine, handle.id, "ZeroDivisionError")
                monkeypatch.setattr(archive.tasks, "send_mail", lambda: "sent")
                await engine.reset(handle.id)  # The operator has overruled the doubt, and an exception raises none.
                await engine.attach(handle.id)
    assert await state_of(result) == ("SUCCESSFUL", 3, 2)


@pytest.mark.parametrize("succeeds", [True, False])
async def test_a_task_that_ends_after_a_cancellation_shares_its_outcome_with_its_invocation(
    archive, hanging_mail, monkeypatch, succeeds
):
    send_mail = archive.tasks.send_mail
    monkeypatch.setattr(archive.tasks, "send_mail", lambda: send_mail() / succeeds)
    monkeypatch.setattr("holdfast.testing._driver.CLEANUP_SECONDS_MAX", 60)
    async with archive.engine() as engine:
        result, handle = await archive.enqueue(engine, archive.tasks.note_and_mail, str(uuid4()))
        await asyncio.to_thread(hanging_mail.started.wait, 60)
        await engine.cancel(handle.id)
        await until(lambda: RUNNING_STEPS_WAIT in step_names(engine, handle.id))
        hanging_mail.released.set()
        await (engine.attach(handle.id) if succeeds else fails(engine, handle.id, "cancelled"))
    assert await state_of(result) == (("SUCCESSFUL", 1, 0) if succeeds else ("FAILED", 1, 1))


async def test_a_worker_that_ignores_the_seed_cannot_take_over_a_reset_task(archive, monkeypatch):
    from holdfast.django.tasks.progress import InputSerde, Progress

    text, readers = str(uuid4()), [InputSerde().deserialize, serde_for(Progress).deserialize]  # The last is 0.7.0's.
    monkeypatch.setattr(InputSerde, "deserialize", lambda _, data: readers[-1](data))
    async with archive.engine() as engine:
        result, handle = await archive.enqueue(engine, archive.tasks.note_and_mail, text)
        await fails(engine, handle.id)
        monkeypatch.setattr(archive.tasks, "send_mail", lambda: "sent")
        await engine.reset(handle.id)
        await fails(engine, handle.id, "is not valid")
        readers.pop()
        await engine.reset(handle.id)
        await engine.attach(handle.id)
    assert (await state_of(result), await written(text)) == (("SUCCESSFUL", 2, 1), 2)


async def test_a_reset_of_a_task_without_a_record_fails(archive):
    async with archive.engine() as engine:
        result, handle = await archive.enqueue(engine, archive.tasks.divide, 1, 0)
        await fails(engine, handle.id)
        await archive.delete(result)
        await engine.reset(handle.id)
        await fails(engine, handle.id, "record has been deleted")


async def test_a_restart_runs_a_failed_task_whose_record_is_not_finished(archive):
    async with archive.engine() as engine:
        result, handle = await archive.enqueue(engine, archive.tasks.divide, 1, 0)
        await fails(engine, handle.id)
        await in_thread(lambda: archive.records.filter(id=result.id).update(finished_at=None))
        await fails(engine, await restart_task(engine, result), "ZeroDivisionError")


async def test_a_reset_from_the_step_of_a_task_repeats_only_writes_without_an_identity(archive):
    text = str(uuid4())
    async with archive.engine() as engine:
        _, handle = await archive.enqueue(engine, archive.tasks.note_and_mail, text)
        await fails(engine, handle.id)
        await engine.reset(handle.id, from_step="execute", force=True)
        await fails(engine, handle.id, "ConnectionError")
    assert (await written(f"{text} by position"), await written(f"{text} by identity")) == (2, 1)


async def test_neither_a_restart_nor_a_late_check_disturbs_a_reopened_task(archive, request):
    with backend(CONCURRENCY=2):
        async with archive.engine() as engine:
            result, handle = await archive.enqueue(engine, archive.tasks.note_and_mail, "reopened")
            await fails(engine, handle.id)
            mail = request.getfixturevalue("hanging_mail")
            await engine.reset(handle.id)
            await asyncio.to_thread(mail.started.wait, 60)
            await fails(engine, await restart_task(engine, result), "invocations reset")
            assert (await state_of(result), result.finished_at) == (("RUNNING", 2, 1), None)
            record = archive.records.filter(id=result.id)
            await in_thread(lambda: record.update(status="FAILED", finished_at=timezone.now()))  # As `reconcile` does.
            mail.released.set()
            await engine.attach(handle.id)
    assert await state_of(result) == ("SUCCESSFUL", 2, 1)


async def test_a_task_that_no_worker_knew_runs_after_a_reset(archive, monkeypatch):
    monkeypatch.setattr("holdfast.django.tasks.runner.WAITING", RetryPolicy("1m", max_duration="2m"))
    result, deliver = await archive.write(archive.tasks.divide, 1, 1)
    async with archive.engine() as engine:
        with monkeypatch.context() as patch:
            patch.delattr(archive.tasks, "divide")
            handle = await deliver(engine)
            await fails(engine, handle.id, "no worker")
            await engine.reset(handle.id)
            await engine.advance("5s")
        await engine.attach(handle.id)
    assert await state_of(result) == ("SUCCESSFUL", 1, 1)


async def test_a_handler_that_resembles_a_task_is_not_reset_by_force():
    service, headers = Service("jobs"), {"x-holdfast-attributes": "task=t&task_id=a"}

    @service.handler
    async def run(ctx: Context) -> None:
        try:
            await ctx.sleep("1h")
        finally:
            await ctx.run(lambda: "refunded")

    async with Engine([service]) as engine:
        handle = await engine.options(idempotency_key="a", headers=headers).send(run)
        await engine.advance("1s")
        await engine.cancel(handle.id)
        await fails(engine, handle.id)
        with pytest.raises(Exception, match="may be unsafe"):
            await engine.reset(handle.id)


@pytest.mark.parametrize(
    ("entry", "is_advised"),
    [
        ({}, True),
        ({"OPTIONS": {"transaction_mode": "DEFERRED", "timeout": 20}}, True),
        ({"OPTIONS": {"transaction_mode": "IMMEDIATE"}}, True),
        ({"OPTIONS": {"transaction_mode": "immediate", "timeout": 20}}, False),
        ({"OPTIONS": {"transaction_mode": "EXCLUSIVE", "init_command": "PRAGMA busy_timeout=9000"}}, False),
        ({"NAME": "file:memorydb_default?mode=memory&cache=shared"}, False),
        ({"NAME": "file:atlas.db?mode=ro"}, False),
        ({"ENGINE": "not.installed"}, False),
    ],
)
def test_the_check_and_each_worker_name_missing_sqlite_options(archive, monkeypatch, caplog, entry, is_advised):
    from django.db.utils import ConnectionHandler

    from holdfast.django import _sqlite
    from holdfast.django.connections import EmbeddedConnections

    databases = {"default": {}, "other": {"ENGINE": "django.db.backends.sqlite3", "NAME": Path("site.db"), **entry}}
    monkeypatch.setattr(_sqlite, "connections", ConnectionHandler(databases))
    for level in ("WARNING", "INFO", "DEBUG"):
        call_command("check", fail_level=level, stderr=(output := StringIO()))
        assert ('DATABASES["other"]' in output.getvalue()) == is_advised
    for start in (DatabaseConnections, EmbeddedConnections, archive.services):
        _sqlite._warn_once.cache_clear()
        caplog.clear()
        with override_settings(SILENCED_SYSTEM_CHECKS=["holdfast.I001"]):
            start()
        assert "transaction_mode" not in caplog.text
        start()
        start()
        assert caplog.text.count("transaction_mode") == is_advised


async def test_the_error_of_a_locked_database_names_the_options(archive, monkeypatch):
    def write_beside_another():
        with closing(sqlite3.connect(settings.DATABASES["archive"]["NAME"])) as other, transaction.atomic("archive"):
            archive.records.count()
            other.execute("BEGIN IMMEDIATE")
            archive.records.update(priority=0)

    async with archive.engine() as engine:
        _, handle = await archive.enqueue(engine, archive.tasks.note_and_mail, "unlocked")
        await fails(engine, handle.id, "is down$")
        monkeypatch.setattr(archive.tasks, "send_mail", write_beside_another)
        result, handle = await archive.enqueue(engine, archive.tasks.note_and_mail, "locked")
        await fails(engine, handle.id, "^OperationalError: database is locked.*transaction_mode.*timeout")
    await in_thread(result.refresh)
    assert result.errors[0].exception_class is django.db.OperationalError
    assert "transaction_mode" in result.errors[0].traceback


async def test_deleting_its_record_withdraws_a_task(archive):
    result, deliver = await archive.write(archive.tasks.divide, 1, 0)
    await archive.delete(result)
    async with archive.engine() as engine:
        assert await (await deliver(engine)).result() is None


@pytest.mark.parametrize("setting", ["NAME", "HOST", "PORT"])
def test_environments_with_one_secret_key_differ_by_their_databases(database, monkeypatch, setting):
    from holdfast.django.tasks.origin import project_id

    production = project_id("default", "archive")
    monkeypatch.setitem(settings.DATABASES["archive"], setting, "staging")
    assert project_id("default", "archive") != production


def test_a_worker_of_another_project_does_not_discard_an_outcome(archive):
    from holdfast.django.tasks.options import parse_options
    from holdfast.django.tasks.origin import Origin
    from holdfast.django.tasks.runner import Outcome, TaskRunner, WrongWorker

    runner = TaskRunner("default", parse_options("default", {}, ()), object)
    with pytest.raises(WrongWorker, match="SERVICE"):
        runner.store(str(uuid4()), Outcome(), 1, True, Origin("another", arguments_fit=True))


@pytest.mark.parametrize("is_kept", [True, False], ids=["same process", "another process"])
async def test_the_signal_of_a_failed_task_is_sent_with_its_exception(archive, monkeypatch, is_kept):
    from holdfast.django.tasks._api import signals

    seen = []

    def receiver(task_result, **_):
        seen.append((task_result.status, sys.exception()))

    monkeypatch.setattr("holdfast.django.tasks.outcome.EXCEPTIONS_MAX", int(is_kept))
    signals.task_finished.connect(receiver)  # The reference is weak, so it ends with the test.
    async with archive.engine() as engine:
        for divisor in (0, 1):
            await archive.enqueue(engine, archive.tasks.divide, 1, divisor)
            await engine.settle()
    (failed, error), succeeded = seen
    assert (failed, isinstance(error, ZeroDivisionError), succeeded) == ("FAILED", is_kept, ("SUCCESSFUL", None))
    assert "dividend / divisor" in "".join(format_exception(error))


@pytest.mark.parametrize("handler", ["in_async_def", "in_def"])
async def test_steps_see_the_language_and_time_zone_but_share_no_cache_client(database, handler):
    service, own_cache = Service("mails"), caches["default"]

    def plain() -> str:
        assert caches["default"] is not own_cache
        return f"{translation.gettext('Monday')} {timezone.get_current_timezone_name()}"

    async def awaited() -> str:
        return f"{translation.gettext('Monday')} {timezone.get_current_timezone_name()}"

    @service.handler(retry=RetryPolicy(max_attempts=1))
    async def in_async_def(ctx: Context) -> list[str]:
        with translation.override("de"), timezone.override("Asia/Tokyo"):
            inside = [await ctx.run(plain), await ctx.run(awaited)]
        return [*inside, await ctx.run(plain)]

    @service.handler(retry=RetryPolicy(max_attempts=1))
    def in_def(ctx: Context) -> list[str]:
        with translation.override("de"), timezone.override("Asia/Tokyo"):
            inside = [ctx.run(plain).result(), ctx.run(awaited).result()]
        return [*inside, ctx.run(plain).result()]

    async with Engine([service], interceptors=[DatabaseConnections()]) as engine:
        assert await engine.call_by_name("mails", handler) == ["Montag Asia/Tokyo", "Montag Asia/Tokyo", "Monday UTC"]


def test_flush_empties_the_outbox_and_dumpdata_leaves_it_out(archive):
    outbox.options(using="archive").send_by_name("notes", "add", "flushed")
    dump = StringIO()
    call_command("dumpdata", "holdfast", database="archive", use_base_manager=True, stdout=dump)
    assert "flushed" not in dump.getvalue()
    call_command("flush", database="archive", interactive=False, verbosity=0)  # as TransactionTestCase does
    assert query("SELECT id FROM holdfast_outbox", using="archive") == []
    assert len(query("SELECT producer FROM holdfast_outbox_reader", using="archive")) == 1


@pytest.mark.parametrize(("root", "prefix"), [("", ""), ("/shop", "/shop"), ("/shop", ""), ("/", "/")])
async def test_the_asgi_snippet_finds_the_handlers_under_a_root_path(database, root, prefix):
    (snippet,) = (
        block.text for block in blocks(ROOT / "docs/operations/deploying.md") if "django_application" in block.text
    )
    to_django, sent = [], []

    async def django_application(scope, receive, send):
        to_django.append(scope["path"])

    async def send(message):
        sent.append(message)

    greeter = Service("greeter")

    @greeter.handler
    async def greet(ctx: Context) -> None: ...

    names = {"holdfast": import_module("holdfast"), "greeter": greeter}
    names["get_asgi_application"] = lambda: django_application
    import_module("holdfast.asgi")
    exec(snippet, names)  # noqa: S102 - the manual's own code
    for path in ("/holdfast/health", "/orders/holdfast/health"):
        scope = {"type": "http", "method": "GET", "root_path": root, "path": prefix + path, "headers": []}
        await names["application"](scope, None, send)
    await names["handlers"].close()
    assert (sent[0]["status"], to_django) == (200, [f"{prefix}/orders/holdfast/health"])


@pytest.mark.parametrize(
    "options",
    [
        *({"RETRIES": 3}, {"RETRY": 3}, {"CONCURRENCY": 0}, {"DATABASE": "x"}, {"RETENTION": "x"}, {"SERVICE": "a b"}),
        *({"WORKER_GROUPS": groups} for groups in (["render"], {"gpu": "render"}, {"gpu": ["x"]}, {"a b": ["render"]})),
        *({"TIMEOUT": timeout} for timeout in (0, -1, "soon", True)),
        {"WORKER_GROUPS": {"gpu": ["render"], "tpu": ["render"]}},
    ],
)
def test_invalid_backend_options_are_refused_at_the_start(database, options, monkeypatch):
    from django.apps import apps

    monkeypatch.setitem(settings.TASKS["default"], "OPTIONS", options)
    with pytest.raises(ImproperlyConfigured, match=r"TASKS\['default'\]"):
        apps.get_app_config("holdfast").ready()


def test_the_migrations_match_the_models(database):
    call_command("makemigrations", "holdfast", check=True, dry_run=True, verbosity=0)


def test_the_version_changes_with_a_module_that_no_service_imports(shop, tmp_path, monkeypatch):
    from django.apps import apps

    from holdfast.django.discovery import find_services, project_version

    monkeypatch.setattr(apps.get_app_config("shop"), "path", str(tmp_path))
    versions = []
    for source in ("x = 1", "x = 2", "x = 1"):
        (tmp_path / "receivers.py").write_text(source)
        versions.append(project_version(find_services()))
    assert versions[0] == versions[2] != versions[1]
