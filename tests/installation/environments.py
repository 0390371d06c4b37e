"""Builds the distributions, and installs them into virtual environments outside the checkout.

pip runs without an index and without the machine's configuration, so an install that needs to look up a name fails.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import tomllib
import venv
from collections.abc import Iterable
from importlib.metadata import Distribution, distribution
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.repository.sources import PACKAGES, ROOT

SERVER_REQUIREMENTS = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
SDK_REQUIREMENTS = ["grpcio", "hpack", "msgspec", "protobuf"]
SECONDS_MAX = 300


def run(*command: object, cwd: Path, check: bool = True, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run a command without the variables that could lead it to the checkout or to an index."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("PIP_", "PYTHON", "GIT_"))}
    environment = inherited | {"PIP_CONFIG_FILE": os.devnull, "GIT_CONFIG_GLOBAL": os.devnull} | variables
    done = subprocess.run(
        list(map(str, command)), cwd=cwd, env=environment, capture_output=True, text=True, timeout=SECONDS_MAX
    )
    assert not check or done.returncode == 0, done.stdout + done.stderr
    return done


def copy_sources(target: Path) -> None:
    """Copy the sources of both distributions, including uncommitted changes."""
    for folder in PACKAGES.values():
        source = folder.parent
        shutil.copytree(source, target / source.name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "CHANGELOG.md", "SECURITY.md", "LICENSE", ".gitignore"):
        shutil.copy(ROOT / name, target)


def commit(directory: Path) -> str:
    """Make a directory a git repository, and return its URL for pip."""
    run("git", "init", "--quiet", cwd=directory)
    run("git", "add", ".", cwd=directory)
    run("git", "-c", "user.name=Test", "-c", "user.email=test@example.com", "commit", "-qm", "Sources", cwd=directory)
    return f"git+{directory.as_uri()}"


def installed_closure(requirements: Iterable[str]) -> dict[str, Distribution]:
    """Return the distributions of the test's own environment that satisfy the requirements, with their dependencies."""
    found: dict[str, Distribution] = {}
    pending = list(requirements)
    while pending:
        requirement = Requirement(pending.pop())
        name = canonicalize_name(requirement.name)
        if name not in found and (requirement.marker is None or requirement.marker.evaluate({"extra": ""})):
            found[name] = distribution(name)
            pending += found[name].requires or []
    return found


def link_installed(requirements: Iterable[str], target: Path) -> None:
    """Make distributions of the test's own environment available in ``target``, which is faster than installing."""
    target.mkdir(parents=True, exist_ok=True)
    for installed in installed_closure(requirements).values():
        for name in {file.parts[0] for file in installed.files} - {"..", "__pycache__"}:
            if not (target / name).exists():
                (target / name).symlink_to(installed.locate_file(name))


class Environment:
    """A virtual environment. It has the given requirements already, or pip takes them from the folder ``wheels``."""

    def __init__(self, directory: Path, requirements: Iterable[str] = (), wheels: Path | None = None) -> None:
        venv.create(directory, symlinks=True)
        self.directory = directory
        self.python = directory / "bin" / "python"
        self.holdfast = directory / "bin" / "holdfast"
        self._tools = directory / "tools"
        link_installed(requirements, Path(sysconfig.get_path("purelib", "venv", {"base": str(directory)})))
        link_installed(["pip"] if wheels else ["pip", "hatchling"], self._tools)
        self._source = ["--find-links", wheels] if wheels else ["--no-build-isolation"]

    def install(self, *arguments: object) -> None:
        self._pip("install", "--no-index", "--no-compile", "--no-cache-dir", *self._source, *arguments)

    def uninstall(self, *names: str) -> None:
        self._pip("uninstall", "--yes", *names)

    def execute(self, code: str, *arguments: object, check: bool = True) -> subprocess.CompletedProcess[str]:
        return run(self.python, "-c", code, *arguments, cwd=self.directory, check=check)

    def command(self, *arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        return run(self.holdfast, *arguments, cwd=self.directory, check=check)

    def _pip(self, *arguments: object) -> None:
        run(self.python, "-m", "pip", *arguments, cwd=self.directory, PYTHONPATH=str(self._tools))


def download_dependencies(target: Path) -> None:
    """Download the pinned wheels of the server's dependencies and of the build backend from the configured index."""
    command = [sys.executable, "-m", "pip", "wheel", "--quiet", "--constraint", ROOT / "constraints.txt"]
    subprocess.run(
        [*command, "--wheel-dir", target, "hatchling", *SERVER_REQUIREMENTS], check=True, timeout=SECONDS_MAX
    )
