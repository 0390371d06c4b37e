"""With CI=true, a test that is skipped for a missing tool fails."""

import os
import subprocess
import sys

import pytest

from tests.repository.sources import ROOT

TESTS = """
import pytest
from tests.skips import needs_privileges

@pytest.fixture
def database():
    pytest.skip("PostgreSQL is not installed")

def test_skipped_by_its_fixture(database): ...

def test_skipped_in_its_body():
    pytest.skip("node is not installed")

@pytest.mark.skipif(False, reason="applies everywhere")
def test_skipped_although_its_mark_does_not_apply():
    pytest.skip("node is not installed")

@pytest.mark.skipif(True, reason="for another platform")
def test_for_another_platform(): ...

def test_for_root():
    needs_privileges("mounting needs root")
"""


@pytest.mark.parametrize(("ci", "summary"), [("true", "2 failed, 2 skipped, 2 errors"), ("", "6 skipped")])
def test_only_skips_for_the_platform_or_for_privileges_pass_in_ci(tmp_path, ci, summary):
    (tmp_path / "test_functions.py").write_text(TESTS)
    (tmp_path / "test_module.py").write_text("import pytest\npytest.importorskip('no_such_package')\n")
    environment = {**os.environ, "CI": ci, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    environment.pop("PYTEST_ADDOPTS", None)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.skips", "--continue-on-collection-errors"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=100)
    assert done.stdout.splitlines()[-1].startswith(summary), done.stdout
