"""Prints pip constraints that pin each dependency to the oldest release allowed by pyproject.toml."""

import re
import tomllib

from tests.repository.sources import ROOT


def oldest() -> list[str]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    dependencies = project["dependencies"] + project["optional-dependencies"]["backup"]
    return [re.sub(r"^([\w-]+)>=([\w.]+)[^;]*", r"\1==\2", dependency) for dependency in dependencies]


if __name__ == "__main__":
    print("\n".join(oldest()))
