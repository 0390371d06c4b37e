"""Only a test that failed keeps its large files."""

import os
import subprocess
import sys

from tests.repository.sources import ROOT

TESTS = """
import pytest

@pytest.mark.parametrize("name", ["first", "failed", "last"])
def test_writes(tmp_path, name):
    (tmp_path / "journal").mkdir()
    (tmp_path / "journal" / f"{name}.wal").write_bytes(bytes(1 << 20))
    (tmp_path / f"{name}.log").write_text("started")
    assert name != "failed"
"""


def test_a_test_that_passed_keeps_only_its_small_files(tmp_path):
    (tmp_path / "test_functions.py").write_text(TESTS)
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    environment.pop("PYTEST_ADDOPTS", None)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.disk_space", "--basetemp", "base"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=100)
    assert done.stdout.splitlines()[-1].startswith("1 failed, 2 passed"), done.stdout
    left = {name for _, _, names in os.walk(tmp_path / "base") for name in names}
    assert left == {"failed.wal", "first.log", "failed.log", "last.log"}
