"""A thread that one test leaves behind has ended when the next test begins."""

import os
import subprocess
import sys

import pytest

from tests.repository.sources import ROOT

TESTS = """
import threading, time, pytest
from holdfast import RetryPolicy, Service, TerminalError
from holdfast.testing import SyncEngine

gate, ledger, service = threading.Event(), [], Service("shop")

@pytest.fixture(autouse=True)
def opens_gate():
    yield
    gate.set()

def charge():
    gate.wait()
    time.sleep(0.1)
    ledger.append("charge")

@service.handler
async def pay(ctx) -> None:
    await ctx.step(timeout=0.01, retry=RetryPolicy(max_attempts=1))(charge)

def test_that_leaves_a_thread():
    with SyncEngine([service]) as engine, pytest.raises(TerminalError):
        engine.call(pay)

def test_that_follows():
    assert ledger == ["charge"]
"""


@pytest.mark.slow
def test_the_next_test_begins_after_the_thread_of_a_step_that_has_timed_out(tmp_path):
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "conftest.py").write_text("from tests.busy_threads import wait_for_busy_threads")
    (tmp_path / "test_it.py").write_text(TESTS)
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest"]
    run = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=200)
    assert run.returncode == 0, run.stdout
