"""Ctrl-C reaches a script's whole process group. A step whose child it has ended is not recorded."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.waiting import eventually

pytestmark = pytest.mark.slow
SCRIPT = str(Path(__file__).with_name("converting_script.py"))
REPEATED = ("recorded", ["began", "began", "finished"])
UNDISTURBED = ("recorded", ["began", "finished"])
UNKNOWN = ("unknown", ["began"])


class Terminal:
    def __init__(self, folder):
        self.folder = folder
        self.log = folder / "log"
        self.process = None
        (folder / "hold").touch()

    def start(self, block, names):
        with self.log.open("a") as log:
            command = [sys.executable, SCRIPT, block, *names]
            self.process = subprocess.Popen(command, cwd=self.folder, stderr=log, start_new_session=True)
        eventually(lambda: all(map(self.notes, names)), "the children begin", seconds=120)

    def notes(self, name):
        return (self.folder / name).read_text().split() if (self.folder / name).exists() else []

    def press_ctrl_c(self, discarded):
        os.killpg(self.process.pid, signal.SIGINT)
        eventually(lambda: self.log.read_text().count("is not recorded") == discarded, "the steps end", seconds=60)
        (self.folder / "hold").unlink()

    def outcomes(self):
        assert self.process.wait(120) == 0, self.log.read_text()
        results = json.loads((self.folder / "results").read_text())
        return {name: (result, self.notes(name)) for name, result in results.items()}


@pytest.fixture
def terminal(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    yield (terminal := Terminal(tmp_path))
    (tmp_path / "hold").unlink(missing_ok=True)
    if terminal.process.poll() is None:
        os.killpg(terminal.process.pid, signal.SIGKILL)
        terminal.process.wait()


MANY = dict.fromkeys(
    ("plain", "raising", "asynchronous", "spawned", "forked", "with_progress", "in_transaction"), REPEATED
)
MANY |= {"at_most_once": UNKNOWN, "own_session": UNDISTURBED, "ended_earlier": UNDISTURBED}


@pytest.mark.parametrize(
    ("block", "expected"),
    [
        ("sync", MANY),
        ("async", {"asynchronous": REPEATED, "plain": REPEATED}),
        pytest.param("late", {"in_pool": REPEATED}, marks=pytest.mark.long),
    ],
)
def test_the_next_run_repeats_only_the_interrupted_steps(terminal, block, expected):
    terminal.start(block, expected)
    terminal.press_ctrl_c(discarded=sum(each is not UNDISTURBED for each in expected.values()))
    assert terminal.process.wait(120) == -signal.SIGINT
    terminal.start(block, expected)
    assert terminal.outcomes() == expected


@pytest.mark.parametrize(
    "expected",
    [{"in_pool": REPEATED, "at_most_once": UNKNOWN}, pytest.param({"system": REPEATED}, marks=pytest.mark.long)],
)
def test_a_script_that_stays_keeps_its_signal_handler_and_repeats_the_step(terminal, expected):
    terminal.start("stays", expected)
    terminal.press_ctrl_c(discarded=len(expected))
    assert terminal.outcomes() == expected
    assert (terminal.folder / "handled").exists() is ("system" not in expected), "only os.system hides the signal"


@pytest.mark.long
def test_an_interrupted_step_that_outlasts_the_shutdown_deadline_uses_no_attempt(terminal):
    terminal.start("sync", ["outlasting"])
    os.killpg(terminal.process.pid, signal.SIGINT)
    assert terminal.process.wait(120) == -signal.SIGINT
    (terminal.folder / "hold").unlink()
    terminal.start("sync", ["outlasting"])
    assert terminal.outcomes() == {"outlasting": REPEATED}
