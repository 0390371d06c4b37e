"""Follows the recipe in docs/integrations/django.md from an empty folder."""

import os
import re
import shlex
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import django
import pytest

from benchmarks.harness.processes import Process
from tests.repository.documents import blocks
from tests.repository.sources import ROOT
from tests.waiting import eventually

SYNC_TASK = """
import os

@task
def sync(name, needs="."):
    os.stat(needs)
    User.objects.update_or_create(username=name, defaults={"first_name": "x"})
"""
BURST = """
from shop.tasks import sync
for number in range(50):
    sync.enqueue(f"user {number}")
print([sync.enqueue(name, needs="repaired").id for name in "abc"][0])
"""
OWN_TASKS = """
from shop.services import clear_sessions, deactivate
clear_sessions.send().result()
deactivate.send(1).result()
print(User.objects.get(pk=1).is_active)
"""
LISTS = """
import json
from django.test import RequestFactory
from shop.views import jobs
for name, method in ("ada", "POST"), ("a", "POST"), ("ada", "POST"), ("b", "GET"):
    request = RequestFactory().generic(method, "/")
    request.user = User.objects.get(username=name)
    Job.objects.create(user=request.user, result_id="expired")
    print(len(json.loads(jobs(request).content)))
"""


@pytest.mark.slow
@pytest.mark.long
def test_the_recipe_runs_handlers_and_tasks(request, tmp_path):
    shown = [
        block.text for block in blocks(ROOT / "docs/integrations/django.md") if Path(__file__).name in block.argument
    ]
    create, services, start, send, own_tasks, backend, tasks, enqueue, models, views, reset, periodic, tests = shown
    folder = tmp_path / "project"
    folder.mkdir()
    environment = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}

    def run(script):
        return subprocess.check_output(
            ["sh", "-ec", script], cwd=folder, env={**os.environ, **environment}, timeout=100
        )

    run(create)
    (folder / "shop/services.py").write_text(services + own_tasks + periodic)
    with (folder / "mysite/settings.py").open("a") as settings:
        settings.write(backend)
    package = "django.tasks" if django.VERSION >= (6,) else "django_tasks"
    (folder / "shop/tasks.py").write_text(tasks.replace("django.tasks", package) + SYNC_TASK)
    (folder / "shop/models.py").write_text(models)
    (folder / "shop/views.py").write_text(views.replace("django.tasks", package))
    run("python manage.py makemigrations && python manage.py migrate")
    (folder / "shop/tests.py").write_text(tests)
    assert b"Ran 1 test" in run("python manage.py test 2>&1")
    worker = Process("worker", shlex.split(start), tmp_path / "worker.log", environment, folder)
    request.addfinalizer(worker.stop)
    worker.start()
    run(send)
    eventually(
        lambda: "activated user 1" in (tmp_path / "worker.log").read_text(), "the handler has run", process=worker
    )
    assert run(enqueue) == b"1\n"
    assert "serving accounts, django-tasks.default" in (tmp_path / "worker.log").read_text()
    assert "transaction_mode" not in (tmp_path / "worker.log").read_text()

    def statuses():
        with closing(sqlite3.connect(folder / "db.sqlite3", timeout=60)) as database:
            return dict(database.execute("SELECT status, count(*) FROM holdfast_taskrecord GROUP BY status"))

    def reach(**counts):
        eventually(lambda: statuses() == counts, f"the tasks are {counts}", process=worker)

    result_id = run(f"python manage.py shell -v 0 -c {shlex.quote(BURST)}").decode().strip()
    reach(SUCCESSFUL=51, FAILED=3)
    (folder / "repaired").touch()
    address, one, many = reset.splitlines()
    failed = run(f"{address}; holdfast invocations list --status failed --json").decode()
    invocation = re.search(r"inv_\w+", failed)[0]
    for command in ("why", "describe"):
        assert (
            f"invocations reset {invocation}" in run(f"{address}; holdfast invocations {command} {invocation}").decode()
        )
    run(f"{address}; RESULT_ID={result_id}; {one}")
    reach(SUCCESSFUL=52, FAILED=2)
    run(f"{address}; {many.replace('count_users', 'sync')}")
    reach(SUCCESSFUL=54)
    run(f"{address}; holdfast schedules run-now accounts/nightly")
    reach(SUCCESSFUL=55)
    assert run(f"{address}; python manage.py shell -v 0 -c {shlex.quote(OWN_TASKS)}") == b"False\n"
    assert run(f"python manage.py shell -v 0 -c {shlex.quote(LISTS)}").split() == [b"1", b"1", b"2", b"0"]
