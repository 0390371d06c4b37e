"""The README's script survives `kill -9`."""

import signal
import subprocess
import sys

import pytest

from tests.repository.documents import blocks
from tests.repository.sources import ROOT

# Only `print` is replaced, so that the kill hits the same step however slow the machine is.
KILLED_IN_MARCH = """
import os, runpy, signal

def print_and_die(text):
    print(text)
    if text == "counting month 3":
        os.kill(os.getpid(), signal.SIGKILL)

runpy.run_path("report.py", {"print": print_and_die}, "__main__")
"""


@pytest.mark.slow(20)
def test_the_script_continues_with_the_step_in_which_it_was_killed(tmp_path, monkeypatch, capfd):
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    [script] = [block.text for block in blocks(ROOT / "README.md") if block.argument == "report.py"]
    (tmp_path / "report.py").write_text(script)

    def run(*arguments):
        command = [sys.executable, "-u", *arguments]
        ended = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True, timeout=120, check=False)
        return ended.returncode, ended.stdout.splitlines()

    months = [f"counting month {month}" for month in range(1, 13)]
    assert run("-c", KILLED_IN_MARCH) == (-signal.SIGKILL, months[:3])
    assert run("report.py") == (0, [*months[2:], "780"])
    (said,) = capfd.readouterr().err.splitlines()
    assert said.startswith("reports/yearly continues inv_")
