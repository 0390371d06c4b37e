"""Reads deploy/docker/Dockerfile, so that the tests run on the image's Python and packages."""

from __future__ import annotations

import re
import tomllib

from tests.toolbox.inventory import ROOT

_TEXT = (ROOT / "deploy/docker/Dockerfile").read_text().replace("\\\n", " ")


def instruction(pattern: str) -> str:
    """Return the group of the pattern's last match."""
    return re.findall(pattern, _TEXT, re.MULTILINE)[-1]


PYTHON_VERSION = instruction(r"^FROM python:([\d.]+)")
EXTRAS = instruction(r"\.whl\)\[([\w,-]+)\]").split(",")
CONSTRAINTS = (ROOT / "constraints.txt").read_text()


def requirements() -> list[str]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    return project["dependencies"] + [each for extra in EXTRAS for each in project["optional-dependencies"][extra]]
