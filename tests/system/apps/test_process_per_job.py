"""Runs the manual's recipes for a process per job, with shorter times, less memory and two processes."""

import json
import os
import shlex
import subprocess
import sys
from datetime import datetime
from pathlib import Path

import django
import pytest

from benchmarks.harness.processes import Process
from holdfast import SyncClient, TerminalError
from tests.cluster.workers.test_supervised_processes import has_exited
from tests.repository.documents import blocks
from tests.repository.sources import ROOT
from tests.waiting import eventually

SMALLER = {'"5m"': '"8s"', "10s": "500ms", "1GiB": "140MiB", "processes=4": "processes=2", "processes 4": "processes 2"}
CUSTOMERS = ["ada", "bob", "cy", "dee", "eve", "flo"]
TASKS = """
import ctypes, os, time
from pathlib import Path

figure, leaked = [], []

def make_report(customer):
    is_first = not Path(customer).exists()
    with open(customer, "a") as file:
        print(os.getpid(), file=file)
    figure[:] = [customer]
    time.sleep(0.1)
    if customer == "hangs":
        time.sleep(200)
    elif customer == "holds":
        ctypes.PyDLL(None).sleep(200)
    elif customer == "crashes" and is_first:
        os._exit(9)
    elif customer == "leaks":
        leaked.extend(b"x" * (1 << 20) for _ in range(120))
    elif customer == "raises":
        raise ValueError(customer)
    return figure[0]
"""
ENQUEUE = """
import json, time
from mysite.tasks import make_report
results = {{name: make_report.enqueue(name) for name in {names}}}
while not all(result.refresh() or result.is_finished for result in results.values()):
    time.sleep(0.3)
print(json.dumps({{
    name: [error.exception_class.__name__ for error in result.errors] or result.return_value
    for name, result in results.items()
}}))
"""


def recipe(page):
    texts = [block.text for block in blocks(ROOT / page) if Path(__file__).name in block.argument]
    for shown, used in SMALLER.items():
        texts = [text.replace(shown, used) for text in texts]
    return texts


def executions(folder, customer):
    return [int(pid) for pid in (folder / customer).read_text().split()]


@pytest.fixture
def variables(running):
    address = f"127.0.0.1:{running.port + 1}"
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    return {"PATH": path, "HOLDFAST_CONNECT": address, "HOLDFAST_ADDRESS": address}


@pytest.fixture
def start(variables, tmp_path):
    started = []

    def start(name, command):
        started.append(Process(name, shlex.split(command), tmp_path / f"{name}.log", variables, tmp_path))
        started[-1].start()
        return started[-1]

    yield start
    for process in started:
        process.stop()
        print(process.log.read_text())


@pytest.mark.slow(15)
def test_the_recipe_for_celerys_tasks(start, variables, tmp_path):
    (tmp_path / "tasks.py").write_text(TASKS)
    (tmp_path / "app.py").write_text(*recipe("docs/start/coming-from.md"))
    worker = start("worker", "python app.py")
    eventually(lambda: "registered" in worker.log.read_text(), "the worker serves", process=worker)
    lost = ["hangs", "holds", "crashes"]
    with SyncClient(variables["HOLDFAST_ADDRESS"]) as client:
        jobs = {name: client.send_by_name("reports", "report", name) for name in [*lost, "raises", "leaks", *CUSTOMERS]}
        assert [jobs[name].result() for name in ["leaks", *CUSTOMERS]] == ["leaks", *CUSTOMERS]
        for name in lost:
            with pytest.raises(TerminalError, match="is unknown"):
                jobs[name].result()
        with pytest.raises(TerminalError, match="ValueError"):
            jobs["raises"].result()
    eventually(lambda: all(has_exited(*executions(tmp_path, name)) for name in [*lost, "leaks"]), "they are replaced")
    assert {len(executions(tmp_path, name)) for name in jobs} == {1}


@pytest.fixture
def run_tasks(start, variables, tmp_path):
    """Return a function that runs tasks in a new project, and returns the result or the errors of each."""

    def python(*arguments):
        return subprocess.check_output([sys.executable, *arguments], cwd=tmp_path, timeout=200)

    def run_tasks(names, further_settings=""):
        backend, worker = recipe("docs/integrations/django.md")
        python("-m", "django", "startproject", "mysite", ".")
        with (tmp_path / "mysite/settings.py").open("a") as settings:
            settings.write(f"INSTALLED_APPS += ['holdfast.django']\n{backend}\n{further_settings}")
        package = "django.tasks" if django.VERSION >= (6,) else "django_tasks"
        (tmp_path / "mysite/tasks.py").write_text(TASKS.replace("def ", f"from {package} import task\n@task\ndef "))
        python("manage.py", "migrate")
        start("worker", worker)
        start("outbox", "holdfast outbox db.sqlite3")
        return json.loads(python("manage.py", "shell", "-v0", "-c", ENQUEUE.format(names=names)))

    return run_tasks


@pytest.mark.slow(40)
@pytest.mark.long
def test_the_recipe_for_django(run_tasks, tmp_path):
    failures = {"hangs": ["TimeoutError"], "holds": ["TimeoutError"], "raises": ["ValueError"]}
    expected = failures | {name: name for name in ["crashes", "leaks", *CUSTOMERS]}
    assert run_tasks(list(expected)) == expected
    counts = {name: len(executions(tmp_path, name)) for name in expected}
    assert counts == dict.fromkeys(expected, 1) | {"holds": 3, "crashes": 2}
    eventually(lambda: all(has_exited(*executions(tmp_path, name)) for name in ["hangs", "leaks"]), "they are replaced")


@pytest.mark.slow(30)
@pytest.mark.long
def test_a_task_that_has_timed_out_is_retried_after_its_process(run_tasks, variables, tmp_path):
    variables["HOLDFAST_REPLACE_HUNG_AFTER"] = "6s"  # A retry that did not wait would begin within this time.
    retry = "import holdfast\nTASKS['default']['OPTIONS']['RETRY'] = holdfast.RetryPolicy(0.001, max_attempts=2)"
    assert run_tasks(["hangs"], retry) == {"hangs": ["TimeoutError"] * 2}
    first, second = executions(tmp_path, "hangs")
    assert first != second
    log = (tmp_path / "worker.log").read_text()
    assert "still runs" not in log
    retired = next(line for line in log.splitlines() if f"{first} has a hung thread" in line)
    retired_at = datetime.strptime(f"{retired[:23]}Z", "%Y-%m-%d %H:%M:%S,%f%z")  # The project's time zone is UTC.
    assert retired_at.timestamp() - 0.05 < (tmp_path / "hangs").stat().st_mtime
