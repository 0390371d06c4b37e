"""`holdfast.django` with a real node, worker, outbox reader and PostgreSQL. The test process acts as the web server."""

from __future__ import annotations

import sys
from datetime import UTC, datetime, timedelta
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import django
import pytest
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import connections, transaction
from django.test import override_settings

from examples.demo.processes import Process, wait_until_healthy
from holdfast import SyncClient, TerminalError
from holdfast.django import outbox
from tests.cluster.real_node import RealNode
from tests.system.site import create
from tests.system.sources import postgres
from tests.waiting import eventually

pytestmark = pytest.mark.slow

PROJECT = "tests.system.django_project"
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
        with SyncClient(address, codec=settings.HOLDFAST_CODEC()) as client:
            yield SimpleNamespace(
                client=client,
                worker=site.endpoints[0],
                node=RealNode(site.directory, site.node, grpc=site.port + 1),
                services=import_module(f"{PROJECT}.shop.services"),
                tasks=import_module(f"{PROJECT}.shop.tasks"),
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


def test_a_task_whose_worker_is_replaced_runs_again_on_the_new_version(shop, tmp_path):
    result = reaches(shop.tasks.wait_for.enqueue(str(tmp_path / "go")), "RUNNING")
    shop.worker.kill()
    (tmp_path / "go").touch()
    shop.worker.environment = {**shop.worker.environment, "HOLDFAST_VERSION": "next"}
    shop.worker.start()
    assert reaches(result, "SUCCESSFUL").attempts == 2


def test_cancelling_a_running_task_fails_it(shop, tmp_path):
    result = reaches(shop.tasks.wait_for.enqueue(str(tmp_path / "go")), "RUNNING")
    (invocation,) = shop.client.find(task_id=result.id)
    shop.client.cancel(invocation.id)
    try:
        assert issubclass(reaches(result, "FAILED").errors[0].exception_class, TerminalError)
    finally:
        (tmp_path / "go").touch()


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


@pytest.mark.parametrize(
    "options",
    [{"RETRIES": 3}, {"RETRY": 3}, {"CONCURRENCY": 0}, {"DATABASE": "x"}, {"RETENTION": "x"}, {"SERVICE": "a b"}],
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
