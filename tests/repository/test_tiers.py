"""Each test is in exactly one tier, CI runs each tier once, and only `make tools` installs programs."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.repository.sources import ROOT
from tests.tiers import SLOW_FOLDERS, TIERS

TESTS = """
import pytest
from tests.tools import tool

def test_plain(): ...

def test_unmarked():
    tool("nginx")

@pytest.mark.slow
def test_slow(): ...

@pytest.mark.needs("openssl")
def test_present(): ...

@pytest.mark.needs("openssl", "promtool")
def test_missing(): ...

@pytest.mark.slow
@pytest.mark.long
@pytest.mark.needs("openssl")
def test_long(): ...
"""


def outcomes(project: Path, *options: str) -> dict[str, str]:
    """Return the outcome of each test that runs, on a machine whose only program is openssl."""
    environment = {"PATH": str(project), "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    plugins = ["-p", "tests.tiers", "-p", "tests.tools"]
    command = [sys.executable, "-m", "pytest", "-v", "--import-mode=importlib", *plugins, *options]
    done = subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True, timeout=100)
    found = re.findall(r"^tests/(\w+)/test_it.py::test_(\w+) ([A-Z]+)", done.stdout, re.MULTILINE)
    return {f"{folder} {name}": outcome for folder, name, outcome in found}


@pytest.mark.slow
def test_the_tiers_partition_the_tests(tmp_path: Path) -> None:
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "openssl").touch(0o755)
    for folder in ("ui", "ui_like"):
        (tmp_path / "tests" / folder).mkdir(parents=True)
        (tmp_path / "tests" / folder / "test_it.py").write_text(TESTS)
    quick, slow, long = (outcomes(tmp_path, "--tier", tier) for tier in TIERS)
    assert sorted([*quick, *slow, *long]) == sorted(outcomes(tmp_path))
    assert quick == {"ui_like plain": "PASSED", "ui_like unmarked": "FAILED"}
    assert long == {"ui long": "PASSED", "ui_like long": "PASSED"}
    assert (slow["ui_like present"], slow["ui_like missing"]) == ("PASSED", "SKIPPED")


def test_the_slow_folders_exist() -> None:
    assert [folder for folder in SLOW_FOLDERS if not (ROOT / folder).is_dir()] == []


def commands_of(*targets: str) -> str:
    """Return what make would run in a new checkout."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "MFLAGS"))}
    command = ["make", "--dry-run", "--always-make", f"PYTHON={sys.executable}", *targets]
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=True).stdout


def test_ci_and_test_all_run_the_quick_and_the_slow_tier_once() -> None:
    in_ci = re.findall(r"^make (\S+)", (ROOT / ".ci" / "run").read_text(), re.MULTILINE)
    assert in_ci[:2] == ["tools", "test"]
    for targets in (in_ci, ["test-all"]):
        commands = commands_of(*targets)
        assert re.findall(r"--tier (\w+)", commands) == ["quick", "slow"]
        assert (commands.count("bin/mypy"), commands.count("mkdocs build")) == (1, 1)


@pytest.mark.parametrize("installer", ["install-tools.sh", "micromamba create", "npm install"])
def test_only_make_tools_installs_programs(installer: str) -> None:
    assert installer in commands_of("tools")
    assert installer not in commands_of("test-all", "test-long", "test-newest", "newest-frameworks", "screenshots")
