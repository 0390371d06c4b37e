"""Each test is in exactly one tier, CI runs each tier once, and only `make tools` installs programs."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.repository.sources import ROOT
from tests.tiers import PARTS, SLOW_FILES, SLOW_FOLDERS, TIERS, part_of

TESTS = """
import pytest
from tests.tools import tool

def test_plain(): ...

def test_unmarked():
    tool("nginx")

@pytest.mark.slow
def test_slow(): ...

@pytest.mark.needs("keycloak")
def test_not_in_ci(): ...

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
    found = re.findall(r"^tests/(\w+)/test_it.py::test_(\S+) ([A-Z]+)", done.stdout, re.MULTILINE)
    return {f"{folder} {name}": outcome for folder, name, outcome in found}


@pytest.mark.slow
@pytest.mark.long
def test_the_tiers_partition_the_tests(tmp_path: Path) -> None:
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "openssl").touch(0o755)
    for folder in ("ui", "ui_like", "lint", "system"):
        (tmp_path / "tests" / folder).mkdir(parents=True)
        (tmp_path / "tests" / folder / "test_it.py").write_text(TESTS)
    quick, lint, slow, long = (outcomes(tmp_path, "--tier", tier) for tier in TIERS)
    assert sorted([*quick, *lint, *slow, *long]) == sorted(outcomes(tmp_path))
    assert quick == {"ui_like plain": "PASSED", "ui_like unmarked": "FAILED"}
    assert long == {f"{folder} long": "PASSED" for folder in ("ui", "ui_like", "lint", "system")}
    assert {name.split()[0] for name in lint} == {"lint"}
    for tier, whole in (("slow", slow), ("long", long)):
        parts = [outcomes(tmp_path, "--tier", tier, "--part", part) for part in PARTS[tier]]
        assert sorted(name for part in parts for name in part) == sorted(whole)
        assert whole not in parts
    assert outcomes(tmp_path, "--tier", "slow", "--part", "mistyped") == {}
    assert (slow["ui_like present"], slow["ui_like missing"]) == ("PASSED", "SKIPPED")
    assert slow["ui_like not_in_ci"] == "ERROR"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("folder", "tier", "mark", "option"),
    [
        ("ui", "slow", "@pytest.mark.sampled(3)", 1),
        ("log", "quick", "@pytest.mark.sampled(3)", 2),
        ("ui", "slow", "", 3),
    ],
    ids=["slow", "quick", "option"],
)
def test_the_long_tier_has_the_cases_that_a_sample_leaves_out(
    folder: str, tier: str, mark: str, option: int, tmp_path: Path
) -> None:
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "tests" / folder).mkdir(parents=True)
    (tmp_path / "tests" / folder / "test_it.py").write_text(
        f"import pytest\n{mark}\n@pytest.mark.parametrize('n', range(5))\ndef test_case(n): ..."
    )
    for selected, cases in ((tier, (1, 4)), ("long", (0, 2, 3))):
        found = outcomes(tmp_path, "--tier", selected, f"--sampled={option}")
        assert list(found) == [f"{folder} case[{case}]" for case in cases]


def test_the_slow_folders_exist() -> None:
    assert [folder for folder in SLOW_FOLDERS if not (ROOT / folder).is_dir()] == []


def test_the_slow_files_exist() -> None:
    assert [file for file in SLOW_FILES if not (ROOT / file).is_file()] == []


def test_the_nightly_workflow_has_a_job_for_each_long_part() -> None:
    job = yaml.safe_load((ROOT / ".github/workflows/nightly.yml").read_text())["jobs"]["test"]
    assert job["strategy"]["matrix"]["part"] == list(PARTS["long"])


@pytest.mark.parametrize("tier", PARTS)
def test_the_parts_of_a_tier_cover_every_file_and_are_documented(tier: str) -> None:
    files = [file.relative_to(ROOT) for file in (ROOT / "tests").rglob("test_*.py")]
    assert {part_of(file, tier) for file in files} == set(PARTS[tier])
    paths = [path for paths in PARTS[tier].values() for path in paths]
    assert [path for path in paths if not (ROOT / path).exists() or paths.count(path) > 1] == []
    assert ", ".join(f"`{name}`" for name in PARTS[tier]) in (ROOT / "CONTRIBUTING.md").read_text()


def commands_of(*targets: str) -> str:
    """Return what make would run in a new checkout."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "MFLAGS", "PART"))}
    command = ["make", "--dry-run", "--always-make", f"PYTHON={sys.executable}", *targets]
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=True).stdout


def test_ci_and_test_all_run_each_check_once_before_the_whole_slow_tier() -> None:
    in_ci = re.findall(r"^make (\S+)", (ROOT / ".ci" / "run").read_text(), re.MULTILINE)
    assert in_ci[1:3] == ["toolbox", "test"]
    for targets in (in_ci, ["test-all"]):
        commands = commands_of(*targets)
        assert re.findall(r"\.venv/bin/python .*--tier (\w+)", commands) == ["quick", "lint", "slow"]
        before, after = commands.split('--tier slow --part="" ')
        for check in ("bin/mypy", "ruff check", "ruff format", "--tier lint"):
            assert (before.count(check), after.count(check), commands_of("lint").count(check)) == (1, 0, 1), check


def test_only_make_tools_installs_programs() -> None:
    installer = "tests.toolbox install"
    assert f"{installer} \n" in commands_of("tools")
    assert f"{installer} --long" in commands_of("tools-long")
    assert installer not in commands_of("test-all", "test-long", "test-oldest", "newest-frameworks", "screenshots")


def test_make_test_installs_only_the_extra_of_the_quick_tests() -> None:
    assert set(re.findall(r"--editable (\S+)", commands_of("test"))) == {"'.[quick-tests]'"}


@pytest.mark.parametrize("target", ["quick-tier", "test-slow", "test-long"])
def test_a_tier_runs_again_beside_the_report_of_its_last_run(target: str, tmp_path: Path) -> None:
    """Before pytest knows an option, it takes a value that names a file for a test, and skips `tests/conftest.py`."""
    arguments = shlex.split(commands_of(target).partition(" -m pytest ")[2].splitlines()[0])
    (tmp_path / "pytest.ini").write_text("[pytest]\ntestpaths = tests\n")
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests" / "conftest.py").write_text("raise SystemExit(42)")
    report = tmp_path / arguments[-1].rpartition("=")[2]
    report.parent.mkdir()
    report.touch()
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", *arguments]
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 42, result.stderr
