"""In their strictest mode, type checkers accept correct user code and find every mistake in wrong code."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

TYPED = Path(__file__).parent / "typed"
MARK = "# wrong"
SECONDS_MAX = 900

pytestmark = [pytest.mark.slow(40), pytest.mark.timeout(SECONDS_MAX + 30)]


@pytest.fixture
def program(tmp_path: Path) -> Path:
    """A user's project with two files and holdfast installed. None of this repository's settings apply to it."""
    shutil.copy(TYPED / "user_code.py", tmp_path / "user_code.py")
    shutil.copy(TYPED / "wrong_code.txt", tmp_path / "wrong_code.py")
    return tmp_path


def marked_lines() -> set[int]:
    lines = (TYPED / "wrong_code.txt").read_text().splitlines()
    return {number for number, line in enumerate(lines, 1) if MARK in line}


def check(command: list[str], folder: Path) -> str:
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=SECONDS_MAX, check=False)
    assert done.returncode == 1, f"{command} ended with {done.returncode}: {done.stdout}\n{done.stderr}"
    return done.stdout


def test_mypy_strict_accepts_good_code_and_finds_every_mistake(program: Path) -> None:
    output = check([sys.executable, "-m", "mypy", "--strict", "user_code.py", "wrong_code.py"], program)
    found = re.findall(r"^(\w+)\.py:(\d+): error: (.*)$", output, re.MULTILINE)
    assert [f"{line}: {message}" for name, line, message in found if name == "user_code"] == []
    assert {int(line) for name, line, _ in found if name == "wrong_code"} == marked_lines()


def test_pyright_strict_accepts_good_code_and_finds_every_mistake(program: Path) -> None:
    if shutil.which("node") is None:
        pytest.skip("pyright runs on node.js, which is not installed here (it would have to be downloaded)")
    environment = Path(sys.prefix)
    settings = {"typeCheckingMode": "strict", "venvPath": str(environment.parent), "venv": environment.name}
    (program / "pyrightconfig.json").write_text(json.dumps(settings))
    report = json.loads(check([sys.executable, "-m", "pyright", "--outputjson"], program))
    found = [
        (Path(item["file"]).stem, item["range"]["start"]["line"] + 1, item["message"])
        for item in report["generalDiagnostics"]
        if item["severity"] == "error"
    ]
    assert [f"{line}: {message}" for name, line, message in found if name == "user_code"] == []
    assert {line for name, line, _ in found if name == "wrong_code"} == marked_lines()


def test_the_sdk_itself_is_clean_under_pyright() -> None:
    """Many users' editors run pyright's strict mode over the SDK. mypy checks it with the rest of the repository."""
    if shutil.which("node") is None:
        pytest.skip("pyright runs on node.js, which is not installed here (it would have to be downloaded)")
    root = Path(__file__).parents[2]
    done = subprocess.run(
        [sys.executable, "-m", "pyright", "--pythonpath", sys.executable, "--pythonversion", "3.11"],
        cwd=root,
        capture_output=True,
        text=True,
        timeout=SECONDS_MAX,
        check=False,
    )
    assert done.returncode == 0, done.stdout[-4000:]
