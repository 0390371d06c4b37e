"""`make test-frozen` selects what a branch has changed, and freezes only the processes of its tests."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from benchmarks.harness.processes import ROOT
from tests import freezing
from tests.freezing import changed_tests, frozen, is_running
from tests.tools import tool
from tests.waiting import SECONDS_MAX

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")

SOURCE = "LIMIT = 1\ndef test_a(): assert 'a'\nasync def test_b(): assert 'b'\n"
FAILS_WHEN_CONTINUED = """
import signal, time

def test_it():
    freezes = []
    signal.signal(signal.SIGCONT, lambda *_: freezes.append(1))
    for _ in range(600):
        assert not freezes
        time.sleep(0.1)
"""


@pytest.mark.needs("git history")
@pytest.mark.long
def test_the_changes_of_the_branch_are_selected_whether_committed_or_not(tmp_path: Path) -> None:
    def git(*arguments: str) -> None:
        settings = ("-c", "user.name=Ada", "-c", "user.email=ada@example.com", "-c", "commit.gpgsign=false")
        subprocess.run([tool("git history"), *settings, *arguments], cwd=tmp_path, check=True)

    def write(**sources: str) -> None:
        for name, source in sources.items():
            (tmp_path / "tests" / f"test_{name}.py").write_text(source)

    def commit(**sources: str) -> None:
        write(**sources)
        git("add", ".")
        git("commit", "--message", "Change the tests")

    (tmp_path / "tests").mkdir()
    git("init", "--initial-branch", "main")
    commit(**dict.fromkeys(("one", "constant", "comment", "removed", "on_main"), SOURCE))
    git("branch", "work")
    commit(on_main=SOURCE.replace("1", "2"))
    git("switch", "work")
    git("rm", "tests/test_removed.py")
    commit(one="import os\n" + SOURCE.replace("'b'", "os"), added=SOURCE)
    write(constant=SOURCE.replace("1", "2"), comment="# A comment.\n" + SOURCE, untracked=SOURCE)
    assert changed_tests(tmp_path, "main") == [
        "tests/test_added.py",
        "tests/test_constant.py",
        "tests/test_one.py::test_b",
        "tests/test_untracked.py",
    ]


@contextmanager
def family() -> Iterator[list[int]]:
    """Yield the ids of a process and of its two children."""
    script = "sleep 300 & first=$!; sleep 300 & echo $$ $first $!; wait"
    with subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE, start_new_session=True) as parent:
        try:
            assert parent.stdout is not None
            yield [int(each) for each in parent.stdout.readline().split()]
        finally:
            os.killpg(parent.pid, signal.SIGKILL)


@on_linux
def test_only_descendants_freeze_and_one_that_was_stopped_stays_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(freezing, "STOP_SECONDS_MAX", SECONDS_MAX)
    with family() as own, family() as bystanders:
        os.kill(own[2], signal.SIGSTOP)
        with frozen(own[0]):
            assert not any(map(is_running, own))
            assert all(map(is_running, bystanders))
        assert [is_running(each) for each in own] == [True, True, False]


@on_linux
@pytest.mark.slow
@pytest.mark.long
def test_a_test_that_cannot_bear_a_freeze_fails_the_command(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(FAILS_WHEN_CONTINUED)
    command = [sys.executable, "-m", "tests.freezing", "--", "--rootdir", str(tmp_path), str(tmp_path)]
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert (done.returncode, "1 failed" in done.stdout, "round 2" in done.stdout) == (1, True, False), done
