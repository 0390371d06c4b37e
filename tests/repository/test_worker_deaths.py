"""The end of pytest's output says why a worker has died."""

import os
import subprocess
import sys

import pytest

from tests.repository.sources import ROOT

TESTS = """
import asyncio, contextlib, logging, os, resource, signal, threading, pytest

@contextlib.asynccontextmanager
async def serving():
    yield
    await drain()

async def drain():
    logging.warning("waiting for a node")
    await asyncio.Event().wait()

async def serve():
    async with serving():
        pass

def give_up():
    os._exit(7)

@pytest.mark.timeout(3, method="thread")
def test_hang():
    asyncio.run(serve())

def test_segfault():
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    signal.raise_signal(signal.SIGSEGV)

def test_exit():
    threading.Thread(target=give_up).start()
    threading.Event().wait()

def test_kill():
    signal.raise_signal(signal.SIGKILL)
"""
EXPECTED = {
    "test_hang": ["waiting for a node", "< test_hang test_it.py", "< drain test_it.py:11 < serving", "has timed out"],
    "test_segfault": ["in test_segfault", "Fatal Python error: Segmentation fault", "signal 11"],
    "test_exit": ["< test_exit test_it.py", "os._exit was called in give_up test_it.py:18", "status 7"],
    "test_kill": ["signal 9"],
}


@pytest.mark.slow
@pytest.mark.long
def test_the_summary_explains_a_timeout_a_fatal_signal_an_exit_and_a_kill(tmp_path):
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "test_it.py").write_text(TESTS)
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "CI": "true"}
    command = [sys.executable, "-m", "pytest", "-p", "xdist", "-n", "1", "-p", "timeout", "-p", "tests.worker_deaths"]
    run = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=200)
    failures = run.stdout.partition("short test summary info")[2].split("FAILED test_it.py::")[1:]
    reports = {each.split()[0]: each for each in failures}
    missing = [(name, part) for name, parts in EXPECTED.items() for part in parts if part not in reports.get(name, "")]
    assert not missing, run.stdout
