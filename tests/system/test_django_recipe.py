"""Follows the recipe in docs/integrations/django.md from an empty folder."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import django
import pytest

from examples.demo.processes import Process
from tests.repository.documents import blocks
from tests.repository.sources import ROOT
from tests.waiting import eventually


@pytest.mark.slow
@pytest.mark.long
def test_the_recipe_runs_a_handler_and_a_task(request, tmp_path):
    shown = [
        block.text for block in blocks(ROOT / "docs/integrations/django.md") if Path(__file__).name in block.argument
    ]
    create, services, start, send, backend, tasks, enqueue, tests = shown
    folder = tmp_path / "project"
    folder.mkdir()
    environment = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}

    def run(script):
        return subprocess.check_output(
            ["sh", "-ec", script], cwd=folder, env={**os.environ, **environment}, timeout=100
        )

    run(create)
    (folder / "shop/services.py").write_text(services)
    with (folder / "mysite/settings.py").open("a") as settings:
        settings.write(backend)
    package = "django.tasks" if django.VERSION >= (6,) else "django_tasks"
    (folder / "shop/tasks.py").write_text(tasks.replace("django.tasks", package))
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
