"""Builds what deploy/docker/Dockerfile puts into the image, without a container engine.

`make tools` installs the image's dependencies for the image's Python. `build` adds Holdfast's wheel, made from the
files that .dockerignore admits.
"""

from __future__ import annotations

import io
import json
import shutil
import subprocess
import sys
import tarfile
from dataclasses import dataclass
from pathlib import Path

import certifi

from tests.toolbox.dockerfile import PYTHON_VERSION, instruction
from tests.toolbox.rows import PIP
from tests.tools import ROOT, tool

BUILD_SECONDS_MAX = 600
ENVIRONMENT = dict(each.split("=") for each in instruction(r"^ENV (.*)").split())
ENTRYPOINT, ARGUMENTS = json.loads(instruction(r"^ENTRYPOINT (.*)")), json.loads(instruction(r"^CMD (.*)"))


@dataclass(frozen=True)
class Image:
    environment: dict[str, str]
    files: dict[str, Path]
    """The host's files and folders that a container sees, by their paths in it."""
    entrypoint: list[str]
    arguments: list[str]

    def with_program(self, program: Path) -> Image:
        """Return the image of an app, which runs a Python file and has the files beside it."""
        files = self.files | {"/app": program.resolve().parent}
        return Image(self.environment, files, [], ["python", f"/app/{program.name}"])


def build(directory: Path, commit: str | None = None) -> Image:
    """Build the image of the working tree, or that of a commit with today's dependencies, in a new directory."""
    packages = Path(tool("image"))  # a virtual environment with the dependencies, and without Holdfast
    source, installed = directory / "source", directory / "installed"
    if commit is None:
        copy_context(source)
    else:
        archive = _run(tool("git history"), "archive", commit)
        with tarfile.open(fileobj=io.BytesIO(archive)) as files:
            files.extraction_filter = getattr(tarfile, "data_filter", None)  # Python has it from 3.11.4 on
            files.extractall(source)
    _run(sys.executable, "-m", "hatchling", "build", "--target", "wheel", cwd=source)
    _run(packages / "bin/python", *PIP, "--no-deps", "--no-index", "--target", installed, *source.glob("dist/*.whl"))
    shutil.rmtree(source)
    python = (packages / "bin/python").resolve().parents[1]
    linked_python = (packages / "bin" / f"python{PYTHON_VERSION}").readlink().parents[1]
    # The real image has a virtual environment, where Python follows the .pth files itself.
    folders = ["/opt/holdfast", *(f"/opt/holdfast/{each.read_text().strip()}" for each in installed.glob("*.pth"))]
    paths = {"PATH": f"/opt/holdfast/bin:{packages}/bin:/usr/bin:/bin", "PYTHONPATH": ":".join(folders)}
    files = {str(each): each for each in (python, linked_python, packages)} | {"/opt/holdfast": installed}
    return Image(ENVIRONMENT | paths, files, ENTRYPOINT, ARGUMENTS)


def write_etc(etc: Path) -> None:
    """Write the base image's files in /etc that programs depend on. An object store's client needs authorities."""
    (etc / "ssl/certs").mkdir(parents=True)
    shutil.copy(certifi.where(), etc / "ssl/certs/ca-certificates.crt")
    user = instruction(r"^USER (\d+)")
    (etc / "passwd").write_text(f"holdfast:x:{user}:{user}::/home/holdfast:/usr/sbin/nologin\n")


def copy_context(context: Path) -> None:
    """Copy the files that `docker build` is given."""
    for line in (ROOT / ".dockerignore").read_text().splitlines():
        if line.startswith("!"):
            source, target = ROOT / line[1:], context / line[1:]
            target.parent.mkdir(parents=True, exist_ok=True)
            if source.is_dir():
                shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__"))
            else:
                shutil.copy(source, target)


def _run(*command: str | Path, cwd: Path = ROOT) -> bytes:
    done = subprocess.run(command, cwd=cwd, capture_output=True, timeout=BUILD_SECONDS_MAX, check=False)
    assert done.returncode == 0, f"{command} ended with {done.returncode}:\n{done.stderr.decode()}"
    return done.stdout
