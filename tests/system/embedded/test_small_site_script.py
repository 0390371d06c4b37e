"""The script of docs/operations/small-site.md works on a folder that already has the app's version."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.repository.documents import blocks
from tests.tools import ROOT

SECONDS_MAX = 90


def run(script: str, folder: Path) -> str:
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    with subprocess.Popen(
        ["bash", "-euc", script], cwd=folder, env=environment, stdout=subprocess.PIPE, text=True, process_group=0
    ) as shell:
        try:
            printed, _ = shell.communicate(timeout=SECONDS_MAX)
        finally:
            if shell.returncode != 0:  # The script has left its background process running.
                os.killpg(shell.pid, signal.SIGKILL)
    assert shell.returncode == 0
    return printed


@pytest.mark.slow(15)
def test_the_script_works_at_a_second_start(tmp_path: Path) -> None:
    program, script, output = blocks(ROOT / "docs/operations/small-site.md")[:3]
    (tmp_path / program.argument).write_text(program.text)
    log = tmp_path / "jobs.log"

    for verb in ("registered", "joined"):
        assert run(script.text, tmp_path) == output.text
        assert f"{verb} version" in log.read_text()
        log.unlink()  # A script must not pass by finding the line of the first start.
