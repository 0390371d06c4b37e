"""Checks the repository's conventions: file sizes, unfinished code, typing markers, docstrings and links."""

from __future__ import annotations

import re
import shutil
import subprocess
import tomllib
import warnings
from pathlib import Path

import pytest

from tests.repository.sources import PACKAGES, ROOT, modules

LINES_MAX = 800
LEFTOVERS = re.compile(r"\b(TODO|FIXME|XXX|HACK)\b|except Exception:\s*pass|except:\s")


def tracked_files(suffix: str) -> list[Path]:
    command = ["git", "ls-files", f"*{suffix}"]
    listed = shutil.which("git") and subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if not listed or listed.returncode != 0:  # an unpacked source archive
        return [path for path in ROOT.rglob(f"*{suffix}") if ".venv" not in path.parts]
    return [ROOT / name for name in listed.stdout.splitlines() if (ROOT / name).exists()]


def test_long_files_cause_a_warning():
    """This is not a failure, since a file with a single job may need the space."""
    for path in tracked_files(".py"):
        if "_pb2" not in path.name and (lines := len(path.read_text().splitlines())) > LINES_MAX:
            warnings.warn(f"{path.relative_to(ROOT)} has {lines} lines; consider splitting it", stacklevel=1)


def test_the_product_has_no_todo_and_no_swallowed_exception() -> None:
    found = []
    for module in modules():
        for number, line in enumerate(module.path.read_text().splitlines(), 1):
            if LEFTOVERS.search(line):
                found.append(f"{module.path.relative_to(ROOT)}:{number}: {line.strip()}")
    assert not found, "\n".join(found)


@pytest.mark.parametrize("package", PACKAGES)
def test_packages_are_marked_as_typed_and_shipped(package: str) -> None:
    directory = PACKAGES[package]
    assert (directory / "py.typed").exists()
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    shipped = project["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"]
    assert str(directory.relative_to(ROOT)) in shipped


def test_every_module_has_a_docstring() -> None:
    undocumented = [
        module.title
        for module in modules()
        if module.path.read_text().strip() and not module.path.read_text().lstrip().startswith(('"""', 'r"""'))
    ]
    assert not undocumented, f"without a docstring at the top: {undocumented}"


def test_local_links_in_the_documents_resolve() -> None:
    broken = []
    for document in tracked_files(".md"):
        for target in re.findall(r"\]\(([^)#\s]+)(?:#[^)]*)?\)", document.read_text()):
            if "://" not in target and not (document.parent / target).exists():
                broken.append(f"{document.relative_to(ROOT)}: {target}")
    assert not broken, "\n".join(broken)
